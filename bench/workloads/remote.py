"""The workloads of the SDK through a worker: beside aiokafka with the same broker, and beside itself on Redis."""

from typing import Any

from bench.contenders import SDK_CONTENDERS, Contender, Running
from bench.libraries import application_of
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from bench.workloads.sdk import JOBS, direct, sizes_of

Found = tuple[dict[str, Any], dict[str, float]]


def url_of(running: Running) -> str:
    """The URL with which the SDK uses the worker."""
    return f"kafka://{running.bootstrap}"


def remote(client: str, contender: Contender, **arguments: Any) -> Found:
    """Run one client with the worker of a contender."""
    with contender.run() as running:
        return run_client(client, running, storage=url_of(running), **arguments)


def compared(name: str, own: Found, other: Found, rate: str = "records_per_s") -> Samples:
    """The rate through the worker, and its ratio to the other one."""
    return {name: Sample(own[0][rate], own[1]), f"{name}_ratio": Sample(own[0][rate] / other[0][rate])}


def remote_produce(contender: Contender, sizes: Sizes) -> Samples:
    """Produce with the SDK, and with aiokafka."""
    samples: Samples = {}
    for suffix, load in sizes_of(sizes).items():
        with contender.run() as running:
            other = run_client("aiokafka_produce", running, bootstrap=running.bootstrap, **load)
        samples |= compared(f"remote_produce_{suffix}", remote("sdk_produce", contender, **load), other)
    return samples


def remote_consume(contender: Contender, sizes: Sizes) -> Samples:
    """Read all records with `getmany` of the SDK, and of aiokafka."""
    samples: Samples = {}
    for suffix, load in sizes_of(sizes).items():
        with contender.run() as running:
            sent, _ = run_client("produce", running, bootstrap=running.bootstrap, topic="sdk-consume", **load)
            own, other = (
                run_client(client, running, at=at, topic="sdk-consume", records=sent["served"])
                for client, at in (("sdk_consume", url_of(running)), ("aiokafka_consume", running.bootstrap))
            )
        samples |= compared(f"remote_getmany_{suffix}", own, other)
    return samples


def remote_handler(contender: Contender, sizes: Sizes) -> Samples:
    """A handler of single records, through the worker and on Redis."""
    own, other = (
        way("handlers", contender, topic="orders", count=sizes.orders, batch=None) for way in (remote, direct)
    )
    return compared("remote_handler", own, other)


def remote_jobs(contender: Contender, sizes: Sizes) -> Samples:
    """Jobs that do nothing, through the worker and on Redis."""
    load = {"command": application_of(contender, "jobs_redbroker"), "count": JOBS, "concurrency": 32, "seconds": 0.1}
    return compared("remote_jobs", remote("jobs", contender, **load), direct("jobs", contender, **load), "jobs_per_s")


def remote_job_sending(contender: Contender, sizes: Sizes) -> Samples:
    """Sends of jobs with options, and of plain jobs, all through the worker."""
    shares, _ = remote("job_sending", contender)
    return {"remote_job_sending": Sample(shares["one_option"])}


def with_ratios(*names: str) -> list[str]:
    """The measures that `compared` returns."""
    return [each for name in names for each in (name, f"{name}_ratio")]


ALL = (
    Workload(remote_produce, with_ratios("remote_produce_100", "remote_produce_1k"), SDK_CONTENDERS),
    Workload(remote_consume, with_ratios("remote_getmany_100", "remote_getmany_1k"), SDK_CONTENDERS),
    Workload(remote_handler, with_ratios("remote_handler"), SDK_CONTENDERS),
    Workload(remote_jobs, with_ratios("remote_jobs"), SDK_CONTENDERS),
    Workload(remote_job_sending, ("remote_job_sending",)),
)
