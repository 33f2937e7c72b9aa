"""The workloads with 1 ms between the processes: transactions, handlers, streams and jobs."""

from bench.contenders import Contender, Running
from bench.distance import FarKafka, round_trip_s
from bench.libraries import Quix, application_of
from bench.measures import FAR_CELERY, FAR_KAFKA, FAR_REDIS, FAR_WORKER
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from bench.workloads.remote import url_of

JOBS = 15_000
JOBS_OF_CELERY = 300


def url_for(contender: Contender, running: Running) -> str:
    """The URL of the app."""
    return url_of(running) if contender.name in (FAR_WORKER, FAR_KAFKA) else running.storage_url


def distance_round_trip(contender: Contender, sizes: Sizes) -> Samples:
    """Measure the distance itself."""
    with contender.storage() as running:
        return {"distance_round_trip": Sample(round_trip_s(running) * 1e3)}


def distance_transactions(contender: Contender, sizes: Sizes) -> Samples:
    """Commit records together with the offset of a group."""
    with contender.run() as running:
        load = {"partitions": 1, "seconds": sizes.window_seconds / 2, "offsets": True}
        found, cpu = run_client("transactions", running, bootstrap=running.bootstrap, **load)
    return {
        "distance_transactions": Sample(found["transactions_per_s"], cpu),
        "distance_transactions_p50": Sample(found["p50_ms"]),
    }


def warm_up(contender: Contender, sizes: Sizes) -> None:
    """Let Apache Kafka serve transactions, and a waiting consumer. Once is enough for all these workloads."""
    if isinstance(contender, FarKafka) and not contender.started:
        with contender.near() as running:
            load = {"partitions": 4, "seconds": sizes.warm_up_seconds / 2, "offsets": True}
            run_client("transactions", running, bootstrap=running.bootstrap, **load)
            paced = {"records": 20 * sizes.paced_records, "rate": 2_000}
            run_client("end_to_end", running, bootstrap=running.bootstrap, **paced)


def orders(job: str, *contenders: str) -> Workload:
    """Process a backlog of orders, and then orders at a steady rate.

    Apache Kafka has the same handlers, but the stream of Quix Streams. That commits every 5 s, so it has only a rate.
    """
    name = f"distance_{job}"
    stream = job == "count"

    def run(contender: Contender, sizes: Sizes) -> Samples:
        quix = stream and contender.name == FAR_KAFKA
        command = application_of(Quix() if quix else contender, "stream_app")
        load = {"records": sizes.orders // (2 if stream else 10), "paced": 0 if quix else sizes.paced_records // 6}
        with contender.run() as running:
            to = {"bootstrap": running.bootstrap, "storage": url_for(contender, running)}
            found, cpu = run_client("streams", running, **to, command=command, job=job, **load)
        return {name: Sample(found["records_per_s"], cpu)} | ({} if quix else {f"{name}_p50": Sample(found["p50_ms"])})

    run.__name__ = name
    return Workload(run, (name, f"{name}_p50"), contenders, warm=warm_up)


def distance_jobs(contender: Contender, sizes: Sizes) -> Samples:
    """Jobs that do nothing: a backlog, then at a steady rate, then one after another with their results."""
    count, concurrency = (JOBS_OF_CELERY, 2) if contender.name == FAR_CELERY else (JOBS, 32)
    with contender.run() if contender.name == FAR_WORKER else contender.storage() as running:
        found, cpu = run_client(
            "jobs",
            running,
            storage=url_for(contender, running),
            command=application_of(contender, "jobs_redbroker"),
            count=count,
            concurrency=concurrency,
            seconds=sizes.window_seconds / 2,
            rate=50,
            results=30,
        )
    return {
        "distance_jobs": Sample(found["jobs_per_s"], cpu),
        "distance_jobs_p50": Sample(found["p50_ms"]),
        "distance_result_p50": Sample(found["result_ms"]),
    }


OWN = (FAR_REDIS, FAR_WORKER)
ALL = (
    Workload(distance_round_trip, ("distance_round_trip",), (FAR_REDIS,)),
    orders("handler", *OWN, FAR_KAFKA),
    orders("exactly_once", *OWN, FAR_KAFKA),
    Workload(
        distance_transactions, ("distance_transactions", "distance_transactions_p50"), (FAR_WORKER, FAR_KAFKA), warm_up
    ),
    orders("count", FAR_REDIS, FAR_KAFKA),
    Workload(distance_jobs, ("distance_jobs", "distance_jobs_p50", "distance_result_p50"), (*OWN, FAR_CELERY)),
)
