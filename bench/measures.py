"""The measures, with their units and targets.

A target limits the value (`at_least`, `at_most`). If that depends on the machine, it limits a ratio in the same round:
to `baseline` (`ratio_at_least`, `ratio_at_most`), or to Apache Kafka.

docs/internals/benchmarks.md lists the known floors of the design.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from operator import ge, le

from bench.growth.rows import ROWS

JUDGED = ("valkey", "dev", "copies")
"""The contenders to which targets apply."""
FAR_REDIS = "far-redis"
FAR_WORKER = "far-worker"
FAR_KAFKA = "far-kafka"
FAR_CELERY = "far-celery"
"""The contenders of distance.py."""


@dataclass(frozen=True)
class Measure:
    """A measure. `digits` is the number of decimals to show."""

    name: str
    title: str
    unit: str
    digits: int = 0
    ratio_at_least: float | None = None
    ratio_at_most: float | None = None
    at_least: float | None = None
    at_most: float | None = None
    baseline: str = "tansu"
    kafka_at_least: float | None = None
    kafka_at_most: float | None = None

    @property
    def target(self) -> str:
        """The target as text."""
        bounds = (
            (self.ratio_at_least, f"≥ {{:g}} × {self.baseline}"),
            (self.ratio_at_most, f"≤ {{:g}} × {self.baseline}"),
            (self.at_least, f"≥ {{:,g}} {self.unit}"),
            (self.at_most, f"≤ {{:,g}} {self.unit}"),
            (self.kafka_at_least, "≥ {:g} × kafka"),
            (self.kafka_at_most, "≤ {:g} × kafka"),
        )
        return ", ".join(text.format(bound) for bound, text in bounds if bound is not None)

    @property
    def more_is_better(self) -> bool:
        """Whether a larger value is better: rates, and ratios of rates."""
        return self.unit.endswith(("/s", "×"))

    @property
    def is_speed(self) -> bool:
        """Whether it is a time, or a rate of work. A rate with an upper limit is a cost, such as idle commands."""
        is_rate_of_work = self.unit.endswith("/s") and self.at_most is None
        return is_rate_of_work or self.unit in ("s", "ms", "µs")

    def passes(self, contender: str, value: float, ratio: float | None, to_kafka: float | None) -> bool | None:
        """Whether the value reaches the target. None if no target applies."""
        limits = (
            (value, self.at_least, ge),
            (value, self.at_most, le),
            (ratio, self.ratio_at_least, ge),
            (ratio, self.ratio_at_most, le),
            (to_kafka, self.kafka_at_least, ge),
            (to_kafka, self.kafka_at_most, le),
        )
        met = [within(found, limit) for found, limit, within in limits if found is not None and limit is not None]
        return all(met) if met and contender in JUDGED else None


RATE = "records/s"
DISTANCE = (
    Measure("distance_handler", "a handler with `to=`", RATE, baseline=FAR_KAFKA),
    Measure("distance_handler_p50", "from send to its result, p50", "ms", 1, baseline=FAR_KAFKA),
    Measure("distance_exactly_once", "a handler with `exactly_once`", RATE, baseline=FAR_KAFKA),
    Measure("distance_exactly_once_p50", "from send to its result, p50", "ms", 1, baseline=FAR_KAFKA),
    Measure("distance_transactions", "transactions of 100 records and an offset", "transactions/s", baseline=FAR_KAFKA),
    Measure("distance_transactions_p50", "sending the offset, and the commit, p50", "ms", 1, baseline=FAR_KAFKA),
    Measure("distance_count", "a stream that counts by key", RATE, baseline=FAR_KAFKA),
    Measure("distance_count_p50", "from send to its result, p50", "ms", 1, baseline=FAR_KAFKA),
    Measure("distance_jobs", "jobs of one process", "jobs/s", baseline=FAR_CELERY),
    Measure("distance_jobs_p50", "from send to start, p50", "ms", 1, baseline=FAR_CELERY),
    Measure("distance_result_p50", "from send to result, p50", "ms", 1, baseline=FAR_CELERY),
)
QUEUE_RATES = (
    Measure("queues_send_serial", "send jobs, one after another", "jobs/s", baseline="valkey"),
    Measure("queues_send", "send jobs, 32 at once", "jobs/s", baseline="valkey"),
    Measure("queues_run", "run jobs, 32 at once", "jobs/s", baseline="valkey"),
    Measure("queues_send_serial_result", "send jobs with a result, one after another", "jobs/s", baseline="valkey"),
    Measure("queues_send_result", "send jobs with a result, 32 at once", "jobs/s", baseline="valkey"),
    Measure("queues_run_result", "run jobs with a result, 32 at once", "jobs/s", baseline="valkey"),
)
"""RedBroker is the baseline here, so that each of the other queues has a ratio."""
send_rate = partial(Measure, unit="jobs/s", baseline="dramatiq")
ONE_SEND = (
    send_rate("one_send_near_blocking_plain", "`blocking.send`", ratio_at_least=1.0),
    send_rate("one_send_near_await_plain", "`await send`", ratio_at_least=1.2),
    send_rate("one_send_near_blocking_result", "`blocking.send` with `result=`", ratio_at_least=0.8),
    send_rate("one_send_near_await_result", "`await send` with `result=`", ratio_at_least=0.7),
    send_rate("one_send_far_blocking_plain", "at 1 ms: `blocking.send`", ratio_at_least=0.8),
    send_rate("one_send_far_await_plain", "at 1 ms: `await send`", ratio_at_least=1.0),
    send_rate("one_send_far_blocking_result", "at 1 ms: `blocking.send` with `result=`", ratio_at_least=0.7),
    send_rate("one_send_far_await_result", "at 1 ms: `await send` with `result=`", ratio_at_least=0.7),
    Measure("one_send_script_time", "a script that sends one job and ends", "ms", ratio_at_most=1.0, baseline="celery"),
    Measure("one_send_script_memory", "the peak memory of this script", "MB", 1, ratio_at_most=1.0, baseline="celery"),
)
TYPED_ROWS = {
    ("rate", "async"): "a backlog, `async def`",
    ("rate", "def"): "a backlog, `def`",
    ("rate", "send"): "a backlog, with `await send`",
    ("p50", "async"): "a lone event, `async def`, p50",
    ("p50", "def"): "a lone event, `def`, p50",
}
typed_rate = partial(Measure, unit="events/s", ratio_at_least=2.0, baseline="faststream")
typed_latency = partial(Measure, unit="ms", digits=2, ratio_at_most=1.0, baseline="faststream")
TYPED_MEASURES = {"rate": typed_rate, "p50": typed_latency}
TYPED_TARGETS = {
    "typed_memory_rate_async": {"ratio_at_least": 5.0},
    "typed_memory_p50_async": {"ratio_at_most": 0.77},
}
"""Those that differ from the targets above."""


def list_typed_measures() -> Iterator[Measure]:
    """Yield each of `TYPED_ROWS` without and with fsync."""
    for storage, prefix in (("memory", ""), ("fsync", "with fsync: ")):
        for (measure, kind), title in TYPED_ROWS.items():
            name = f"typed_{storage}_{measure}_{kind}"
            target = TYPED_TARGETS.get(name, {})
            yield TYPED_MEASURES[measure](name, prefix + title, **target)


TYPED = tuple(list_typed_measures())
ASKING_CALLERS = {"lone": 1, "32": 32}
ASKING = (
    Measure("asking_lone", "a lone `request`, p50", "ms", 2, ratio_at_most=1, baseline="nats"),
    Measure("asking_lone_job", "a lone job and its result, p50", "ms", 2),
    Measure("asking_lone_ratio", "a lone `request`, compared with the job", "of its time", 2, at_most=0.67),
    Measure("asking_32", "32 callers: `request`, p50", "ms", 2, ratio_at_most=0.5, baseline="nats"),
    Measure("asking_32_job", "32 callers: a job and its result, p50", "ms", 2),
    Measure("asking_32_ratio", "32 callers: `request`, compared with the job", "of its time", 2, at_most=0.67),
)
DELAYED_EVENTS = Measure("delayed_events_p99", "how late a handler gets a delayed event, p99", "ms", 1)
SHOP_LIBRARIES = {"sqlalchemy": "SQLAlchemy", "asyncpg": "asyncpg", "django": "Django"}
SHOP_ROWS = (
    Measure("near_rate", "a backlog", "events/s"),
    Measure("near_ratio", "a backlog, compared with the loop", "×", 2, at_least=0.75),
    Measure("near_floor", "the loop itself in six threads or tasks, compared with one", "×", 2),
    Measure("far_rate", "at 1 ms to PostgreSQL", "events/s"),
    Measure("far_ratio", "at 1 ms, compared with the loop", "×", 2, at_least=2),
    Measure("two_rate", "two processes", "events/s"),
    Measure("fsync_rate", "with fsync", "events/s"),
    Measure("fsync_ratio", "with fsync, compared with the loop", "×", 2),
    Measure("idle_statements", "idle: statements in PostgreSQL", "statements/s", 1, at_most=10),
    Measure("idle_cpu", "idle: CPU time", "% of a core", 1),
    Measure("idle_cpu_floor", "idle: the same without an outbox", "% of a core", 1),
    Measure("request_ratio", "requests with `outbox.add`, compared with a plain insert", "×", 2, at_least=0.9),
    Measure("request_extra", "the time that this adds to a request", "ms", 2),
)
SHOP = tuple(
    replace(row, name=f"shop_{row.name}_{library}", title=f"{title}: {row.title}")
    for row in SHOP_ROWS
    for library, title in SHOP_LIBRARIES.items()
)
SHOP_BATCHES = (
    Measure("shop_batches_insert_rate", "`batch=200`: an insert for each event", "events/s"),
    Measure("shop_batches_insert_ratio", "that insert, compared with the loop", "×", 1, at_least=8),
    Measure("shop_batches_change_rate", "`batch=200`: a read, an update and an insert", "events/s"),
    Measure("shop_batches_change_ratio", "these three, compared with the loop", "×", 1, at_least=8),
)
FLEET_SIZES = ("small", "large")
FLEET_PROCESSES = {"elected": "the elected process", "sender": "each other sender", "pod": "a pod with 10 handlers"}
FLEET_COSTS = {
    "commands": "commands a second",
    "meta_commands": "commands a second to the master with the metadata",
    "connections": "open connections to that master",
    "connects": "new connections a minute",
}
FLEET_TARGETS = {"sender_commands": 1, "pod_commands": 80} | {f"{kind}_connects": 0 for kind in FLEET_PROCESSES}
FLEET_ROWS = (
    *(
        Measure(f"{kind}_{cost}", title, unit, 1, at_most=FLEET_TARGETS.get(f"{kind}_{cost}"))
        for kind, title in FLEET_PROCESSES.items()
        for cost, unit in FLEET_COSTS.items()
    ),
    Measure("series", "a topic, with retry topics that were never needed", "series", at_most=180),
    Measure("dlq_series", "its empty dead-letter topic", "series"),
    Measure("first_scrape", "the first scrape of a worker", "commands"),
    Measure("scrape", "the next scrape", "commands"),
    Measure("doctor", "`redbroker doctor`", "commands"),
    Measure("describe", "`redbroker group describe`", "commands"),
)
"""Each is measured at both sizes."""
FLEET_COMPARISONS = (
    Measure("fleet_maintenance_1", "retention runs each second, with 1 process", "commands a second"),
    Measure("fleet_maintenance_8", "the same with 8 processes", "commands a second"),
    Measure("fleet_one_group_deploy", "replacing a pod whose group reads 12 topics", "kB written"),
    Measure("fleet_many_groups_deploy", "the same with a group for each topic", "kB written"),
)
FLEET = (
    *(
        replace(row, name=f"fleet_{size}_{row.name}", title=f"{size}: {row.title}")
        for row in FLEET_ROWS
        for size in FLEET_SIZES
    ),
    *FLEET_COMPARISONS,
)
ALL = (
    *FLEET,
    *ONE_SEND,
    Measure("one_send_append_time", "time in Redis for one append", "µs", 1),
    Measure("one_send_append_ratio", "the same / a bare script with the same commands", "×", 2, at_most=1.6),
    Measure("one_send_port_p50", "serial produce in turns, p50", "ms", 3),
    Measure("distance_round_trip", "round trip between the processes", "ms", 2),
    *DISTANCE,
    *SHOP,
    *SHOP_BATCHES,
    *TYPED,
    *ASKING,
    DELAYED_EVENTS,
    Measure("typed_cluster_requests", "a lone event on a cluster with replicas", "requests"),
    Measure("produce_1k", "batched produce, 1 KiB, acks=all", RATE, kafka_at_least=1.0),
    Measure("produce_100", "batched produce, 100 B, acks=all", RATE, kafka_at_least=1.0),
    Measure("consume_1k", "consume, 1 KiB", RATE, kafka_at_least=1.2),
    Measure("consume_100", "consume, 100 B", RATE, kafka_at_least=1.0),
    Measure("produce_idempotent", "batched produce, 1 KiB, idempotent", RATE, kafka_at_least=0.7),
    Measure("produce_zstd", "batched produce, 1 KiB, zstd", RATE, kafka_at_least=1.2),
    Measure("consume_zstd", "consume, 1 KiB, zstd", RATE, kafka_at_least=1.0),
    Measure("java_produce_100", "Java with its defaults: produce, 100 B", RATE, kafka_at_least=0.85),
    Measure("java_produce_1k", "Java with its defaults: produce, 1 KiB", RATE, kafka_at_least=0.85),
    Measure("java_consume_100", "Java with its defaults: consume, 100 B", RATE),
    Measure("java_consume_1k", "Java with its defaults: consume, 1 KiB", RATE),
    Measure("serial_p50", "serial produce latency, p50", "ms", 2, at_most=0.3, kafka_at_most=1.2),
    Measure("end_to_end_p50", "produce to consumer, paced 200/s, p50", "ms", 2, at_most=1.0, kafka_at_most=0.7),
    Measure("one_record", "one-record requests, 16 × 4 in flight", "requests/s", at_least=20_000, kafka_at_least=1.5),
    Measure("group_first_confluent", "first record of a new group", "ms", at_most=1_000, kafka_at_most=1.0),
    Measure("group_consumer_join", "KIP-848: a second member joins, until assigned", "ms", at_most=500),
    Measure("first_requests_p50", "a new group: from its assignment until it has its positions, p50", "ms", 2),
    Measure("transactions", "transactions of 100 records in one partition", "transactions/s", kafka_at_least=1.0),
    Measure("commit_p50", "the same, commit, p50", "ms", 2),
    Measure("many_partitions_p50", "commit of a transaction with 100 partitions, p50", "ms", 2),
    Measure("metadata_5000", "Metadata of 5,000 partitions", "ms", 1, kafka_at_most=1.0),
    Measure("partitions_create", "create 4,000 of them, until all have leaders", "ms"),
    Measure("fan_out_4", "4 consumers of a partition at 10 MB/s: CPU of broker and storage per record", "µs", 2),
    Measure("fan_out_16", "the same, 16 consumers", "µs", 2),
    Measure("connections", "new connections, one after another", "connections/s"),
    Measure("start", "start until the first ApiVersions response", "ms", at_most=700, kafka_at_most=0.1),
    Measure("idle_memory", "idle broker process, resident", "MB", 1, at_most=80),
    Measure("idle_memory_all", "idle broker and storage, resident", "MB", 1, kafka_at_most=0.15),
    Measure("sdk_produce_100", "SDK, produce, 100 B (tansu: aiokafka)", RATE, ratio_at_least=5.0, at_least=200_000),
    Measure("sdk_produce_1k", "SDK, produce, 1 KiB (tansu: aiokafka)", RATE, ratio_at_least=5.0),
    Measure("sdk_getmany_100", "SDK, getmany, 100 B (tansu: aiokafka)", RATE, ratio_at_least=3.0, at_least=500_000),
    Measure("sdk_getmany_1k", "SDK, getmany, 1 KiB (tansu: aiokafka)", RATE, ratio_at_least=3.0),
    Measure("sdk_async_for_100", "SDK, async for, 100 B (tansu: aiokafka)", RATE, at_least=200_000),
    Measure("sdk_async_for_1k", "SDK, async for, 1 KiB (tansu: aiokafka)", RATE),
    Measure("handler_single", "handler of single records: orders as dataclasses, one process", RATE),
    Measure("handler_batch", "the same work with batch=500", RATE),
    Measure("handler_batch_gain", "records/s of the batch handler / of the single one", "×", 1, at_least=3),
    Measure("handler_after_kill", "fast_recovery: records/s after a kill / usual", "×", 2, at_least=0.33),
    Measure("avro_to_json", "app: records/s with Avro / with JSON, the lower of both ways", "×", 2, at_least=0.5),
    Measure("jobs", "job queue: 32 at once", "jobs/s", ratio_at_least=5.0, at_least=20_000, baseline="celery"),
    Measure("jobs_p50", "job queue: from send to start, 200 jobs/s, p50", "ms", 2, baseline="celery"),
    Measure("jobs_p99", "the same, p99", "ms", 2, at_most=5, baseline="celery"),
    Measure("job_functions", "job queue: jobs/s of a function / of a worker", "×", 2, at_least=1.0),
    Measure("job_functions_send", "the same, to send them", "×", 2),
    Measure("job_sending_one", "job queue: sending jobs with one option, the slowest / plain", "×", 2),
    Measure("job_sending_two", "job queue: sending jobs with result= and unique= / plain", "×", 2),
    Measure("job_running_unique", "job queue: running jobs with unique= / plain jobs", "×", 2),
    Measure("job_running_result", "job queue: running jobs with result= / plain jobs", "×", 2),
    Measure("job_running_result_unique", "the same, also with unique=", "×", 2),
    Measure("job_running_delayed", "job queue: running delayed jobs / plain jobs", "×", 2),
    Measure("jobs_own_process", "job queue: own_process=True, two children", "jobs/s"),
    *QUEUE_RATES,
    Measure("idle_service_cpu", "an idle service: its CPU time", "% of a core", 2, at_most=1),
    Measure("idle_service_redis", "an idle service: the CPU time of Redis", "% of a core", 2, at_most=1),
    Measure("idle_service_commands", "an idle service: commands that it sends", "commands/s", at_most=20),
    Measure("outbox_events", "outbox on PostgreSQL: a backlog to its handler, 1,000 keys", "events/s", at_least=5_000),
    Measure("outbox_p99", "outbox on PostgreSQL: from commit to handler, p99", "ms", 1, at_most=50),
    Measure("remote_produce_100", "SDK through a worker: produce, 100 B", RATE),
    Measure("remote_produce_100_ratio", "the same / aiokafka", "×", 2, at_least=3),
    Measure("remote_produce_1k", "SDK through a worker: produce, 1 KiB", RATE),
    Measure("remote_produce_1k_ratio", "the same / aiokafka", "×", 2, at_least=3),
    Measure("remote_getmany_100", "SDK through a worker: getmany, 100 B", RATE),
    Measure("remote_getmany_100_ratio", "the same / aiokafka", "×", 2, at_least=3),
    Measure("remote_getmany_1k", "SDK through a worker: getmany, 1 KiB", RATE),
    Measure("remote_getmany_1k_ratio", "the same / aiokafka", "×", 2, at_least=3),
    Measure("remote_handler", "SDK through a worker: a handler", RATE),
    Measure("remote_handler_ratio", "the same / on Redis directly", "×", 2, at_least=0.5),
    Measure("remote_jobs", "SDK through a worker: jobs", "jobs/s"),
    Measure("remote_jobs_ratio", "the same / on Redis directly", "×", 2, at_least=0.5),
    Measure("remote_job_sending", "SDK through a worker: sending jobs with one option, the slowest / plain", "×", 2),
    Measure("streams_map", "streams: convert orders", RATE, ratio_at_least=2.0, at_least=150_000, baseline="quix"),
    Measure("streams_count", "streams: count by user", RATE, ratio_at_least=2.0, at_least=100_000, baseline="quix"),
    Measure("streams_window", "streams: count in windows", RATE, ratio_at_least=3.0, at_least=80_000, baseline="quix"),
    Measure("streams_takeover", "streams: next result after kill -9 and reassignment", "ms", 1, at_most=50),
    Measure("command_alone", "the slowest command without a server: version, help, size", "ms", at_most=300),
    Measure("command_storage", "the slowest command: topic list, lag, consume, produce", "ms", at_most=500),
    Measure("command_login", "the same through the Kafka port, with TLS and SCRAM", "ms", at_most=500),
    Measure("trace", "trace a key: 50 topics, a million records, batches of 100", "s", 2, at_most=2),
    Measure("trace_single_found", "the same in batches of one: until its records are found", "s", 2, at_most=2),
    Measure("trace_single", "the same until all is searched", "s", 2),
    Measure("tls_produce", "batched produce, 1 KiB: TLS / plaintext", "×", 2, at_least=0.7),
    Measure("tls_consume", "consume, 1 KiB: TLS / plaintext", "×", 2, at_least=0.7),
    Measure("tier_consume", "tiered topic: consume from the bucket, 1 KiB", "MB/s", at_least=200),
    Measure("tier_hot_p99", "p99 of new records while old ones are read at 20 MB/s / before", "×", 2, at_most=3.3),
    Measure("tier_hot_p99_floor", "the same while another process only downloads them", "×", 2),
    Measure("tier_hot_p99_before", "p99 of new records before", "ms", 1),
    Measure("acks_all", "acks=all on two copies, fsync always, 1 KiB, 32 in flight", "appends/s", at_least=10_000),
    Measure("acks_all_batches", "the same in batches of 64 KiB", "MB/s", at_least=60),
    *(Measure(name, f"{thing.title}: {row.title}", "×", 2, at_most=row.limit) for name, (thing, row) in ROWS.items()),
)
MEASURES = {measure.name: measure for measure in ALL}
