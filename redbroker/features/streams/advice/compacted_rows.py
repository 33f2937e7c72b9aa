"""Notices that a stream looks up a table as of a time whose rows compaction may have deleted.

    table    offset 0 (deleted)            offset 1 at 12:10
    stream                        12:05

A deleted row leaves a gap in the offsets. A later record has replaced it, in the part that compaction has cleaned. So
records of the stream that are older than that part may miss it.
"""

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.advice import Advice
from redbroker.features.streams.plan.lookups import find_lookup_sources

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Subtopology

COMPACTED_ROWS = Advice(
    __name__,
    "{lookup} joins records that are older than the last compaction of {topic}, so they may miss the row of"
    " their time.",
    fix="for later replays, raise min.compaction.lag.ms of that topic",
)


class CompactionCheck:
    """Watches what a task reads for one lookup and one topic of its table.

    `cleaned_offset` is the first offset of that topic that no compaction had passed when the task began.
    """

    def __init__(self, lookup: str, stream_topics: set[str], table_topic: str, cleaned_offset: int) -> None:
        self._lookup = lookup
        self._stream_topics = stream_topics
        self._table_topic = table_topic
        self._cleaned_offset = cleaned_offset
        self._has_gap = False
        self._replaced_ms = -1  # the latest time at which a deleted row may have been replaced
        self._stream_ms = math.inf  # the earliest time of the stream
        self._has_warned = False

    def check(
        self, records: Sequence[ConsumerRecord], get_time_ms: Callable[[ConsumerRecord], int], expected_offset: int
    ) -> None:
        """Note some records that were read, and warn once. Without a gap, the first one has `expected_offset`."""
        if self._has_warned:
            return
        topic = records[0].topic
        if topic == self._table_topic and records[0].offset < self._cleaned_offset:
            cleaned = [record for record in records if record.offset < self._cleaned_offset]
            self._has_gap |= cleaned[-1].offset >= expected_offset + len(cleaned)
            if self._has_gap:
                self._replaced_ms = max(self._replaced_ms, *map(get_time_ms, cleaned))
        if topic in self._stream_topics and (time_ms := get_time_ms(records[0])) >= 0:
            self._stream_ms = min(self._stream_ms, time_ms)
        if self._stream_ms < self._replaced_ms:
            self._has_warned = True
            COMPACTED_ROWS.about(lookup=self._lookup, topic=self._table_topic).remind()


async def load_compaction_checks(engine: Engine, subtopology: Subtopology, partition: int) -> list[CompactionCheck]:
    """Return a check for each lookup of a task, and each topic of its table that was compacted. Raises KafkaError."""
    checks = []
    lookups = [node for node in subtopology.nodes if node.operation == "table_lookup"]
    for lookup in lookups:
        stream_sources, table_sources = find_lookup_sources(lookup, subtopology.sources)
        stream_topics = {source.topic for source in stream_sources}
        for source in table_sources:
            topic = engine.topics.get(source.topic)
            if topic is None or not topic.compacted or partition >= topic.partitions:
                continue
            state_key = engine.log.partitions.get(topic, partition).keys.state
            cleaned_offset = await engine.storage.call(state_key, "HGET", state_key, "cleaned")
            if cleaned_offset:
                checks.append(CompactionCheck(lookup.name, stream_topics, source.topic, int(cleaned_offset)))
    return checks
