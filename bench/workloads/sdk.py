"""The workloads of the SDK: records, handlers, jobs and streams. It uses Redis without a worker."""

from typing import Any

from bench.contenders import BASELINE, SDK_CONTENDERS, Contender
from bench.libraries import application_of
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from tests.support.postgres import Postgres

JOBS = 100_000
JOBS_OF_CELERY = 5_000


def direct(client: str, contender: Contender, **arguments: Any) -> tuple[dict[str, Any], dict[str, float]]:
    """Run one client with the storage of a contender."""
    with contender.storage() as running:
        return run_client(client, running, storage=running.storage_url, **arguments)


def sizes_of(sizes: Sizes) -> dict[str, dict[str, int]]:
    """The two sizes of records, by the suffix of their measures."""
    return {
        "100": {"records": sizes.records_100, "record_bytes": 100},
        "1k": {"records": sizes.records_1k, "record_bytes": 1024},
    }


def sdk_produce(contender: Contender, sizes: Sizes) -> Samples:
    """Produce with the SDK. With tansu: aiokafka."""
    samples = {}
    for suffix, load in sizes_of(sizes).items():
        if contender.name == BASELINE:
            with contender.run() as running:
                found, cpu = run_client("aiokafka_produce", running, bootstrap=running.bootstrap, **load)
        else:
            found, cpu = direct("sdk_produce", contender, **load)
        samples[f"sdk_produce_{suffix}"] = Sample(found["records_per_s"], cpu)
    return samples


def sdk_consume(contender: Contender, sizes: Sizes) -> Samples:
    """Read all records with the SDK. With tansu: aiokafka."""
    samples = {}
    for suffix, load in sizes_of(sizes).items():
        with contender.run() as running:
            sent, _ = run_client("produce", running, bootstrap=running.bootstrap, topic="sdk-consume", **load)
            client, at = ("aiokafka", running.bootstrap) if contender.name == BASELINE else ("sdk", running.storage_url)
            read, cpu = run_client(f"{client}_consume", running, at=at, topic="sdk-consume", records=sent["served"])
        samples[f"sdk_getmany_{suffix}"] = Sample(read["records_per_s"], cpu)
        samples[f"sdk_async_for_{suffix}"] = Sample(read["async_for_per_s"])
    return samples


def batch_handler(contender: Contender, sizes: Sizes) -> Samples:
    """The same orders with a handler of single records, and with one of batches."""
    samples: Samples = {}
    for name, batch in (("handler_single", None), ("handler_batch", 500)):
        found, cpu = direct("handlers", contender, topic=name, count=sizes.orders, batch=batch)
        samples[name] = Sample(found["records_per_s"], {"client": cpu["client"]})
    return {**samples, "handler_batch_gain": Sample(samples["handler_batch"].value / samples["handler_single"].value)}


def after_kill(contender: Contender, sizes: Sizes) -> Samples:
    """The first records of a handler with `fast_recovery`, after a kill and after a regular stop."""
    found, _ = direct("after_kill", contender)
    return {"handler_after_kill": Sample(found["ratio"])}


def avro(contender: Contender, sizes: Sizes) -> Samples:
    """The same orders as JSON and as Avro. The ratio is the lower one of sending and handling."""
    json, avro = (direct("schemas", contender, topic=each, count=sizes.orders // 2)[0] for each in ("json", "avro"))
    return {"avro_to_json": Sample(min(avro[way] / json[way] for way in ("send", "handle")))}


def job_queue(contender: Contender, sizes: Sizes) -> Samples:
    """Jobs that do nothing, as fast as possible and then at a steady rate."""
    celery = contender.name == "celery"
    command = application_of(contender, "jobs_redbroker")
    load = {"count": JOBS_OF_CELERY, "concurrency": 2} if celery else {"count": JOBS, "concurrency": 32}
    found, cpu = direct("jobs", contender, command=command, seconds=2 * sizes.window_seconds, **load)
    return {
        "jobs": Sample(found["jobs_per_s"], cpu),
        "jobs_p50": Sample(found["p50_ms"]),
        "jobs_p99": Sample(found["p99_ms"]),
    }


def job_functions(contender: Contender, sizes: Sizes) -> Samples:
    """The same jobs for a function and for a worker."""
    found, _ = direct("job_turns", contender)
    return {"job_functions": Sample(found["handling"]), "job_functions_send": Sample(found["sending"])}


def job_sending(contender: Contender, sizes: Sizes) -> Samples:
    """Sends of jobs with options, and of plain jobs."""
    shares, _ = direct("job_sending", contender)
    return {"job_sending_one": Sample(shares["one_option"]), "job_sending_two": Sample(shares["result-unique"])}


def job_running(contender: Contender, sizes: Sizes) -> Samples:
    """A backlog of jobs with options, and one of plain jobs."""
    ratios, _ = direct("job_running", contender)
    return {f"job_running_{kind}": Sample(ratio) for kind, ratio in ratios.items()}


def own_process(contender: Contender, sizes: Sizes) -> Samples:
    """The same jobs in two child processes, as in the pool of Celery."""
    load = {"count": 2 * JOBS_OF_CELERY, "seconds": 0.1, "concurrency": 2, "own_process": True}
    found, _ = direct("jobs", contender, command=application_of(contender, "jobs_redbroker"), **load)
    return {"jobs_own_process": Sample(found["jobs_per_s"])}


def streams(job: str) -> Workload:
    """Process orders with a stream application. clients/orders.py describes the jobs."""

    def run(contender: Contender, sizes: Sizes) -> Samples:
        command = application_of(contender, "stream_app")
        with contender.run() as running:
            to = {"bootstrap": running.bootstrap, "storage": running.storage_url}
            found, cpu = run_client("streams", running, **to, command=command, job=job, records=sizes.orders)
        return {run.__name__: Sample(found["records_per_s"], cpu)}

    run.__name__ = f"streams_{job}"
    return Workload(run, (run.__name__,), (*SDK_CONTENDERS, "quix"), once=True)


def streams_takeover(contender: Contender, sizes: Sizes) -> Samples:
    """Kill the process that owns a task."""
    return {"streams_takeover": Sample(direct("stream_takeover", contender, keys=sizes.orders)[0]["takeover_ms"])}


def outbox(contender: Contender, sizes: Sizes) -> Samples:
    """Send events through a PostgreSQL with its default settings."""
    with Postgres() as postgres:
        load = {"backlog": sizes.orders // 5, "paced": 2 * sizes.paced_records}
        found, _ = direct("outbox", contender, database=postgres.new_database("asyncpg"), **load)
    return {name: Sample(value) for name, value in found.items()}


def trace(contender: Contender, sizes: Sizes) -> Samples:
    """Trace a key through 50 topics, whose batches have 100 records, or only one."""
    batched, _ = direct("trace", contender, records=sizes.records_100, batch_records=100)
    single, _ = direct("trace", contender, records=sizes.records_100, batch_records=1)
    return {
        "trace": Sample(batched["finished_s"]),
        "trace_single_found": Sample(single["found_s"]),
        "trace_single": Sample(single["finished_s"]),
    }


def idle_service(contender: Contender, sizes: Sizes) -> Samples:
    """A service that gets no records."""
    found, _ = direct("services.idle", contender)
    return {name: Sample(value) for name, value in found.items()}


BOTH = (BASELINE, *SDK_CONTENDERS)
ALL = (
    Workload(sdk_produce, ("sdk_produce_100", "sdk_produce_1k"), BOTH),
    Workload(sdk_consume, ("sdk_getmany_100", "sdk_async_for_100", "sdk_getmany_1k", "sdk_async_for_1k"), BOTH),
    Workload(batch_handler, ("handler_single", "handler_batch", "handler_batch_gain"), SDK_CONTENDERS),
    Workload(after_kill, ("handler_after_kill",)),
    Workload(avro, ("avro_to_json",)),
    Workload(job_queue, ("jobs", "jobs_p50", "jobs_p99"), (*SDK_CONTENDERS, "celery")),
    Workload(job_functions, ("job_functions", "job_functions_send")),
    Workload(
        job_running, ("job_running_unique", "job_running_result", "job_running_result_unique", "job_running_delayed")
    ),
    Workload(job_sending, ("job_sending_one", "job_sending_two")),
    Workload(own_process, ("jobs_own_process",), SDK_CONTENDERS),
    Workload(idle_service, ("idle_service_cpu", "idle_service_redis", "idle_service_commands"), warm=False),
    Workload(outbox, ("outbox_events", "outbox_p99"), SDK_CONTENDERS),
    Workload(trace, ("trace", "trace_single_found", "trace_single")),
    *map(streams, ("map", "count", "window")),
    Workload(streams_takeover, ("streams_takeover",), once=True),
)
