"""The workloads of Kafka's clients, with Apache Kafka and with `redbroker dev`."""

import itertools
import time
from typing import Any

from bench.contenders import EARLIER, Contender
from bench.kafka import KAFKA
from bench.machine import warm_memory
from bench.runs import Sample, Samples, Sizes, Turns, Workload, run_client
from bench.servers import resident_megabytes

COPIES_IN_MEMORY = 5
"""A produced record may be in the client's queue, the worker's cache, Redis and the page cache. One is a reserve."""


def start(contender: Contender, sizes: Sizes) -> Samples:
    """Measure the time until the first response, and the memory of the broker without clients."""
    with contender.start() as running:
        time.sleep(sizes.window_seconds)
        memory = {role: resident_megabytes(pid) for role, pid in running.pids.items()}
    return {
        "start": Sample(running.start_s * 1e3),
        "idle_memory": Sample(memory["broker"]),
        "idle_memory_all": Sample(sum(memory.values())),
    }


def bulk(contender: Contender, records: int, record_bytes: int, suffix: str, **config: Any) -> Samples:
    """Produce batches, then consume all records. `config` is for the producer."""
    with contender.run() as running, warm_memory(COPIES_IN_MEMORY * records * record_bytes):
        to = {"bootstrap": running.bootstrap, "topic": f"bulk-{suffix}"}
        sent, sent_cpu = run_client("produce", running, **to, records=records, record_bytes=record_bytes, **config)
        read, read_cpu = run_client("consume", running, **to, records=sent["served"])
    return {
        f"produce_{suffix}": Sample(sent["records_per_s"], sent_cpu),
        f"consume_{suffix}": Sample(read["records_per_s"], read_cpu),
    }


def bulk_1k(contender: Contender, sizes: Sizes) -> Samples:
    """Records of 1 KiB."""
    return bulk(contender, sizes.records_1k, 1024, "1k")


def bulk_100(contender: Contender, sizes: Sizes) -> Samples:
    """Records of 100 bytes."""
    return bulk(contender, sizes.records_100, 100, "100")


def bulk_idempotent(contender: Contender, sizes: Sizes) -> Samples:
    """Records of 1 KiB from an idempotent producer."""
    return bulk(contender, sizes.records_1k, 1024, "idempotent", **{"enable.idempotence": True})


def bulk_zstd(contender: Contender, sizes: Sizes) -> Samples:
    """Records of 1 KiB, compressed by the client."""
    return bulk(contender, sizes.records_1k // 2, 1024, "zstd", **{"compression.type": "zstd"})


def java(contender: Contender, records: int, record_bytes: int, suffix: str) -> Samples:
    """Produce with Kafka's own test and the defaults of Java's client, then consume all records in the same way."""
    samples: Samples = {}
    load: dict[str, Any] = {"topic": f"java-{suffix}", "records": records, "record_bytes": record_bytes}
    with contender.run() as running, warm_memory(COPIES_IN_MEMORY * records * record_bytes):
        for role in ("produce", "consume"):
            figures, cpu = run_client("java", running, role=role, bootstrap=running.bootstrap, **load)
            samples[f"java_{role}_{suffix}"] = Sample(figures["records_per_s"], cpu)
    return samples


def java_1k(contender: Contender, sizes: Sizes) -> Samples:
    """Records of 1 KiB. They are more than for librdkafka, because a new JVM spends its first seconds compiling."""
    return java(contender, 2 * sizes.records_1k, 1024, "1k")


def java_100(contender: Contender, sizes: Sizes) -> Samples:
    """Records of 100 bytes."""
    return java(contender, 3 * sizes.records_100, 100, "100")


def alone(client: str, contender: Contender, **arguments: Any) -> tuple[dict[str, Any], dict[str, float]]:
    """Run one client with a contender."""
    with contender.run() as running:
        return run_client(client, running, bootstrap=running.bootstrap, **arguments)


def one_record(contender: Contender, sizes: Sizes) -> Samples:
    """Send many small produce requests at the same time."""
    found, cpu = alone("one_record", contender, seconds=sizes.window_seconds)
    return {"one_record": Sample(found["requests_per_s"], cpu)}


def latency(contender: Contender, sizes: Sizes) -> Samples:
    """Produce single records, then send records at a constant rate to a waiting consumer."""
    with contender.run() as running:
        serial, serial_cpu = run_client("serial", running, bootstrap=running.bootstrap, records=sizes.serial_records)
        paced, paced_cpu = run_client("end_to_end", running, bootstrap=running.bootstrap, records=sizes.paced_records)
    return {"serial_p50": Sample(serial["p50_ms"], serial_cpu), "end_to_end_p50": Sample(paced["p50_ms"], paced_cpu)}


def groups(contender: Contender, sizes: Sizes) -> Samples:
    """Create groups with one member. Then a second member joins."""
    found, _ = alone("joining", contender, tries=max(3, int(3 * sizes.window_seconds)))
    return {"group_first_confluent": Sample(found["first_ms"]), "group_consumer_join": Sample(found["join_ms"])}


def first_requests(contender: Contender, sizes: Sizes) -> Turns:
    """Start consumers in new groups, to compare two commits. Apache Kafka cannot take short turns."""
    with contender.run() as running:
        for turn in itertools.count():
            to = {"bootstrap": running.bootstrap, "topic": f"first-requests-{turn}"}
            figures, _ = run_client("first_requests", running, **to, consumers=5)
            yield {"first_requests_p50": Sample(figures["p50_ms"])}


def transactions(contender: Contender, sizes: Sizes) -> Samples:
    """Write transactions to one partition."""
    found, cpu = alone("transactions", contender, partitions=1, seconds=sizes.window_seconds)
    return {"transactions": Sample(found["transactions_per_s"], cpu), "commit_p50": Sample(found["p50_ms"])}


def transactions_many_partitions(contender: Contender, sizes: Sizes) -> Samples:
    """Commit transactions that have one record in each of 100 partitions."""
    found, cpu = alone("transactions", contender, partitions=100, seconds=sizes.window_seconds)
    return {"many_partitions_p50": Sample(found["p50_ms"], cpu)}


def partitions(contender: Contender, sizes: Sizes) -> Samples:
    """Create more and more partitions in a new server."""
    with contender.start() as running:
        found, _ = run_client("many_partitions", running, bootstrap=running.bootstrap, seconds=2 * sizes.window_seconds)
    return {"metadata_5000": Sample(found["metadata_ms"]), "partitions_create": Sample(found["create_ms"])}


def fan_out(contender: Contender, sizes: Sizes) -> Samples:
    """Let 4 and 16 consumers follow one partition, at 10 MB/s."""
    samples: Samples = {}
    load: dict[str, Any] = {"records": 100, "record_bytes": 1024, "seconds": sizes.window_seconds}
    with contender.run() as running:
        for consumers in (4, 16):
            to = {"bootstrap": running.bootstrap, "topic": f"fan-out-{consumers}", "consumers": consumers}
            _, cpu = run_client("fan_out", running, **to, **load)
            samples[f"fan_out_{consumers}"] = Sample(sum(us for role, us in cpu.items() if role != "client"), cpu)
    return samples


def connections(contender: Contender, sizes: Sizes) -> Samples:
    """Open many connections."""
    found, cpu = alone("connections", contender, count=int(1_500 * sizes.window_seconds))
    return {"connections": Sample(found["connections_per_s"], cpu)}


BROKERS = (KAFKA, "dev", EARLIER)
ALL = (
    Workload(start, ("start", "idle_memory", "idle_memory_all"), (*BROKERS, "valkey"), warm=False),
    Workload(bulk_1k, ("produce_1k", "consume_1k"), BROKERS),
    Workload(bulk_100, ("produce_100", "consume_100"), BROKERS),
    Workload(bulk_idempotent, ("produce_idempotent",), BROKERS),
    Workload(bulk_zstd, ("produce_zstd", "consume_zstd"), BROKERS),
    Workload(java_1k, ("java_produce_1k", "java_consume_1k"), BROKERS),
    Workload(java_100, ("java_produce_100", "java_consume_100"), BROKERS),
    Workload(one_record, ("one_record",), BROKERS),
    Workload(latency, ("serial_p50", "end_to_end_p50"), BROKERS),
    Workload(groups, ("group_first_confluent", "group_consumer_join"), BROKERS),
    Workload(first_requests, ("first_requests_p50",), ("dev", EARLIER), turns=5),
    Workload(transactions, ("transactions", "commit_p50"), BROKERS),
    Workload(transactions_many_partitions, ("many_partitions_p50",), BROKERS),
    Workload(partitions, ("metadata_5000", "partitions_create"), BROKERS, warm=False, once=True),
    Workload(fan_out, ("fan_out_4", "fan_out_16"), BROKERS),
    Workload(connections, ("connections",), BROKERS),
)
