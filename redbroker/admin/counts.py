"""Counts the records of a topic as consumers receive them.

Offsets alone say too much: transaction markers have some, and so have the records of aborted transactions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.admin.cluster import is_port

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


async def records_between(
    cluster: Cluster, topic: Topic, starts: Mapping[int, int], ends: Mapping[int, int], calls_max: int | None = None
) -> dict[int, int]:
    """The number of records in each partition from its start to its end. If it cannot be read, that of offsets."""
    from redbroker.admin.reports.topics import COUNT_CALLS_MAX, records_in_ranges

    ranges = [(number, start, ends[number]) for number, start in starts.items()]
    if is_port(cluster):
        counts = await cluster.connection.report("topic.counts", topic.name, ranges)
    else:
        counts = await records_in_ranges(cluster, topic, ranges, calls_max or COUNT_CALLS_MAX)
    return dict(zip(starts, counts, strict=True))
