"""Counts the records of a topic as consumers receive them.

The difference of two offsets is too large: transaction markers have offsets, and so do the records of aborted
transactions.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


async def count_records_between(
    cluster: Cluster, topic: Topic, starts: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, int]:
    """Count the records of each partition in `starts`, from its offset there up to its offset in `ends`.

    For a partition that cannot be read, the result is the number of offsets.
    """
    ranges = [(partition, start, ends[partition]) for partition, start in starts.items()]
    counts = await cluster.count_records(topic, ranges)
    return dict(zip(starts, counts, strict=True))
