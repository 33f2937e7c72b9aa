"""The measures, with their units and targets.

A target limits the value (`at_least`, `at_most`), or its ratio to `baseline` in the same round (`ratio_at_least`) if
the value depends on the machine. It applies only to the contenders in `judged`. The limits of the ratio to Apache Kafka
(`kafka_at_least`, `kafka_at_most`) apply to `dev`: both write files.
"""

from __future__ import annotations

from dataclasses import dataclass

from bench.growth.rows import ROWS

#: The contenders that are RedBroker workers.
REDBROKER = ("valkey", "redis", "dev")


@dataclass(frozen=True)
class Measure:
    """A measure. `digits` is the number of decimals to show."""

    name: str
    title: str
    unit: str
    digits: int = 0
    ratio_at_least: float | None = None
    at_least: float | None = None
    at_most: float | None = None
    judged: tuple[str, ...] = REDBROKER
    baseline: str = "tansu"
    kafka_at_least: float | None = None
    kafka_at_most: float | None = None

    @property
    def target(self) -> str:
        """The target as text."""
        bounds = (
            (self.ratio_at_least, f"≥ {{:g}} × {self.baseline}"), (self.at_least, f"≥ {{:,g}} {self.unit}"),
            (self.at_most, f"≤ {{:,g}} {self.unit}"), (self.kafka_at_least, "≥ {:g} × kafka"),
            (self.kafka_at_most, "≤ {:g} × kafka"),
        )  # fmt: skip
        return ", ".join(text.format(bound) for bound, text in bounds if bound is not None)

    @property
    def more_is_better(self) -> bool:
        """Whether a larger value is better: rates, and ratios of rates."""
        return self.unit.endswith(("/s", "×"))

    def passes(self, contender: str, value: float, ratio: float | None, to_kafka: float | None) -> bool | None:
        """Whether the value reaches the target. None if no target applies."""
        met = []
        if contender == "dev" and to_kafka is not None:
            met += [to_kafka >= self.kafka_at_least] if self.kafka_at_least is not None else []
            met += [to_kafka <= self.kafka_at_most] if self.kafka_at_most is not None else []
        if contender not in self.judged:
            return all(met) if met else None
        if self.ratio_at_least is not None and ratio is not None:
            met.append(ratio >= self.ratio_at_least)
        if self.at_least is not None:
            met.append(value >= self.at_least)
        if self.at_most is not None:
            met.append(value <= self.at_most)
        return all(met) if met else None


BEHIND = "SDK consumer far behind, 100 B: growth of the process / prefetch_bytes"

MEASURES: dict[str, Measure] = {
    measure.name: measure
    for measure in (
        Measure("produce_1k", "batched produce, 1 KiB, acks=all", "records/s", ratio_at_least=0.9, kafka_at_least=1.2),
        Measure("produce_100", "batched produce, 100 B, acks=all", "records/s", ratio_at_least=1.0, kafka_at_least=1.2),
        Measure("consume_1k", "consume, 1 KiB", "records/s", ratio_at_least=0.9, kafka_at_least=1.2),
        Measure("consume_100", "consume, 100 B", "records/s", ratio_at_least=1.0, kafka_at_least=1.2),
        Measure("produce_idempotent", "batched produce, 1 KiB, idempotent", "records/s", kafka_at_least=1.2),
        Measure("produce_zstd", "batched produce, 1 KiB, zstd", "records/s", kafka_at_least=1.2),
        Measure("consume_zstd", "consume, 1 KiB, zstd", "records/s", kafka_at_least=1.2),
        Measure("raw_produce_1k", "batched produce, 1 KiB, raw client", "records/s", kafka_at_least=1.2),
        Measure("raw_produce_100", "batched produce, 100 B, raw client", "records/s", kafka_at_least=1.2),
        Measure("raw_consume_1k", "consume, 1 KiB, raw client", "records/s", kafka_at_least=1.2),
        Measure("raw_consume_100", "consume, 100 B, raw client", "records/s", kafka_at_least=1.2),
        Measure("raw_serial_p50", "serial produce latency, raw client, p50", "ms", 3, kafka_at_most=1.2),
        Measure("raw_serial_p99", "serial produce latency, raw client, p99", "ms", 3),
        Measure(
            "sdk_getmany_100",
            "SDK, getmany, 100 B (tansu: aiokafka)",
            "records/s",
            ratio_at_least=3.0,
            at_least=500_000,
            judged=("valkey", "redis"),
        ),
        Measure(
            "sdk_getmany_1k",
            "SDK, getmany, 1 KiB (tansu: aiokafka)",
            "records/s",
            ratio_at_least=3.0,
            judged=("valkey", "redis"),
        ),
        Measure("sdk_async_for_1k", "SDK, async for, 1 KiB (tansu: aiokafka)", "records/s", judged=("valkey", "redis")),
        Measure("sdk_behind_100", BEHIND, "×", 2, at_most=2.0, judged=("valkey", "redis")),
        Measure("sdk_behind_1k", "the same, 1 KiB", "×", 2, at_most=2.0, judged=("valkey", "redis")),
        Measure(
            "sdk_async_for_100",
            "SDK, async for, 100 B (tansu: aiokafka)",
            "records/s",
            at_least=200_000,
            judged=("valkey", "redis"),
        ),
        Measure("serial_p50", "serial produce latency, p50", "ms", 2, at_most=0.3, kafka_at_most=1.2),
        Measure("serial_p99", "serial produce latency, p99", "ms", 2, at_most=1.0),
        Measure("end_to_end_p50", "produce to consumer, paced 200/s, p50", "ms", 2, at_most=1.0, kafka_at_most=0.7),
        Measure("end_to_end_p99", "produce to consumer, paced 200/s, p99", "ms", 2, at_most=5.0, kafka_at_most=0.7),
        Measure("raw_end_to_end_p50", "produce to consumer, 100/s, raw clients, p50", "ms", 3, kafka_at_most=0.7),
        Measure("raw_end_to_end_p99", "produce to consumer, 100/s, raw clients, p99", "ms", 3, kafka_at_most=0.7),
        Measure(
            "sdk_end_to_end_p50",
            "SDK produce to consumer, paced 200/s, p50",
            "ms",
            2,
            at_most=1.0,
            judged=("valkey", "redis"),
        ),
        Measure(
            "sdk_end_to_end_p99",
            "SDK produce to consumer, paced 200/s, p99",
            "ms",
            2,
            at_most=5.0,
            judged=("valkey", "redis"),
        ),
        Measure(
            "one_record",
            "one-record produce requests, 16 × 4 in flight",
            "requests/s",
            at_least=20_000,
            kafka_at_least=1.5,
        ),
        Measure(
            "appends",
            "appends through the pipelined connection, 256 callers, 100 B",
            "batches/s",
            at_least=100_000,
            judged=("valkey", "redis"),
        ),
        Measure(
            "acks_all",
            "acks=all on two copies, fsync always, 1 KiB, 32 in flight",
            "appends/s",
            at_least=10_000,
            judged=("copies",),
        ),
        Measure("acks_all_p50", "the same, p50", "ms", 2, at_most=3, judged=("copies",)),
        Measure("acks_all_batches", "the same in batches of 64 KiB", "MB/s", at_least=60, judged=("copies",)),
        Measure(
            "probe_cost",
            "acks=1 with a waiting reader: cost of confirming the high watermark",
            "%",
            1,
        ),
        Measure(
            "probe_cost_in_cpu",
            "the same, CPU time of engine and master",
            "%",
            1,
            at_most=3,
            judged=("copies",),
        ),
        Measure(
            "replication_id_cost",
            "append script, 1 KiB per call: cost of reading the replication id",
            "%",
            1,
        ),
        Measure("replication_id_cost_in_script", "the same, only the script", "%", 1),
        Measure("replication_id_cost_shared", "the same, only the script, 8 batches per call", "%", 1),
        Measure("asking_cost", "appends, acks=all, 1 KiB, 32 in flight: cost of reading the replication id", "%", 1),
        Measure(
            "asking_cost_in_cpu",
            "the same, CPU time of engine and master",
            "%",
            1,
            at_most=5,
            judged=("copies", "valkey", "redis"),
        ),
        Measure(
            "sdk_produce_100",
            "SDK produce straight to storage, 100 B (tansu: aiokafka)",
            "records/s",
            ratio_at_least=5.0,
            at_least=200_000,
            judged=("valkey", "redis"),
        ),
        Measure(
            "sdk_produce_1k",
            "SDK produce straight to storage, 1 KiB (tansu: aiokafka)",
            "records/s",
            ratio_at_least=5.0,
            judged=("valkey", "redis"),
        ),
        Measure("sdk_over_xadd_100", "SDK over redis-py's pipelined XADD, 100 B", "×", 1, at_least=5.0),
        Measure("sdk_over_xadd_1k", "SDK over redis-py's pipelined XADD, 1 KiB", "×", 1, at_least=5.0),
        Measure(
            "group_first_confluent",
            "first record of a new group, confluent-kafka",
            "ms",
            at_most=1_000,
            kafka_at_most=1.0,
        ),
        Measure(
            "group_first_aiokafka", "first record of a new group, aiokafka", "ms", at_most=1_000, kafka_at_most=1.0
        ),
        Measure(
            "group_first_kafka_python",
            "first record of a new group, kafka-python",
            "ms",
            at_most=1_000,
            kafka_at_most=1.0,
        ),
        Measure("group_join", "a second member joins, until assigned", "ms", at_most=1_000),
        Measure("group_leave", "a member leaves, until assigned", "ms", at_most=1_000),
        Measure("group_consumer_join", "KIP-848: a second member joins, until assigned", "ms", at_most=500),
        Measure("group_consumer_leave", "KIP-848: a member leaves, until assigned", "ms", at_most=500),
        Measure("group_crowd", "200 members join a new group, until assigned", "ms", at_most=3_000),
        Measure(
            "group_beats", "1,000 members heartbeat every 3 s: the worker's CPU, share of a core", "%", 1, at_most=25
        ),
        Measure(
            "transactions",
            "transactions of 100 records in one partition, confluent-kafka",
            "transactions/s",
            ratio_at_least=1.0,
            baseline="kafka",
        ),
        Measure("commit_p50", "the same, commit, p50", "ms", 2, baseline="kafka"),
        Measure("commit_p99", "the same, commit, p99", "ms", 2, at_most=20, baseline="kafka"),
        Measure(
            "raw_transactions",
            "the same with the second protocol (KIP-890), raw requests",
            "transactions/s",
            ratio_at_least=1.0,
            baseline="kafka",
        ),
        Measure("raw_commit_p50", "the same, commit, p50", "ms", 2, baseline="kafka"),
        Measure("raw_commit_p99", "the same, commit, p99", "ms", 2, at_most=20, baseline="kafka"),
        Measure(
            "read_committed",
            "consume transactions of 10,000 records: read_committed / read_uncommitted",
            "×",
            2,
            at_least=0.95,
            baseline="kafka",
        ),
        Measure(
            "sdk_transactions",
            "SDK, transactions of 100 records (kafka: confluent-kafka)",
            "transactions/s",
            ratio_at_least=1.0,
            baseline="kafka",
        ),
        Measure("sdk_commit_p99", "the same, commit, p99", "ms", 2, at_most=20, baseline="kafka"),
        Measure(
            "many_partitions_p50",
            "commit of a transaction with 100 partitions, confluent-kafka, p50",
            "ms",
            2,
            baseline="kafka",
        ),
        Measure("many_partitions_p99", "the same, p99", "ms", 2, baseline="kafka"),
        Measure("tls_one_record", "one-record requests: TLS / plaintext", "×", 2, at_least=0.5),
        Measure("tls_produce", "batched produce, 1 KiB: TLS / plaintext", "×", 2, at_least=0.7),
        Measure("tls_consume", "consume, 1 KiB: TLS / plaintext", "×", 2, at_least=0.7),
        Measure("secure_one_record", "one-record requests: TLS, login, ACLs and quota / plaintext", "×", 2),
        Measure("secure_produce", "batched produce, 1 KiB: the same", "×", 2),
        Measure("secure_consume", "consume, 1 KiB: the same", "×", 2),
        Measure("secure_acls", "one-record requests: broker CPU that 10,000 ACLs cost more than 10", "%", 1, at_most=5),
        Measure("logins", "new connections with TLS and SCRAM-SHA-512", "logins/s"),
        Measure("handshakes_begin", "produce p99 while 5,000 TLS handshakes begin in 6 s / before", "×", 2),
        Measure("handshakes_open", "produce p99 while 5,000 TLS handshakes are unfinished / before", "×", 2, at_most=2),
        Measure("avro_send", "app: send orders as Avro, one process", "records/s"),
        Measure("avro_handle", "app: handle them one by one", "records/s"),
        Measure("avro_to_json", "records/s with Avro / with JSON, the lower of both", "×", 2, at_least=0.5),
        Measure(
            "jobs",
            "job queue: one process, 32 jobs at once, acknowledged one by one",
            "jobs/s",
            at_least=20_000,
            ratio_at_least=5.0,
            baseline="celery",
        ),
        Measure("jobs_p50", "job queue: from send to start, 200 jobs/s, p50", "ms", 2, baseline="celery"),
        Measure("jobs_p99", "the same, p99", "ms", 2, at_most=5, baseline="celery"),
        Measure("job_functions", "job queue: jobs/s of a function / of a worker", "×", 2, at_least=1.0),
        Measure("job_functions_send", "the same, to send them", "×", 2),
        Measure("jobs_own_process", "job queue: own_process=True, two children", "jobs/s"),
        Measure("delayed_bytes", "a million delayed jobs: memory of each / bytes of its record batch", "×", 2),
        Measure("delayed_p99", "delayed jobs beside them: start after the due time, p99", "ms", 1, at_most=50),
        Measure("acquire_ms", "2,000 records locked one by one: time in Redis to lock one more", "ms", 3, at_most=0.3),
        Measure("acknowledge_ms", "the same, to acknowledge one of them", "ms", 3, at_most=0.3),
        Measure("handler_single", "handler of single records: orders as dataclasses, one process", "records/s"),
        Measure("handler_batch", "the same work with batch=500", "records/s"),
        Measure("handler_batch_gain", "records/s of the batch handler / of the single one", "×", 1, at_least=3),
        Measure("tier_consume", "tiered topic: consume from the bucket, 1 KiB", "MB/s", at_least=200),
        Measure("tier_copy_cpu", "tiered topic: CPU time of a worker that copies 50 MB/s", "%", at_most=10),
        Measure(
            "tier_hot_p99",
            "tiered topic: p99 of new records while old ones are read at 20 MB/s / before",
            "×",
            2,
            at_most=1.1,
        ),
        Measure(
            "streams_map",
            "streams: convert 200,000 orders of 106 B",
            "records/s",
            ratio_at_least=2.0,
            at_least=150_000,
            baseline="quix",
            judged=("valkey", "redis"),
        ),
        Measure(
            "streams_count",
            "streams: count them by user, exactly once",
            "records/s",
            ratio_at_least=2.0,
            at_least=100_000,
            baseline="quix",
            judged=("valkey", "redis"),
        ),
        Measure(
            "streams_window",
            "streams: count them in windows, final results",
            "records/s",
            ratio_at_least=3.0,
            at_least=80_000,
            baseline="quix",
            judged=("valkey", "redis"),
        ),
        Measure(
            "streams_processes",
            "streams: count with two processes / with one",
            "×",
            2,
            at_least=1.5,
            judged=("valkey", "redis"),
        ),
        Measure(
            "streams_takeover",
            "streams: next result after kill -9 and reassignment, 200,000 keys",
            "ms",
            1,
            at_most=50,
            judged=("valkey", "redis"),
        ),
        Measure("streams_p50", "streams: input to output at 10,000 records/s, p50", "ms", 1),
        Measure("streams_p99", "the same, p99", "ms", 1, at_most=20, judged=("valkey", "redis")),
        Measure(
            "trim_p99_ratio",
            "append p99 while a large topic is trimmed / before",
            "×",
            2,
            at_most=3,
            judged=("valkey", "redis"),
        ),
        Measure(
            "compaction",
            "compaction of a million records with 100,000 keys",
            "s",
            1,
            at_most=30,
            judged=("valkey", "redis"),
        ),
        Measure(
            "compaction_cpu",
            "the CPU of compaction, share of a core",
            "",
            2,
            at_most=0.5,
            judged=("valkey", "redis"),
        ),
        Measure("metadata_100", "Metadata of 100 partitions", "ms", 2, kafka_at_most=1.0),
        Measure("metadata_1000", "Metadata of 1,000 partitions", "ms", 2, kafka_at_most=1.0),
        Measure("metadata_5000", "Metadata of 5,000 partitions", "ms", 1, kafka_at_most=1.0),
        Measure("partitions_stall", "meanwhile, longest wait of another client", "ms", 1, kafka_at_most=1.0),
        Measure("partitions_create", "create 4,000 of them, until all have leaders", "ms"),
        Measure("partitions_idle", "idle broker and storage with 5,000 partitions, share of a core", "%", 1),
        Measure("partitions_memory", "the same, resident", "MB", 1),
        Measure("fan_out_1", "one consumer of a partition at 10 MB/s: CPU of broker and storage per record", "µs", 2),
        Measure("fan_out_4", "the same, 4 consumers", "µs", 2),
        Measure("fan_out_16", "the same, 16 consumers", "µs", 2),
        Measure("fan_out_p99", "the same, produce to consumer, p99", "ms", 2),
        Measure("waiting_session", "16 consumers with sessions wait for 4 partitions: CPU of servers per fetch", "µs"),
        Measure("waiting_topics", "the same, without sessions, for 3 topics with 4 partitions each", "µs"),
        Measure("connections", "new connections, one after another", "connections/s"),
        Measure(
            "start", "start until the first ApiVersions response", "ms", at_most=700, judged=("dev",), kafka_at_most=0.1
        ),
        Measure("command_alone", "the slowest command without a server: version, help, size", "ms", at_most=200),
        Measure("command_storage", "the slowest command: topic list, lag, consume, produce", "ms", at_most=400),
        Measure("command_login", "the same through the Kafka port, with TLS and SCRAM", "ms", at_most=400),
        Measure("idle_memory", "idle broker process, resident", "MB", 1, at_most=80),
        Measure("idle_memory_all", "idle broker and storage, resident", "MB", 1, kafka_at_most=0.15),
        *(
            Measure(name, f"{thing.title}: {row.title}", "×", 2, at_most=row.limit)
            for name, (thing, row) in ROWS.items()
        ),
    )
}
