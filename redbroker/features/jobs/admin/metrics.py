"""The metrics of running and limited jobs that a worker exports."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.lag import GroupLag
from redbroker.engine.log.log import gather_results
from redbroker.features.jobs.admin.limit_reports import load_limits
from redbroker.features.jobs.storage.activity import load_running_jobs
from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.engine import Engine


READS_AT_ONCE = 100


async def write_queues(text: Text, engine: Engine, groups: Mapping[str, GroupLag]) -> None:
    """Read and append the running jobs and the limits of these groups."""
    job_ages = await _measure_oldest_jobs(engine, groups)
    text.gauge(
        "redbroker_queue_running_seconds", "How long the oldest job runs that a process of the SDK has.", job_ages
    )
    text.gauge(
        "redbroker_queue_limited_jobs",
        "Jobs that wait because a limit is reached. The function is empty for the limit of the whole queue.",
        await _count_limited_jobs(engine, groups),
    )


async def _measure_oldest_jobs(engine: Engine, groups: Mapping[str, GroupLag]) -> list[tuple[str, float]]:
    """Return a sample for each share group: its labels, and for how many seconds its oldest job has been running.

    The members of the group report their running jobs in Redis. A group whose reports cannot be read is left out.
    """
    members_by_group: dict[str, set[str]] = {}
    for name, group in groups.items():
        for lag in group.partitions.values():
            if not isinstance(lag, KafkaError) and lag.backlog:
                members_by_group.setdefault(name, set()).update(lag.backlog.members)
    samples = []
    for names in split_into_chunks(list(members_by_group), READS_AT_ONCE):
        results = await gather_results(load_running_jobs(engine, name, members_by_group[name]) for name in names)
        for name, reports in zip(names, results, strict=True):
            if isinstance(reports, KafkaError):
                continue
            running_s: list[float] = []
            for report in reports.values():
                running_s += report.jobs.values()
            samples.append((format_labels(group=name), max(running_s, default=0.0)))
    return samples


async def _count_limited_jobs(engine: Engine, groups: Mapping[str, GroupLag]) -> list[tuple[str, int]]:
    """Return a sample for each limit of these groups: its labels, and how many jobs it holds back.

    A group whose limits cannot be read is left out.
    """
    share_groups = []
    for name, group in groups.items():
        if any(not isinstance(lag, KafkaError) and lag.backlog for lag in group.partitions.values()):
            share_groups.append(name)
    samples = []
    for names in split_into_chunks(share_groups, READS_AT_ONCE):
        results = await gather_results(load_limits(engine, name) for name in names)
        for name, limits in zip(names, results, strict=True):
            if isinstance(limits, KafkaError):
                continue
            for limit in limits:
                labels = format_labels(group=name, function=limit["function"] or "")
                samples.append((labels, limit["waiting"] if limit["waits_for"] else 0))
    return samples
