"""Finds the jobs of a trace that were not in a log when its search began: delayed ones, and those with a unique key."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.reports import catalog
from redbroker.admin.trace.delayed import DelayedCopies, collect_copies
from redbroker.admin.trace.query import Matcher
from redbroker.engine.metadata.configs import queue_of

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.trace.query import Query
    from redbroker.base.types import TopicPartition


async def list_job_topics(cluster: Cluster) -> set[str]:
    """Return the topics of the queues that the user may see. Raises KafkaError."""
    report = await cluster.load_report(catalog.ALL_QUEUES_DELAYED)
    return {name for name in report["topics"] if _sees_queue(cluster, name)}


def _sees_queue(cluster: Cluster, topic: str) -> bool:
    return cluster.caller.sees_group(topic) or cluster.caller.sees_group(queue_of(topic))


async def find_delayed_jobs(
    cluster: Cluster, query: Query, ends: Mapping[TopicPartition, int], may_read: Callable[[str], bool]
) -> DelayedCopies:
    """Return the matching jobs that wait beside the log, or were appended at or after `ends`. Raises KafkaError."""
    needles = ",".join(needle.hex() for needle in Matcher(query).needles)
    report = await cluster.load_report(catalog.ALL_QUEUES_DELAYED, needles=needles)
    matcher = Matcher(query, job_topics=report["topics"])
    return await collect_copies(
        cluster, report, matcher, ends, may_read=lambda name: may_read(name) and _sees_queue(cluster, name)
    )
