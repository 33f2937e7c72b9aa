"""The workloads of the job queue. They use Redis without a worker."""

from __future__ import annotations

from bench.contenders import Contender
from bench.libraries import application_of
from bench.runs import Sample, Samples, Sizes, Workload, run_client

JOBS, JOBS_OF_CELERY = 100_000, 5_000
RATE = 200


def job_queue(contender: Contender, sizes: Sizes) -> Samples:
    """Jobs that do nothing, as fast as possible and then at a steady rate."""
    command, about = application_of(contender, "jobs_redbroker")
    count = JOBS_OF_CELERY if contender.name == "celery" else JOBS
    with contender.storage() as storage:
        found, cpu = run_client(
            "jobs", storage, storage=storage.storage_url, command=command, count=count,
            seconds=2 * sizes.window_seconds, rate=RATE, **{"concurrency": 32, **about},
        )  # fmt: skip
    return {
        "jobs": Sample(found["jobs_per_s"], cpu),
        "jobs_p50": Sample(found["p50_ms"]),
        "jobs_p99": Sample(found["p99_ms"]),
    }


def job_functions(contender: Contender, sizes: Sizes) -> Samples:
    """The same jobs for a function and for a worker."""
    with contender.storage() as storage:
        found, _ = run_client("job_turns", storage, storage=storage.storage_url)
    return {"job_functions": Sample(found["handling"]), "job_functions_send": Sample(found["sending"])}


def own_process(contender: Contender, sizes: Sizes) -> Samples:
    """The same jobs in two child processes, as in the pool of Celery."""
    command, about = application_of(contender, "jobs_redbroker")
    with contender.storage() as storage:
        found, _ = run_client(
            "jobs", storage, storage=storage.storage_url, command=command, count=2 * JOBS_OF_CELERY, seconds=0.1,
            rate=RATE, concurrency=2, own_process=True, **about,
        )  # fmt: skip
    return {"jobs_own_process": Sample(found["jobs_per_s"])}


def delayed_jobs(contender: Contender, sizes: Sizes) -> Samples:
    """Many delayed jobs, and some that are due soon."""
    with contender.storage() as storage:
        found, _ = run_client("delayed", storage, storage=storage.storage_url)
    return {name: Sample(found[name]) for name in ("delayed_bytes", "delayed_p99")}


def share_locks(contender: Contender, sizes: Sizes) -> Samples:
    """The scripts of share groups, with many locks."""
    with contender.storage() as storage:
        found, _ = run_client("locks", storage, storage=storage.storage_url)
    return {name: Sample(found[name]) for name in ("acquire_ms", "acknowledge_ms")}


QUEUES = (
    Workload(job_queue, ("jobs", "jobs_p50", "jobs_p99"), ("valkey", "celery")),
    Workload(job_functions, ("job_functions", "job_functions_send"), ("valkey",)),
    Workload(own_process, ("jobs_own_process",), ("valkey",)),
    Workload(delayed_jobs, ("delayed_bytes", "delayed_p99"), ("valkey",), once=True),
    Workload(share_locks, ("acquire_ms", "acknowledge_ms"), ("valkey",)),
)
