"""Finds where the broadcast handlers of a process begin to read. Nothing of that is stored in Redis."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic

MARGIN_MS = 60_000
"""A start that is looked up by its time begins so much earlier, because the clocks of other machines differ."""
EPOCH_ZERO_MS = 1_767_225_600_000
"""A leader epoch is the number of seconds from then to its beginning: see `engine/lua/lib/leader_epoch.lua`."""


class Position(NamedTuple):
    """The offset of the next record, and a leader epoch in which the log has reached it."""

    offset: int
    leader_epoch: int


type Positions = dict[tuple[UUID, int], Position]
"""By topic id and partition. A partition without an entry is newer than the process, and is read from its start."""


async def load_ends(engine: ClientEngine, topic: Topic) -> Positions:
    """Return the position after the last committed record of each partition. Raises KafkaError."""
    results = await engine.log.bounds([(topic, index) for index in range(topic.partitions)])
    positions: Positions = {}
    for index, result in enumerate(results):
        bounds = value_or_raise(result)
        positions[topic.id, index] = Position(bounds.last_stable_offset, bounds.leader_epoch)
    return positions


async def move_back(engine: ClientEngine, topic: Topic, ends: Positions, time_ms: int) -> Positions:
    """Return positions before all records that were appended since a past time. Raises KafkaError.

    Each position is the earliest of three: the first record with a timestamp since then, the first one with an old
    timestamp that the log has noted since then, and the first of a leader epoch that has begun since then. Kafka has no
    request for the second. The third has all that Redis has appended since a restart or failover.
    """
    since_ms = time_ms - MARGIN_MS
    if topic.created_ms >= since_ms:
        return {}
    last_earlier_epoch = (since_ms - EPOCH_ZERO_MS) // 1000
    indexes = range(topic.partitions)
    first_records = await engine.log.find_time([(topic, index, since_ms) for index in indexes])
    epoch_ends = await engine.log.epoch_end([(topic, index, last_earlier_epoch) for index in indexes])
    positions: Positions = {}
    for index in indexes:
        end = ends[topic.id, index]
        offsets = [end.offset]
        if first_record := value_or_raise(first_records[index]):
            offset, _timestamp, _leader_epoch = first_record
            offsets.append(offset)
        epoch_end_offset = value_or_raise(epoch_ends[index]).end_offset
        if epoch_end_offset >= 0:  # otherwise no epoch has begun since, or it is Apache Kafka, which counts them
            offsets.append(epoch_end_offset)
        if isinstance(engine, Engine):
            offsets += await _list_noted_offsets(engine, topic, index, since_ms)
        positions[topic.id, index] = Position(min(offsets), end.leader_epoch)
    return positions


async def _list_noted_offsets(engine: Engine, topic: Topic, index: int, since_ms: int) -> list[int]:
    """Return offsets from which records with old timestamps were appended since a time: see `lib/write_times.lua`."""
    key = engine.log.partitions.get(topic, index).keys.state
    fields = "first", "start", "write_times", "late_times"
    tiered_start, local_start, *noted = await engine.storage.call(key, "HMGET", key, *fields)
    log_start = int(tiered_start or local_start or 0)
    offsets = []
    for entry in b" ".join(filter(None, noted)).split():
        offset, _written, time_ms = entry.split(b":")[:3]
        if int(time_ms) >= since_ms:
            offsets.append(max(log_start, int(offset)))
    return offsets
