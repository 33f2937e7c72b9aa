"""Counts the records of a topic as consumers receive them.

Offsets alone say too much: transaction markers have some, and so have the records of aborted transactions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


async def records_between(
    cluster: Cluster, topic: Topic, starts: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, int]:
    """The number of records in each partition from its start to its end. If it cannot be read, that of offsets."""
    ranges = [(number, start, ends[number]) for number, start in starts.items()]
    return dict(zip(starts, await cluster.count(topic, ranges), strict=True))
