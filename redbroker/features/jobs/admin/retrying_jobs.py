"""Ends the backoff of many jobs that wait for their next attempt, over Redis or through the port."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import split_into_chunks
from redbroker.base.units import format_count
from redbroker.features.jobs.admin.queues import RETRIES_AT_ONCE, change_queue, load_jobs, require_change_permissions

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

PAGE_JOBS = 1_000


class RetryingJobs(NamedTuple):
    """The records of the chosen jobs, and how many jobs were left out because their error is not stored."""

    records: list[str]
    unknown_count: int


async def find_retrying_jobs(cluster: Cluster, queue: str, cause: str = "") -> RetryingJobs:
    """Return the jobs that wait for their next attempt now; with a `cause`, those whose last error contains it."""
    await require_change_permissions(cluster, queue, "retry")
    records = []
    unknown_count = 0
    cursor: str | None = ""
    while cursor is not None:
        page = await load_jobs(cluster, queue, "retrying", cursor, PAGE_JOBS)
        for job in page["jobs"]:
            if cause in (job["error"] or ""):
                records.append(job["name"])
            elif job["error"] is None:
                unknown_count += 1
        cursor = page["next"]
    return RetryingJobs(records, unknown_count)


async def run_retrying_jobs(cluster: Cluster, queue: str, jobs: RetryingJobs) -> int:
    """Make jobs due now, and return how many of them still waited."""
    due_count = 0
    for records in split_into_chunks(jobs.records, RETRIES_AT_ONCE):
        due_count += int(await change_queue(cluster, queue, "retry", " ".join(records)))
    return due_count


def describe_unknown_errors(unknown_count: int) -> str:
    return f"left out: {format_count(unknown_count, 'retrying job')} whose error is not stored"
