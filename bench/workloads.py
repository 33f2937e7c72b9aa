"""The workloads. Each starts a contender without data, runs clients, and returns one `Sample` per measure."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from tempfile import NamedTemporaryFile
from typing import Any

from bench.clients import PARTITIONS
from bench.contenders import BASELINE, Contender
from bench.growth.running import GROWTH
from bench.handlers import HANDLERS
from bench.kafka import KAFKA
from bench.libraries import application_of
from bench.many import MANY
from bench.queues import QUEUES
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from bench.schemas import AVRO
from bench.secure import MANY_ACLS, PLAINTEXT, SECURE, TLS, TOPICS, guarded
from bench.servers import resident_megabytes
from bench.tiering import TIERING

LIBRARIES = ("quix", "quix-defaults", "faust")


def bulk(contender: Contender, records: int, record_bytes: int, suffix: str, **config: Any) -> Samples:
    """Produce batches, then consume all records. `config` is for the producer."""
    with contender.run() as running:
        topic = f"bulk-{suffix}"
        to = {"bootstrap": running.bootstrap, "topic": topic}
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


def raw_bulk(contender: Contender, records: int, record_bytes: int, suffix: str, sizes: Sizes) -> Samples:
    """Produce prepared batches, then read the headers of all batches, with clients that need little CPU time."""
    with contender.run() as running:
        to: dict[str, Any] = {"bootstrap": running.bootstrap, "topic": f"raw-{suffix}", "seconds": sizes.window_seconds}
        load = {"connections": PARTITIONS, "in_flight": 2, "records": records, "record_bytes": record_bytes}
        sent, sent_cpu = run_client("raw_produce", running, **to, **load)
        read, read_cpu = run_client("raw_consume", running, **to, records=sent["served"])
    return {
        f"raw_produce_{suffix}": Sample(sent["records_per_s"], sent_cpu),
        f"raw_consume_{suffix}": Sample(read["records_per_s"], read_cpu),
    }


def raw_1k(contender: Contender, sizes: Sizes) -> Samples:
    """Batches of librdkafka's size, with records of 1 KiB."""
    return raw_bulk(contender, 960, 1024, "1k", sizes)


def raw_100(contender: Contender, sizes: Sizes) -> Samples:
    """Batches of librdkafka's size, with records of 100 bytes."""
    return raw_bulk(contender, 9_200, 100, "100", sizes)


def sdk_consume(contender: Contender, sizes: Sizes) -> Samples:
    """Read all records with the SDK, without a broker. With tansu: aiokafka."""
    samples = {}
    for suffix, load in sizes_of(sizes).items():
        with contender.run() as running:
            sent, _ = run_client("produce", running, bootstrap=running.bootstrap, topic="sdk-consume", **load)
            what = {"topic": "sdk-consume", "records": sent["served"]}
            if contender.name == BASELINE:
                read, cpu = run_client("aiokafka_consume", running, bootstrap=running.bootstrap, **what)
            else:
                read, cpu = run_client("sdk_consume", running, storage=running.storage_url, **what)
        samples[f"sdk_getmany_{suffix}"] = Sample(read["records_per_s"], cpu)
        samples[f"sdk_async_for_{suffix}"] = Sample(read["async_for_per_s"])
    return samples


def sdk_behind(contender: Contender, sizes: Sizes) -> Samples:
    """Measure the memory of a slow reader at the beginning of a long topic."""
    samples = {}
    for suffix, load in sizes_of(sizes).items():
        with contender.storage() as running:
            run_client("sdk_produce", running, url=running.storage_url, **load)
            read, cpu = run_client("sdk_behind", running, storage=running.storage_url, topic="bulk")
        samples[f"sdk_behind_{suffix}"] = Sample(read["times"], cpu)
    return samples


def latency(contender: Contender, sizes: Sizes) -> Samples:
    """Produce single records, then send records at a constant rate to a waiting consumer."""
    with contender.run() as running:
        to: dict[str, Any] = {"bootstrap": running.bootstrap, "record_bytes": 100}
        serial, serial_cpu = run_client("serial", running, **to, topic="serial", records=sizes.serial_records)
        paced, paced_cpu = run_client(
            "end_to_end", running, **to, topic="paced", records=sizes.paced_records, records_per_s=200
        )
        alone: dict[str, Any] = {"connections": 1, "in_flight": 1, "records": 1, "seconds": sizes.window_seconds}
        raw, raw_cpu = run_client("raw_produce", running, **to, topic="raw", **alone)
        load = {"consumers": 1, "records": 1, "seconds": 2 * sizes.window_seconds}
        follower, follower_cpu = run_client("fan_out", running, **to, topic="raw-paced", **load)
    return {
        "raw_serial_p50": Sample(raw["p50_ms"], raw_cpu),
        "raw_serial_p99": Sample(raw["p99_ms"], raw_cpu),
        "raw_end_to_end_p50": Sample(follower["p50_ms"], follower_cpu),
        "raw_end_to_end_p99": Sample(follower["p99_ms"], follower_cpu),
        "serial_p50": Sample(serial["p50_ms"], serial_cpu),
        "serial_p99": Sample(serial["p99_ms"], serial_cpu),
        "end_to_end_p50": Sample(paced["p50_ms"], paced_cpu),
        "end_to_end_p99": Sample(paced["p99_ms"], paced_cpu),
    }


def sdk_latency(contender: Contender, sizes: Sizes) -> Samples:
    """Send records at a constant rate from the SDK's producer to its consumer, without a broker."""
    with contender.storage() as running:
        load: dict[str, Any] = {"topic": "paced", "record_bytes": 100, "records_per_s": 200}
        paced, cpu = run_client(
            "sdk_end_to_end", running, storage=running.storage_url, records=sizes.paced_records, **load
        )
    return {"sdk_end_to_end_p50": Sample(paced["p50_ms"], cpu), "sdk_end_to_end_p99": Sample(paced["p99_ms"], cpu)}


def one_record(contender: Contender, sizes: Sizes) -> Samples:
    """Send many small produce requests at the same time."""
    with contender.run() as running:
        load: dict[str, Any] = {"connections": 16, "in_flight": 4, "seconds": sizes.window_seconds, "record_bytes": 100}
        answer, cpu = run_client("one_record", running, bootstrap=running.bootstrap, topic="one-record", **load)
    return {"one_record": Sample(answer["requests_per_s"], cpu)}


def appends(contender: Contender, sizes: Sizes) -> Samples:
    """Append small batches through the engine, without a broker."""
    with contender.storage() as running:
        load: dict[str, Any] = {"callers": 256, "seconds": sizes.window_seconds, "record_bytes": 100}
        answer, cpu = run_client("appends", running, url=running.storage_url, **load)
    return {"appends": Sample(answer["appends_per_s"], cpu)}


def acks_all(contender: Contender, sizes: Sizes) -> Samples:
    """Append with acks=all to two copies with fsync: 32 records of 1 KiB in flight, then batches of 64 KiB."""
    window, batch_bytes = sizes.window_seconds, 65_536
    with contender.storage() as running:
        load: dict[str, Any] = {"callers": 32, "seconds": window, "record_bytes": 1024}
        single, cpu = run_client("appends", running, url=running.storage_url, **load)
    with contender.storage() as running:
        load = {"callers": 32, "seconds": window, "record_bytes": batch_bytes}
        batches, batches_cpu = run_client("appends", running, url=running.storage_url, **load)
    return {
        "acks_all": Sample(single["appends_per_s"], cpu),
        "acks_all_p50": Sample(single["p50_ms"], cpu),
        "acks_all_batches": Sample(batches["appends_per_s"] * batch_bytes / 1e6, batches_cpu),
    }


def probes(contender: Contender, sizes: Sizes) -> Samples:
    """Append with acks=1 while a reader waits, with and without a high watermark to confirm."""
    with contender.storage() as running:
        load: dict[str, Any] = {"callers": 32, "seconds": sizes.window_seconds / 8, "record_bytes": 1024}
        answer, cpu = run_client("probes", running, url=running.storage_url, **load)
    return {"probe_cost": Sample(answer["cost"], cpu), "probe_cost_in_cpu": Sample(answer["cost_in_cpu"])}


def replication_id(contender: Contender, sizes: Sizes) -> Samples:
    """Run the append script with and without the call that detects a failover."""
    answers = []
    for batches in (1, 8):
        with contender.storage() as running:
            load = {"calls": int(5_000 * sizes.window_seconds) // batches, "batches": batches, "record_bytes": 1024}
            answers.append(run_client("replication_id", running, url=running.storage_url, **load))
    (single, cpu), (shared, _) = answers
    return {
        "replication_id_cost": Sample(single["cost_of_calls"], cpu),
        "replication_id_cost_in_script": Sample(single["cost"]),
        "replication_id_cost_shared": Sample(shared["cost"]),
    }


def asking(contender: Contender, sizes: Sizes) -> Samples:
    """Append with acks=all, with and without the call that returns the replication id."""
    with contender.storage() as running:
        load: dict[str, Any] = {"callers": 32, "seconds": sizes.window_seconds / 8, "record_bytes": 1024}
        answer, cpu = run_client("asking", running, url=running.storage_url, **load)
    return {"asking_cost": Sample(answer["cost"], cpu), "asking_cost_in_cpu": Sample(answer["cost_in_cpu"])}


@contextmanager
def patched_environment(name: str, value: str) -> Iterator[None]:
    """Set an environment variable for the processes that start in this block."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before


def housekeeping(contender: Contender, sizes: Sizes) -> Samples:
    """Trim and compact while a producer sends at a constant rate, without a broker."""
    with contender.storage() as running:
        load: dict[str, Any] = {"trim_per_batch": 10, "keys": sizes.compacted_records // 10}
        answer, cpu = run_client(
            "housekeeping",
            running,
            url=running.storage_url,
            trim_records=10 * sizes.compacted_records,
            records=sizes.compacted_records,
            **load,
        )
    return {
        "trim_p99_ratio": Sample(answer["trim_p99_ratio"]),
        "compaction": Sample(answer["compaction_s"], cpu),
        "compaction_cpu": Sample(answer["compaction_cpu_share"]),
    }


def groups(contender: Contender, sizes: Sizes) -> Samples:
    """Create groups with one member, with three clients. Then a second member joins and leaves."""
    # The same heartbeat interval as that of the classic members. It is part of the result.
    with patched_environment("REDBROKER_GROUP_CONSUMER_HEARTBEAT_INTERVAL_MS", "100"), contender.run() as running:
        answer, _ = run_client(
            "groups", running, bootstrap=running.bootstrap, topic="groups", tries=max(3, int(3 * sizes.window_seconds))
        )
    names = (
        "first_confluent", "first_aiokafka", "first_kafka_python", "join", "leave", "consumer_join", "consumer_leave",
    )  # fmt: skip
    return {f"group_{name}": Sample(answer[f"{name}_ms"]) for name in names}


def crowd(contender: Contender, sizes: Sizes) -> Samples:
    """Let 200 members join at the same time, and 1,000 members send a heartbeat every three seconds."""
    with contender.run() as running:
        load = {"joiners": 200, "beaters": 1_000, "interval_s": 3.0, "beats": max(1, int(sizes.window_seconds))}
        answer, _ = run_client("crowd", running, bootstrap=running.bootstrap, broker_pid=running.pids["broker"], **load)
    return {"group_crowd": Sample(answer["settle_ms"]), "group_beats": Sample(answer["core_share"])}


def transactions(contender: Contender, sizes: Sizes) -> Samples:
    """Write transactions with both protocols. Then read with read_committed and with read_uncommitted, alternately."""
    with contender.run() as running:
        to: dict[str, Any] = {"bootstrap": running.bootstrap, "record_bytes": 100, "seconds": sizes.window_seconds}
        large = {**to, "seconds": sizes.window_seconds / 2, "records": 10_000}
        written, _ = run_client("transactions", running, **large, topic="large", partitions=PARTITIONS)
        first, first_cpu = run_client("transactions", running, **to, topic="first", partitions=1, records=100)
        second, second_cpu = run_client("raw_transactions", running, **to, topic="second", records=100)
        rates = {"read_committed": 0.0, "read_uncommitted": 0.0}
        for level in (*rates, *reversed(rates)):
            read, read_cpu = run_client(
                "consume", running, bootstrap=running.bootstrap, topic="large", records=written["served"] * 10_000,
                **{"isolation.level": level},
            )  # fmt: skip
            rates[level] += read["records_per_s"]
    return {
        "transactions": Sample(first["transactions_per_s"], first_cpu),
        "commit_p50": Sample(first["p50_ms"]),
        "commit_p99": Sample(first["p99_ms"]),
        "raw_transactions": Sample(second["transactions_per_s"], second_cpu),
        "raw_commit_p50": Sample(second["p50_ms"]),
        "raw_commit_p99": Sample(second["p99_ms"]),
        "read_committed": Sample(rates["read_committed"] / rates["read_uncommitted"], read_cpu),
    }


def transactions_sdk(contender: Contender, sizes: Sizes) -> Samples:
    """Write transactions with the SDK, without a broker. With Kafka: confluent-kafka."""
    load: dict[str, Any] = {"records": 100, "record_bytes": 100, "seconds": sizes.window_seconds}
    if contender.name == KAFKA:
        with contender.run() as running:
            to = {"bootstrap": running.bootstrap, "topic": "sdk", "partitions": 1}
            found, cpu = run_client("transactions", running, **to, **load)
    else:
        with contender.storage() as running:
            found, cpu = run_client("sdk_transactions", running, url=running.storage_url, **load)
    return {
        "sdk_transactions": Sample(found["transactions_per_s"], cpu), "sdk_commit_p99": Sample(found["p99_ms"]),
    }  # fmt: skip


def transactions_many_partitions(contender: Contender, sizes: Sizes) -> Samples:
    """Commit transactions that have one record in each of 100 partitions."""
    with contender.run() as running:
        load: dict[str, Any] = {"partitions": 100, "records": 100, "record_bytes": 100, "seconds": sizes.window_seconds}
        found, cpu = run_client("transactions", running, bootstrap=running.bootstrap, topic="many", **load)
    return {"many_partitions_p50": Sample(found["p50_ms"], cpu), "many_partitions_p99": Sample(found["p99_ms"])}


def security(contender: Contender, sizes: Sizes) -> Samples:
    """Run the same clients on workers with different security. The values are ratios to the one without security."""
    one = {"connections": 16, "in_flight": 4, "seconds": sizes.window_seconds, "record_bytes": 100}
    records = sizes.records_1k // 2
    loads: dict[str, dict[str, Any]] = {
        "one_record": one, "produce": {"records": records, "record_bytes": 1024}, "consume": {"records": records},
    }  # fmt: skip
    samples: Samples = {}
    with contender.storage() as storage, ExitStack() as stack:
        workers = [stack.enter_context(guarded(guard, storage)) for guard in (PLAINTEXT, TLS, SECURE, MANY_ACLS)]
        for name, load in loads.items():
            topic, unit = (f"{TOPICS}-one", "requests_per_s") if load is one else (f"{TOPICS}-bulk", "records_per_s")
            found = [
                run_client(name, running, bootstrap=running.bootstrap, topic=topic, **load, **client)
                for running, client in (workers if load is one else workers[:3])
            ]
            (plain, _), (tls, tls_cpu), (secure, secure_cpu), *many = found
            samples[f"tls_{name}"] = Sample(tls[unit] / plain[unit], tls_cpu)
            samples[f"secure_{name}"] = Sample(secure[unit] / plain[unit], secure_cpu)
            for _, cpu in many:
                samples["secure_acls"] = Sample((cpu["broker"] / secure_cpu["broker"] - 1) * 100, cpu)
    return samples


def logins(contender: Contender, sizes: Sizes) -> Samples:
    """Log in again and again. Then open 5,000 unfinished TLS handshakes, while another client produces."""
    with contender.storage() as storage, guarded(SECURE, storage) as (running, client):
        to, window = {"bootstrap": running.bootstrap, **client}, sizes.window_seconds
        rate, cpu = run_client("logins", running, **to, clients=16, seconds=window)
        found, _ = run_client("half_open", running, **to, topic=TOPICS, handshakes=5_000, seconds=window)
    return {
        "logins": Sample(rate["logins_per_s"], cpu),
        "handshakes_begin": Sample(found["beginning_ms"] / found["alone_ms"]),
        "handshakes_open": Sample(found["open_ms"] / found["alone_ms"]),
    }


def sizes_of(sizes: Sizes) -> dict[str, dict[str, int]]:
    """The two sizes of records, by the suffix of their measures."""
    return {
        "100": {"records": sizes.records_100, "record_bytes": 100},
        "1k": {"records": sizes.records_1k, "record_bytes": 1024},
    }


def sdk_produce(contender: Contender, sizes: Sizes) -> Samples:
    """Produce with the SDK, without a broker. With tansu: aiokafka."""
    samples = {}
    for suffix, load in sizes_of(sizes).items():
        if contender.name == BASELINE:
            with contender.run() as running:
                answer, cpu = run_client("aiokafka_produce", running, bootstrap=running.bootstrap, **load)
        else:
            with contender.storage() as running:
                answer, cpu = run_client("sdk_produce", running, url=running.storage_url, **load)
        samples[f"sdk_produce_{suffix}"] = Sample(answer["records_per_s"], cpu)
    return samples


def sdk_over_xadd(contender: Contender, sizes: Sizes) -> Samples:
    """Compare the SDK with redis-py's pipelined XADD."""
    samples = {}
    for suffix, load in sizes_of(sizes).items():
        rates = []
        for client in ("sdk_produce", "xadd"):
            with contender.storage() as running:
                answer, _ = run_client(client, running, url=running.storage_url, **load)
            rates.append(answer["records_per_s"])
        samples[f"sdk_over_xadd_{suffix}"] = Sample(rates[0] / rates[1])
    return samples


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


def commands(contender: Contender, sizes: Sizes) -> Samples:
    """Measure whole calls of `redbroker`, from the start of the process to its end."""

    def median_ms(line: str) -> float:
        words, times = [sys.executable, "-m", "redbroker", *line.split()], []
        for _ in range(5):
            began = time.perf_counter()
            subprocess.run(words, input=b"one\n", capture_output=True, check=True, timeout=60)
            times.append(time.perf_counter() - began)
        return statistics.median(times) * 1e3

    alone = ("version", "--help", "topic --help", "size --per-day 5GB --keep 7d")
    name = f"{TOPICS}calls"
    calls = (f"topic create {name} --if-not-exists", "topic list", "lag", f"produce {name}", f"consume {name}")
    with contender.storage() as storage, guarded(SECURE, storage) as (worker, client), NamedTemporaryFile("w") as file:
        print(client["sasl.password"], file=file, flush=True)
        login = f"--user {client['sasl.username']} --password-file {file.name} --ca-file {client['ssl.ca.location']}"
        login += f" --bootstrap-server {worker.bootstrap}"
        return {
            "command_alone": Sample(max(map(median_ms, alone))),
            "command_storage": Sample(max(median_ms(f"{line} --storage {storage.storage_url}") for line in calls)),
            "command_login": Sample(max(median_ms(f"{login} {line}") for line in calls)),
        }


def orders(contender: Contender, sizes: Sizes, job: str, processes: int = 1) -> Sample:
    """Process orders with a stream application. The slowest library gets fewer."""
    command, about = application_of(contender)
    records = sizes.orders // 10 if contender.name == "faust" else sizes.orders
    with contender.run() as running:
        to = {"bootstrap": running.bootstrap, "storage": running.storage_url, **about}
        answer, cpu = run_client(
            "streams", running, **to, command=command, job=job, processes=processes, records=records
        )
    return Sample(answer["records_per_s"], cpu)


def streams_map(contender: Contender, sizes: Sizes) -> Samples:
    """Convert each order."""
    return {"streams_map": orders(contender, sizes, "map")}


def streams_count(contender: Contender, sizes: Sizes) -> Samples:
    """Count the orders of each user."""
    return {"streams_count": orders(contender, sizes, "count")}


def streams_window(contender: Contender, sizes: Sizes) -> Samples:
    """Count the orders of each user in windows, with one result per window."""
    return {"streams_window": orders(contender, sizes, "window")}


def streams_processes(contender: Contender, sizes: Sizes) -> Samples:
    """Compare two processes with one, while both count."""
    one, two = (orders(contender, sizes, "count", processes) for processes in (1, 2))
    return {"streams_processes": Sample(two.value / one.value, two.cpu_us)}


def streams_takeover(contender: Contender, sizes: Sizes) -> Samples:
    """Kill the process that owns a task, without a broker."""
    with contender.storage() as running:
        answer, _ = run_client("stream_takeover", running, storage=running.storage_url, keys=sizes.orders)
    return {"streams_takeover": Sample(answer["takeover_ms"])}


def streams_latency(contender: Contender, sizes: Sizes) -> Samples:
    """Send records at a constant rate through a stream application, without a broker."""
    with contender.storage() as running:
        load: dict[str, Any] = {"seconds": 2 * sizes.window_seconds, "records_per_s": 10_000}
        answer, cpu = run_client("stream_latency", running, storage=running.storage_url, **load)
    return {"streams_p50": Sample(answer["p50_ms"], cpu), "streams_p99": Sample(answer["p99_ms"], cpu)}


#: Workloads without contenders run with each one that can. The most important come first, in case a run is stopped.
BESIDE = (BASELINE, KAFKA, "valkey", "dev")
STORAGES = ("valkey", "redis")
WORKLOADS = (
    Workload(start, ("start", "idle_memory", "idle_memory_all"), warm=False),
    Workload(commands, ("command_alone", "command_storage", "command_login"), ("valkey",), warm=False),
    Workload(bulk_1k, ("produce_1k", "consume_1k")),
    Workload(bulk_100, ("produce_100", "consume_100")),
    Workload(bulk_idempotent, ("produce_idempotent",), BESIDE),
    Workload(bulk_zstd, ("produce_zstd", "consume_zstd"), BESIDE),
    Workload(raw_1k, ("raw_produce_1k", "raw_consume_1k"), BESIDE),
    Workload(raw_100, ("raw_produce_100", "raw_consume_100"), BESIDE),
    Workload(one_record, ("one_record",), BESIDE),
    Workload(
        latency,
        (
            "serial_p50", "serial_p99", "raw_serial_p50", "raw_serial_p99",
            "end_to_end_p50", "end_to_end_p99", "raw_end_to_end_p50", "raw_end_to_end_p99",
        ),
        BESIDE,
    ),
    Workload(
        groups,
        (
            "group_first_confluent", "group_first_aiokafka", "group_first_kafka_python",
            "group_join", "group_leave", "group_consumer_join", "group_consumer_leave",
        ),
        BESIDE[1:],
    ),
    Workload(crowd, ("group_crowd", "group_beats"), BESIDE[1:]),
    Workload(
        transactions,
        (
            "transactions", "commit_p50", "commit_p99", "raw_transactions", "raw_commit_p50", "raw_commit_p99",
            "read_committed",
        ),
        BESIDE[1:],
    ),
    Workload(transactions_sdk, ("sdk_transactions", "sdk_commit_p99"), (KAFKA, "valkey")),
    Workload(transactions_many_partitions, ("many_partitions_p50", "many_partitions_p99"), (*BESIDE[1:], "cluster")),
    *MANY,
    Workload(sdk_produce, ("sdk_produce_100", "sdk_produce_1k"), (BASELINE, *STORAGES)),
    Workload(
        sdk_consume,
        ("sdk_getmany_100", "sdk_async_for_100", "sdk_getmany_1k", "sdk_async_for_1k"),
        (BASELINE, *STORAGES),
    ),
    Workload(sdk_latency, ("sdk_end_to_end_p50", "sdk_end_to_end_p99"), STORAGES),
    Workload(sdk_behind, ("sdk_behind_100", "sdk_behind_1k"), ("valkey",), once=True),
    Workload(sdk_over_xadd, ("sdk_over_xadd_100", "sdk_over_xadd_1k"), ("valkey",), once=True),
    Workload(appends, ("appends",), STORAGES),
    Workload(acks_all, ("acks_all", "acks_all_p50", "acks_all_batches"), ("copies", "voters")),
    Workload(probes, ("probe_cost", "probe_cost_in_cpu"), ("copies",), once=True),
    Workload(
        replication_id,
        ("replication_id_cost", "replication_id_cost_in_script", "replication_id_cost_shared"),
        ("valkey",),
        once=True,
    ),
    Workload(asking, ("asking_cost", "asking_cost_in_cpu"), ("copies", "valkey"), once=True),
    Workload(housekeeping, ("trim_p99_ratio", "compaction", "compaction_cpu"), ("valkey",), once=True),
    Workload(
        security,
        (
            "tls_one_record", "tls_produce", "tls_consume",
            "secure_one_record", "secure_produce", "secure_consume", "secure_acls",
        ),
        ("valkey",),
        once=True,
    ),
    Workload(logins, ("logins", "handshakes_begin", "handshakes_open"), ("valkey",), once=True),
    AVRO,
    TIERING,
    *QUEUES,
    *HANDLERS,
    Workload(streams_map, ("streams_map",), ("valkey", *LIBRARIES), once=True),
    Workload(streams_count, ("streams_count",), ("valkey", *LIBRARIES), once=True),
    # Faust's windows are wrong.
    Workload(streams_window, ("streams_window",), ("valkey", *LIBRARIES[:2]), once=True),
    Workload(streams_processes, ("streams_processes",), ("valkey",), once=True),
    Workload(streams_takeover, ("streams_takeover",), ("valkey",), once=True),
    Workload(streams_latency, ("streams_p50", "streams_p99"), ("valkey",), once=True),
    *GROWTH,
)  # fmt: skip
