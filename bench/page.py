"""Writes the newest results into docs/internals/benchmarks.md: the headlines, then a table for each subject."""

import contextlib
import json
from pathlib import Path
from typing import Any, NamedTuple

from bench.contenders import BASELINE
from bench.fleet_tables import format_fleet_tables
from bench.growth.rows import ROWS
from bench.headlines import HEADLINE_MEASURES, HEADLINES, Headline
from bench.kafka import KAFKA
from bench.libraries import FASTSTREAM, NATS, QUEUES
from bench.measures import (
    ASKING,
    ASKING_CALLERS,
    DISTANCE,
    FAR_CELERY,
    FAR_KAFKA,
    FAR_REDIS,
    FAR_WORKER,
    MEASURES,
    ONE_SEND,
    QUEUE_RATES,
    SHOP,
    SHOP_BATCHES,
    SHOP_LIBRARIES,
    SHOP_ROWS,
    TYPED,
    Measure,
)
from bench.report import RESULTS, growth_rows, growth_table, number

DOCS = Path(__file__).parent.parent / "docs" / "internals" / "benchmarks.md"
LARGE_CLUSTERS = DOCS.with_name("large-clusters.md")
BEGIN = "<!-- results: begin -->"
END = "<!-- results: end -->"
CLEAR = 1.1

BESIDE_KAFKA = {
    "produce_100": "produce, 100 B",
    "produce_1k": "produce, 1 KiB",
    "produce_zstd": "produce, 1 KiB, zstd",
    "produce_idempotent": "produce, 1 KiB, idempotent",
    "consume_100": "consume, 100 B",
    "consume_1k": "consume, 1 KiB",
    "consume_zstd": "consume, 1 KiB, zstd",
    "java_produce_100": "Java with its defaults: produce, 100 B",
    "java_produce_1k": "Java with its defaults: produce, 1 KiB",
    "java_consume_100": "Java with its defaults: consume, 100 B",
    "java_consume_1k": "Java with its defaults: consume, 1 KiB",
    "fan_out_4": "CPU time per record for 4 consumers of a partition",
    "fan_out_16": "the same for 16",
    "one_record": "requests with one record",
    "serial_p50": "produce one record after another, p50",
    "end_to_end_p50": "producer to consumer, p50",
    "transactions": "transactions of 100 records",
    "commit_p50": "commit of a transaction, p50",
    "many_partitions_p50": "the same with 100 partitions",
    "group_first_confluent": "first record of a new group",
    "group_consumer_join": "second member joins (KIP-848)",
    "connections": "new connections",
    "partitions_create": "create 4,000 partitions",
    "metadata_5000": "metadata of 5,000 partitions",
    "start": "start",
    "idle_memory_all": "memory when idle, with storage",
}
OTHERS = {
    "sdk_produce_100": "SDK: produce, 100 B",
    "sdk_produce_1k": "SDK: produce, 1 KiB",
    "sdk_getmany_100": "SDK: `getmany`, 100 B",
    "sdk_async_for_100": "SDK: `async for`, 100 B",
    "streams_map": "streams: convert orders",
    "streams_count": "streams: count by key",
    "streams_window": "streams: count in windows",
    "streams_takeover": "streams: next result after `kill -9` and reassignment",
    "jobs": "queue: jobs of one process",
    "jobs_p99": "queue: from send to start, p99",
    "one_send_append_time": "queue: time in Redis to append one job",
    "one_send_append_ratio": "queue: this time, compared with a bare script that has the same commands",
    "job_functions": "app: jobs of a function, compared with `@queue.worker`",
    "job_functions_send": "app: sending them, compared with a dataclass",
    "job_sending_one": "app: sending jobs with `result=`, `unique=` or a delay, compared with plain jobs",
    "job_sending_two": "app: sending jobs with `result=` and `unique=`, compared with plain jobs",
    "job_running_unique": "app: running jobs with `unique=`, compared with plain jobs",
    "job_running_result": "app: running jobs with `result=`, compared with plain jobs",
    "job_running_result_unique": "app: running jobs with both, compared with plain jobs",
    "job_running_delayed": "app: running delayed jobs that are due, compared with plain jobs",
    "jobs_own_process": "app: jobs in two child processes",
    "handler_batch_gain": "app: a batch handler, compared with a single one",
    "handler_after_kill": "app: `exactly_once` with `fast_recovery` after a kill, compared with the usual rate",
    "typed_cluster_requests": "app: send a lone event, handle it with `to=` and commit, on a cluster with replicas",
    "delayed_events_p99": "app: how late a handler gets a delayed event, p99",
    "avro_to_json": "app: Avro, compared with JSON",
    "remote_produce_100_ratio": "through a worker: produce, 100 B, compared with aiokafka",
    "remote_produce_1k_ratio": "through a worker: produce, 1 KiB, compared with aiokafka",
    "remote_getmany_100_ratio": "through a worker: `getmany`, 100 B, compared with aiokafka",
    "remote_getmany_1k_ratio": "through a worker: `getmany`, 1 KiB, compared with aiokafka",
    "remote_handler_ratio": "through a worker: a handler, compared with Redis directly",
    "remote_jobs_ratio": "through a worker: jobs, compared with Redis directly",
    "remote_job_sending": "through a worker: sending jobs with an option, compared with plain jobs",
    "idle_service_cpu": "app: idle, with ten handlers, two queues and a stream",
    "idle_service_redis": "app: Redis beside this idle service",
    "idle_service_commands": "app: commands of this idle service, without those inside scripts",
    "outbox_events": "outbox: a backlog in PostgreSQL to its handler, 1,000 keys",
    "outbox_p99": "outbox: from commit to handler, p99",
    "command_alone": "command: the slowest without a server",
    "command_storage": "command: the slowest of five, over Redis",
    "command_login": "command: the same with a Kafka login and TLS",
    "trace": "trace: search 50 topics with a million records, in batches of 100",
    "trace_single_found": "trace: the same in batches of one, until the oldest key is found",
    "trace_single": "trace: the same until all is searched",
    "tls_produce": "TLS: produce, 1 KiB, compared with plaintext",
    "tls_consume": "TLS: consume, 1 KiB, compared with plaintext",
    "tier_consume": "tiered topic: consume from the bucket",
    "tier_hot_p99_before": "tiered topic: p99 of new records before old ones are read",
    "tier_hot_p99": "tiered topic: p99 of new records while old ones are read, compared with before",
    "tier_hot_p99_floor": "tiered topic: the same while a program without RedBroker downloads the old records",
}
LIMITED_BY_CPU = {name for name in BESIDE_KAFKA if name.startswith(("produce_", "java_produce_"))}
WITH_VOTERS = {
    "acks_all": "voters: `acks=all` on two copies with fsync, 1 KiB, 32 at once",
    "acks_all_batches": "voters: the same in batches of 64 KiB",
}
LIBRARIES = {BASELINE: "aiokafka", "quix": "Quix Streams", "celery": "Celery"}
"""What the contenders are for the SDK, streams and queues."""
BESIDE_APACHE_KAFKA = """\
Apache Kafka 4.4 and RedBroker (`redbroker dev`) have the same clients, and write files. RedBroker calls fsync every
second, Kafka does not. The client is librdkafka; for Java, it is `kafka-producer-perf-test` or
`kafka-consumer-perf-test`.

The cores are shared, so the CPU time of all processes limits a rate. The *floor* is the ratio if the worker needed
none: (client + Kafka) ÷ (client + Redis)."""
GROWTH = """\
What does an operation cost if there is ten times as much of something? The table has the factor by which the CPU time
of the client, the worker and Valkey grows. It should be 1 if the work is the same, and 10 if the work is tenfold.
A row over its limit has a ✗, and the run fails."""
APART = """\
A proxy delays each connection; the measured round trip is {}. *Through a worker*, there are two: from the client to
the worker, and from there to Redis. Kafka runs the same handlers with `kafka://`, and the stream with Quix Streams.
Transactions use librdkafka. Rates are those of a backlog; latencies are those of a light load."""
BESIDE_QUEUES = """\
One process sends a backlog of jobs that do nothing, and then runs it. Valkey keeps them in memory, and is reached over
TCP. All queues acknowledge a job after it has run; the others have hiredis and uvloop. Dramatiq runs jobs in threads,
and always sends one after another. In brackets is how many times faster RedBroker is."""
ONE_AFTER_ANOTHER = """\
A web request sends one job, and waits until Redis has it. Here, one process sends one job after another to a Valkey of
its own, over TCP. Celery and Dramatiq have only a synchronous call, which is also in the rows of `await send`.
RedBroker's `await send` runs in uvloop, as under uvicorn."""
WITH_A_DATABASE = """\
The handler of [Take a service to production](../guides/production.md) stores an invoice and sends an event, with an
inbox and an outbox. Its process has six partitions, and also runs the relay. *The loop* has only the same three
inserts, one transaction after another, and no broker. SQLAlchemy and Django use psycopg.

*With fsync*, Valkey has `appendfsync always`, and PostgreSQL its defaults; in the other rows, neither waits for its
disk. A request is a call of FastAPI or Django without a socket or middleware. All processes share the cores. Rates are
medians of five turns in one round. The speed of the machine can change by half from one row to the next, so compare the
ratios. [Decision 52](decisions/0052-one-transaction.md) says where the time goes."""
IN_BATCHES = """\
The handler has `batch=200` and `inbox=`. For each order, it inserts a row and returns an event; in the rows here, it
also reads and updates one. The time ends when the relay has sent all events. The loop does the same work with a
transaction for each event. PostgreSQL has its defaults, and Valkey does not wait for its disk."""
BESIDE_FASTSTREAM = """\
A handler gets a Pydantic model, and returns another one as its result. One process runs it, on one Valkey over TCP.
Both libraries keep the order of each key, and acknowledge an event only after its result is stored. A lone event is
timed in another process, from its send until its result is read. *With fsync* means `appendfsync always`.

RedBroker has six partitions and default options. FastStream has six Redis streams with a consumer group, hiredis and
uvloop, and logs nothing."""
ONE_REQUEST = """\
One process asks, and another one replies with a Pydantic model. Each caller makes one request after another, and the
rows have the median time of one. *As a job* means `send(result=True, expires=…)` and then `result()`. RedBroker uses
one Valkey over TCP. FastStream uses core NATS, which stores nothing, so a request fails at once if no service runs."""
SENDERS = ("valkey", "celery", "dramatiq")
FAR_OTHERS = {FAR_KAFKA: "Kafka", FAR_CELERY: "Celery"}

Run = dict[str, Any]


class Newest(NamedTuple):
    """The newest result of a measure with these contenders, and its run."""

    run: Run
    contenders: dict[str, Any]


def write() -> None:
    """Write the newest results between the two marks of each page."""
    tables_by_page = {DOCS: markdown(), LARGE_CLUSTERS: format_fleet_tables(load_runs())}
    for path, tables in tables_by_page.items():
        head, rest = path.read_text().split(BEGIN)
        path.write_text(f"{head}{BEGIN}\n{tables}\n{END}{rest.split(END)[1]}")


def load_runs() -> list[Run]:
    """Read the files of bench/results, the oldest first."""
    return sorted((json.loads(path.read_text()) for path in RESULTS.glob("*.json")), key=lambda run: str(run["date"]))


def markdown() -> str:
    """The tables, and the machines of their runs. A new row appears with its first result."""
    runs = load_runs()
    measured = {name for run in runs for name in run["measures"]}
    kafka = {name: newest(runs, name, KAFKA, "dev") for name in BESIDE_KAFKA if name in measured}
    others = {name: newest(runs, name, "valkey") for name in OTHERS if name in measured}
    growth = {name: Newest(run, found) for run in runs for name, found in growth_rows(run["measures"]).items()}
    far = newest_distance(runs)
    queues = newest_queues(runs)
    sends = newest_sends(runs)
    typed = newest_typed(runs)
    asking = newest_asking(runs)
    shop = newest_shop(runs, SHOP)
    batches = newest_shop(runs, SHOP_BATCHES)
    rows = [*sends.items(), *queues.items(), *kafka.items(), *far.items(), *others.items(), *growth.items()]
    rows += [*typed.items(), *asking.items(), *shop.items(), *batches.items()]
    return "\n".join(
        [
            "| measure | RedBroker | beside | better by |",
            "|---|--:|--:|--:|",
            *(format_headline(headline, runs) for headline in HEADLINES),
            "",
            *shop_section(omit_headlines(shop)),
            *batches_section(omit_headlines(batches)),
            *typed_section(omit_headlines(typed)),
            *sends_section(omit_headlines(sends)),
            *asking_section(asking),
            *queues_section(omit_headlines(queues)),
            "## Beside Apache Kafka",
            "",
            BESIDE_APACHE_KAFKA,
            "",
            "| measure | Apache Kafka | RedBroker | better by | floor | Kafka's CPU time ÷ RedBroker's |",
            "|---|--:|--:|--:|--:|--:|",
            *(beside_kafka(name, found) for name, found in omit_headlines(kafka).items()),
            "",
            *distance_section(far),
            "## The SDK, streams, queues and more",
            "",
            "| measure | RedBroker | others | better by |",
            "|---|--:|--:|--:|",
            *(beside_others(name, found) for name, found in omit_headlines(others).items()),
            *(beside_copies(name, newest(runs, name, "copies", "voters")) for name in WITH_VOTERS),
            "",
            *growth_section({name: growth[name].contenders for name in ROWS if name in growth}),
            "## Machines",
            "",
            "| measured | rows | machine |",
            "|---|---|---|",
            *machines(rows),
        ]
    )


def omit_headlines(results: dict[str, Newest]) -> dict[str, Newest]:
    """The results that the first table does not show."""
    return {name: found for name, found in results.items() if name not in HEADLINE_MEASURES}


def format_headline(headline: Headline, runs: list[Run]) -> str:
    """A row of the first table: RedBroker beside the best of its peers."""
    what = MEASURES[headline.measure]
    titles = dict(headline.peers)
    run, found = newest(runs, what.name, headline.own, *titles)
    own = found[headline.own]
    if headline.ratio:
        other = "its SQL in a loop"
        ratio = run["measures"][headline.ratio]["contenders"][headline.own]["median"]
    else:
        ratios = {peer: better(what, find_ratio(what, own, found[peer], peer)) for peer in titles}
        best = min(ratios, key=lambda peer: ratios[peer])
        other = f"{titles[best]}: {value(what, found[best])}"
        ratio = ratios[best]
    return f"| [{headline.title}](#{headline.section}) | {value(what, own)} | {other} | {times(ratio)} |"


def find_ratio(what: Measure, own: dict[str, Any], other: dict[str, Any], peer: str) -> float:
    """RedBroker's value divided by that of a peer, from the ratios within the rounds."""
    if peer == KAFKA:
        return float(own["to_kafka"])
    return float(own["ratio"] if peer == what.baseline else 1 / other["ratio"])


def newest_shop(runs: list[Run], measures: tuple[Measure, ...]) -> dict[str, Newest]:
    """The newest rows about the service with a database."""
    try:
        return {what.name: newest(runs, what.name, "valkey") for what in measures}
    except LookupError:
        return {}


def shop_section(results: dict[str, Newest]) -> list[str]:
    """The lines about the service with a database; none without results."""
    if not results:
        return []
    lines = [f"| measure | {' | '.join(SHOP_LIBRARIES.values())} |", "|---|--:|--:|--:|"]
    for row in SHOP_ROWS:
        found = [results.get(f"shop_{row.name}_{library}") for library in SHOP_LIBRARIES]
        values = [value(row, result.contenders["valkey"]) if result else "above" for result in found]
        lines.append(f"| {' | '.join([row.title, *values])} |")
    return ["## A service with a database", "", WITH_A_DATABASE, "", *lines, ""]


def batches_section(results: dict[str, Newest]) -> list[str]:
    """The lines about that service with batches; none without results."""
    if not results:
        return []
    rows = [(MEASURES[name], found.contenders["valkey"]) for name, found in results.items()]
    lines = [f"| {what.title} | {value(what, own)} |" for what, own in rows]
    return ["### In batches", "", IN_BATCHES, "", "| measure | SQLAlchemy |", "|---|--:|", *lines, ""]


def newest_distance(runs: list[Run]) -> dict[str, Newest]:
    """The newest run that has all rows with a distance. They belong to its round trip."""
    names = ["distance_round_trip", *(what.name for what in DISTANCE)]
    whole = [run for run in runs if run["measures"].keys() >= set(names)]
    return {name: newest(whole, name) for name in names} if whole else {}


def distance_section(results: dict[str, Newest]) -> list[str]:
    """The lines about a distance; none without results."""
    if not results:
        return []
    round_trip = value(MEASURES["distance_round_trip"], results["distance_round_trip"].contenders[FAR_REDIS])
    lines = [
        "| measure | others | on Redis | better by | through a worker | better by |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for what in DISTANCE:
        found = results[what.name].contenders
        other = found.get(what.baseline)
        cells = [what.title, f"{FAR_OTHERS[what.baseline]}: {value(what, other)}" if other else ""]
        for own in (found.get(FAR_REDIS), found.get(FAR_WORKER)):
            cells += value(what, own) if own else "", times(better(what, own["ratio"])) if own and own["ratio"] else ""
        lines.append(f"| {' | '.join(cells)} |")
    return ["## With 1 ms between the processes", "", APART.format(round_trip), "", *lines, ""]


def newest_sends(runs: list[Run]) -> dict[str, Newest]:
    """The newest rows about one send that have RedBroker, Celery and Dramatiq."""
    try:
        return {what.name: newest(runs, what.name, *SENDERS) for what in ONE_SEND}
    except LookupError:
        return {}


def sends_section(results: dict[str, Newest]) -> list[str]:
    """The lines about one send; none without results."""
    if not results:
        return []
    lines = ["| measure | RedBroker | Celery | Dramatiq | better by | than |", "|---|--:|--:|--:|--:|---|"]
    for what in map(MEASURES.__getitem__, results):
        contenders = results[what.name].contenders
        values = [value(what, contenders[name]) for name in SENDERS]
        ratio = times(better(what, contenders["valkey"]["ratio"]))
        lines.append(f"| {' | '.join([what.title, *values, ratio, what.baseline.title()])} |")
    return ["## One send", "", ONE_AFTER_ANOTHER, "", *lines, ""]


def newest_queues(runs: list[Run]) -> dict[str, Newest]:
    """The newest rows that have RedBroker and all other queues."""
    names = ["valkey", *(library.name for library in QUEUES)]
    try:
        return {what.name: newest(runs, what.name, *names) for what in QUEUE_RATES}
    except LookupError:
        return {}


def queues_section(results: dict[str, Newest]) -> list[str]:
    """The lines about other job queues; none without results."""
    if not results:
        return []
    titles = " | ".join(library.title for library in QUEUES)
    lines = [f"| measure | RedBroker | {titles} |", "|---|--:|" + "--:|" * len(QUEUES)]
    for what in map(MEASURES.__getitem__, results):
        found = results[what.name].contenders
        cells = [what.title, value(what, found["valkey"])]
        for library in QUEUES:
            other = found[library.name]
            cells.append(f"{value(what, other)} ({times(1 / other['ratio'])})")
        lines.append(f"| {' | '.join(cells)} |")
    return ["## Beside other job queues", "", BESIDE_QUEUES, "", *lines, ""]


def newest_typed(runs: list[Run]) -> dict[str, Newest]:
    """The newest rows that have RedBroker and FastStream."""
    results = {}
    for what in TYPED:
        with contextlib.suppress(LookupError):
            results[what.name] = newest(runs, what.name, "valkey", FASTSTREAM.name)
    return results


def typed_section(results: dict[str, Newest]) -> list[str]:
    """The lines about FastStream; none without results."""
    if not results:
        return []
    lines = ["| measure | RedBroker | FastStream | better by |", "|---|--:|--:|--:|"]
    for what in map(MEASURES.__getitem__, results):
        own = results[what.name].contenders["valkey"]
        other = results[what.name].contenders[FASTSTREAM.name]
        cells = [what.title, value(what, own), value(what, other), times(better(what, own["ratio"]))]
        lines.append(f"| {' | '.join(cells)} |")
    return ["## Beside FastStream", "", BESIDE_FASTSTREAM, "", *lines, ""]


def newest_asking(runs: list[Run]) -> dict[str, Newest]:
    """The newest run that has the rows about requests with RedBroker and with NATS."""
    try:
        run = newest(runs, "asking_lone", "valkey", NATS.name).run
    except LookupError:
        return {}
    return {what.name: newest([run], what.name, "valkey") for what in ASKING}


def asking_section(results: dict[str, Newest]) -> list[str]:
    """The lines about requests; none without results."""
    if not results:
        return []
    lines = ["| callers | `request` | as a job | better by | FastStream on NATS | better by |", "|--:" * 6 + "|"]
    for row, callers in ASKING_CALLERS.items():
        what = MEASURES[f"asking_{row}"]
        found = results[what.name].contenders
        job = results[f"{what.name}_job"].contenders["valkey"]
        to_job = results[f"{what.name}_ratio"].contenders["valkey"]["median"]
        cells = [str(callers), value(what, found["valkey"]), value(what, job), times(better(what, to_job))]
        cells += value(what, found[NATS.name]), times(better(what, found["valkey"]["ratio"]))
        lines.append(f"| {' | '.join(cells)} |")
    return ["## Requests", "", ONE_REQUEST, "", *lines, ""]


def growth_section(results: dict[str, Any]) -> list[str]:
    """The lines about growth; none without results."""
    return ["## Growth", "", GROWTH, "", growth_table(results), ""] if results else []


def newest(runs: list[Run], name: str, *contenders: str) -> Newest:
    """The newest result of a measure that has these contenders."""
    for run in reversed(runs):
        found = run["measures"].get(name, {"contenders": {}})["contenders"]
        if found.keys() >= set(contenders):
            return Newest(run, found)
    raise LookupError(f"no file in bench/results has {name} of {' and '.join(contenders)}")


def beside_kafka(name: str, found: Newest) -> str:
    """A row: how many times better RedBroker is, in speed and in CPU time."""
    what = MEASURES[name]
    kafka = found.contenders[KAFKA]
    own = found.contenders["dev"]
    cpu = own["cpu_to_kafka"]
    cells = [BESIDE_KAFKA[name], value(what, kafka), value(what, own), times(better(what, own["to_kafka"]))]
    cells.append(f"{compute_floor(kafka, own):.2f}" if name in LIMITED_BY_CPU else "")
    cells.append(times(1 / cpu) if cpu else "")
    return f"| {' | '.join(cells)} |"


def compute_floor(kafka: dict[str, Any], own: dict[str, Any]) -> float:
    """How many times better RedBroker would be if its worker needed no CPU time."""
    kafka_us = kafka["cpu_us_per_record"]
    return float((kafka_us["client"] + kafka_us["broker"]) / (kafka_us["client"] + own["cpu_us_per_record"]["storage"]))


def beside_copies(name: str, found: Newest) -> str:
    """A row: two copies with voters, beside the same copies without them."""
    what = MEASURES[name]
    voters = found.contenders["voters"]
    copies = found.contenders["copies"]
    ratio = times(voters["median"] / copies["median"])
    return f"| {WITH_VOTERS[name]} | {value(what, voters)} | without voters: {value(what, copies)} | {ratio} |"


def beside_others(name: str, found: Newest) -> str:
    """A row: RedBroker, and the library beside it if there is one."""
    what = MEASURES[name]
    own = found.contenders["valkey"]
    other = next((other for other in LIBRARIES if other in found.contenders), None)
    cells = [OTHERS[name], value(what, own), "", ""]
    if other:
        cells[2:] = [f"{LIBRARIES[other]}: {value(what, found.contenders[other])}", times(better(what, own["ratio"]))]
    return f"| {' | '.join(cells)} |"


def value(what: Measure, found: dict[str, Any]) -> str:
    """`51,265/s` or `0.26 ms`."""
    text = number(found["median"], what.digits)
    return f"{text}/s" if what.unit.endswith("s/s") else f"{text} {what.unit}"


def better(what: Measure, ratio: float) -> float:
    """A ratio of two values as a ratio that is above 1 if the first one is better."""
    return ratio if what.more_is_better else 1 / ratio


def times(ratio: float) -> str:
    """`**1.31**`, or `0.84`. Only clear advantages are bold."""
    text = f"{ratio:.2f}" if ratio < 10 else f"{ratio:.0f}"
    return f"**{text}**" if ratio >= CLEAR else text


def machines(rows: list[tuple[str, Newest]]) -> list[str]:
    """A row for each day and machine, with the measures and the versions."""
    titles = dict.fromkeys(BESIDE_KAFKA, "beside Kafka") | OTHERS | dict.fromkeys(ROWS, "growth")
    titles |= {what.name: "with a database" for what in (*SHOP, *SHOP_BATCHES)}
    titles |= {what.name: "FastStream" for what in TYPED}
    titles |= {what.name: "requests" for what in ASKING}
    titles |= {what.name: "other job queues" for what in QUEUE_RATES}
    titles |= {what.name: "one send" for what in ONE_SEND}
    found = dict[tuple[str, str], set[str]]()
    for name, (run, _) in rows:
        about = run["machine"]
        rounds = run["rounds"]
        versions = ", ".join(sorted({*about["servers"].values()} | {f"Python {about['python']}"}))
        when = f"{run['date'][:10]}, {rounds} {'round' if rounds == 1 else 'rounds'}"
        where = f"{about['cpu']}, {about['cores']} cores, {about['memory_gb']} GB; {versions}"
        found.setdefault((when, where), set()).add(titles.get(name, "with 1 ms").partition(":")[0])
    return [f"| {when} | {', '.join(sorted(found[when, where]))} | {where} |" for when, where in sorted(found)[::-1]]
