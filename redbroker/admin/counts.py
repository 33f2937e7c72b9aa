"""Counts the records of a topic as consumers receive them.

The difference of two offsets is too large: transaction markers have offsets, and so do the records of aborted
transactions. Compaction and erasure leave offsets without a record.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

STEPS_MAX = 130
"""Enough for a search to double its steps across any log, and to halve them again."""


async def count_records_between(
    cluster: Cluster, topic: Topic, starts: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, int]:
    """Count the records of each partition in `starts`, from its offset there up to its offset in `ends`.

    Each count is exact, or else an `AtMost`, which says so when it is formatted.
    """
    if not starts:
        return {}
    ranges = [(partition, start, ends[partition]) for partition, start in starts.items()]
    counts = await cluster.count_records(topic, ranges)
    return dict(zip(starts, counts, strict=True))


async def pass_records(
    cluster: Cluster, topic: Topic, origins: Mapping[int, int], count: int, logs: Mapping[int, Bounds]
) -> dict[int, int]:
    """Return the offset that is `count` records after the origin in each partition, or before it if that is negative.

    With too few records, it is the end or the start of the log.
    """
    searches = {}
    for partition, origin in origins.items():
        log = logs[partition]
        searches[partition] = Search(origin, log.log_start_offset if count < 0 else log.high_watermark, abs(count))
    for _ in range(STEPS_MAX):
        targets = {partition: search.choose_target() for partition, search in searches.items() if not search.is_done}
        if not targets:
            break
        starts = {partition: min(searches[partition].offset, target) for partition, target in targets.items()}
        ends = {partition: max(searches[partition].offset, target) for partition, target in targets.items()}
        for partition, found_count in (await count_records_between(cluster, topic, starts, ends)).items():
            searches[partition].learn(targets[partition], found_count)
    return {partition: search.offset for partition, search in searches.items()}


@dataclass
class Search:
    """Moves `offset` towards `limit`, until it has passed `missing_count` more records.

    Across offsets without records, the steps double. After one that would have passed too many, they halve.
    """

    offset: int
    limit: int
    missing_count: int
    step: int = 0
    has_overshot: bool = False

    @property
    def is_done(self) -> bool:
        return self.missing_count == 0 or self.offset == self.limit

    def choose_target(self) -> int:
        """Return the offset up to which the next step counts. `missing_count` offsets are never too many."""
        step = max(self.step, self.missing_count)
        if self.limit < self.offset:
            return max(self.limit, self.offset - step)
        return min(self.limit, self.offset + step)

    def learn(self, target: int, found_count: int) -> None:
        """Move to `target`, unless that would pass too many records, or offsets beyond the last wanted one."""
        step = abs(target - self.offset)
        if found_count >= self.missing_count and step > self.missing_count:
            self.has_overshot = True
        else:
            self.offset = target
            self.missing_count = max(0, self.missing_count - found_count)
        self.step = (step + 1) // 2 if self.has_overshot else 2 * step
