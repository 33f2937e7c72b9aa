"""Chooses the series of partitions. One of a retry topic has only its end offset until it gets its first record.

Partition 0 always has all series. So a query about the topic has a result: many alerts fire if there is no data.
"""

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.engine.health.status import PartitionStatus
    from redbroker.engine.log.survey import LogSurvey
    from redbroker.engine.metadata.topic import Topic


class ExportedPartitions(NamedTuple):
    """The partitions of one scrape.

    partitions   those with all series
    states       one for each of `partitions`; None if it could not be read
    unused       those of retry topics that never had a record, except partition 0
    were_unused  those that were unused in the scrape before. Their counters are exported as 0 once, because
                 `increase()` and `rate()` do not count the first value of a series
    """

    partitions: Sequence[tuple[Topic, int]]
    states: Sequence[PartitionStatus | None]
    unused: Sequence[tuple[Topic, int]]
    were_unused: Container[tuple[Topic, int]]


class PartitionSeries:
    """Remembers from one scrape to the next which partitions are unused."""

    def __init__(self) -> None:
        self._unused: set[tuple[Topic, int]] = set()

    async def advance(
        self, survey: LogSurvey, led_partitions: Sequence[tuple[Topic, int]], count_max: int
    ) -> ExportedPartitions:
        """Choose up to `count_max` partitions for this scrape, and read their state.

        A partition of a retry topic that never had a record is "unused", and exports only its end offset. Partition 0
        is exempt, so that queries about the topic have a result. Partitions of retry topics without records are the
        first to be left out. The unused ones are remembered, so that the next scrape can begin their counters at 0.
        """
        retries = [(topic, index) for topic, index in led_partitions if topic.name in survey.retry_topics]
        unwritten = set()
        for partition, state in zip(retries, await survey.load_statuses(retries), strict=True):
            if state is not None and state.log_end_offset == 0:
                unwritten.add(partition)
        unused = [(topic, index) for topic, index in retries if index > 0 and (topic, index) in unwritten]
        were_unused = self._unused
        self._unused = set(unused)
        unwritten_last = sorted(led_partitions, key=lambda partition: partition in unwritten)
        partitions = [partition for partition in unwritten_last if partition not in self._unused][:count_max]
        states = await survey.load_statuses(partitions)
        return ExportedPartitions(partitions, states, unused[: count_max - len(partitions)], were_unused)
