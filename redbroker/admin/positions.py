"""Positions in a log, as options take them: `start`, `end`, `-10` (the last ten), `1500`, `@2h`, `@2026-01-31`.

`shift` is relative to a current offset, so it has an option of its own.
"""

import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from redbroker.admin.counts import pass_records
from redbroker.admin.lookups import find_topic
from redbroker.admin.moments import format_zoned_time, is_future, parse_time_ms
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.base.units import parse_time_ms as parse_age_ms

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

CENTURY_MS = range(946_684_800_000, 4_102_444_800_000)
"""The years 2000 to 2099, in milliseconds since 1970."""
Place = Literal["start", "end"] | int
"""A position in one partition, as programs name it."""


class PlaceError(KafkaError):
    """A topic does not have this partition, or a log this offset."""


@dataclass(frozen=True, slots=True)
class Position:
    """A position in each partition.

    `value` is an offset, a count from the end, milliseconds since 1970, or for `shift`, how many records to skip. A
    negative shift goes back.
    """

    kind: Literal["start", "end", "offset", "last", "time", "shift"]
    value: int = 0

    @classmethod
    def parse(cls, word: str) -> Position:
        """Parse `start`, `end`, `1500`, `-10` (the last ten) or `@TIME`. Raises `UsageError` for other words."""
        word = word.strip()
        if word in ("start", "beginning", "earliest"):
            return cls("start")
        if word in ("end", "latest"):
            return cls("end")
        if re.fullmatch(r"-\d{1,18}", word):
            return cls("last", int(word[1:]))
        if re.fullmatch(r"\d{1,18}", word):
            return cls("offset", int(word))
        if word.startswith("@"):
            return cls("time", _parse_time_or_age(word[1:]))
        raise UsageError(
            f"{word!r} is not a position: use start, end, OFFSET, -N (the last N) or @TIME (@2h, @2026-01-31T12:00)"
        )

    @property
    def future_warning(self) -> str:
        """A warning if this is a time in the future, which can be a mistake such as a wrong time zone. Else empty."""
        if self.kind != "time" or not is_future(self.value):
            return ""
        return (
            f"{format_zoned_time(self.value)} is in the future, so it means the end, unless records have a later time"
        )


def _parse_time_or_age(word: str) -> int:
    """Return milliseconds since 1970 for a time, or for an age such as `2h` (two hours ago). Raises `UsageError`."""
    age_ms = parse_age_ms(word)
    if age_ms is not None:
        now_ms = time.time_ns() // 1_000_000
        return max(0, now_ms - age_ms)
    try:
        return parse_time_ms(word)
    except ValueError:
        raise UsageError(f"@{word} is not a time: use @2h, @2026-01-31T12:00 or milliseconds since 1970") from None


async def resolve_position(
    cluster: Cluster,
    topic: Topic,
    position: Position,
    partitions: Iterable[int],
    current: Mapping[int, int] | None = None,
    *,
    until: bool = False,
    committed: bool = False,
) -> dict[int, int]:
    """Return the offset of a position in each of these partitions, between log start offset and high watermark.

    A time after the last record means the end. A shift begins at the offsets in `current`. With `committed`, "the
    last N records" are counted back from the first open transaction, where read_committed consumers stop.

    Raises `UsageError` for a partition that does not exist. It also does for an offset beyond all logs that looks like
    a timestamp, because the user has probably forgotten the `@` of a time. Set `until` if the position is where reading
    stops: then such an offset is accepted, and means the end.
    """
    partitions = list(partitions)
    for partition in partitions:
        if not 0 <= partition < topic.partitions:
            raise UsageError(topic.partition_error(partition))
    results = await cluster.load_bounds(topic, partitions)
    logs = {partition: value_or_raise(result) for partition, result in zip(partitions, results, strict=True)}

    if position.kind == "time":
        return await _resolve_time(cluster, topic, position.value, logs)
    if position.kind == "last":
        if committed:
            logs = {partition: _cut_at_open_transaction(log) for partition, log in logs.items()}
        ends = {partition: log.high_watermark for partition, log in logs.items()}
        return await pass_records(cluster, topic, ends, -position.value, logs)
    if position.kind == "start":
        return {partition: log.log_start_offset for partition, log in logs.items()}
    if position.kind == "end":
        return {partition: log.high_watermark for partition, log in logs.items()}
    if position.kind == "shift":
        current = current or {}
        origins = {partition: _clamp(current[partition], log) for partition, log in logs.items()}
        return await pass_records(cluster, topic, origins, position.value, logs)
    # What remains is the kind "offset".
    if not until:
        _reject_time_as_offset(topic, position.value, logs.values())
    return {partition: _clamp(position.value, log) for partition, log in logs.items()}


async def resolve_exact_offsets(
    cluster: Cluster, positions: Mapping[TopicPartition, Place]
) -> dict[TopicPartition, int]:
    """Return the offset of each position, which is "start", "end" or an offset, in the same order.

    Raises `PlaceError` if a partition does not exist, or if an offset is outside of its log.
    """
    offsets = dict.fromkeys(positions, 0)  # the loop replaces the values, and keeps this order
    for name in dict.fromkeys(topic_partition.topic for topic_partition in positions):
        topic = await find_topic(cluster, name)
        partitions = [partition for topic_name, partition in positions if topic_name == name]
        for partition in partitions:
            if not 0 <= partition < topic.partitions:
                raise PlaceError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, topic.partition_error(partition))
        results = await cluster.load_bounds(topic, partitions)
        for partition, result in zip(partitions, results, strict=True):
            topic_partition = TopicPartition(name, partition)
            offsets[topic_partition] = _resolve_exact(
                topic_partition, positions[topic_partition], value_or_raise(result)
            )
    return offsets


def _resolve_exact(partition: TopicPartition, position: Place, log: Bounds) -> int:
    """Return the offset of "start", "end" or an offset in one log. Raises `PlaceError` if it is not in this log."""
    start = log.log_start_offset
    end = log.high_watermark
    if position == "start":
        offset = start
    elif position == "end":
        offset = end
    else:
        offset = position
    if not isinstance(offset, int):
        message = f'{position!r} is no position in {partition}. Fix: pass an offset, "start" or "end".'
        raise PlaceError(ErrorCode.OFFSET_OUT_OF_RANGE, message)
    if not start <= offset <= end:
        raise PlaceError(ErrorCode.OFFSET_OUT_OF_RANGE, f"{partition} has offsets {start} to {end}, not {position}.")
    return offset


async def _resolve_time(
    cluster: Cluster, topic: Topic, timestamp_ms: int, logs: Mapping[int, Bounds]
) -> dict[int, int]:
    """Return the offset of each partition's first record at or after a time, or its end if it has no such record."""
    results = await cluster.find_time(topic, list(logs), timestamp_ms)
    offsets = {}
    for (partition, log), result in zip(logs.items(), results, strict=True):
        offset_and_time = value_or_raise(result)
        offsets[partition] = log.high_watermark if offset_and_time is None else offset_and_time[0]
    return offsets


def _cut_at_open_transaction(log: Bounds) -> Bounds:
    """Return the bounds with the high watermark lowered to the start of the first open transaction, if there is one."""
    return log._replace(high_watermark=max(log.log_start_offset, log.last_stable_offset))


def _reject_time_as_offset(topic: Topic, offset: int, logs: Iterable[Bounds]) -> None:
    """Raise `UsageError` if an offset is probably a time whose `@` the user has forgotten.

    That is assumed if all logs end before the offset, and its digits are also a time or a date of this century.
    """
    if any(offset <= log.high_watermark for log in logs):
        return
    try:
        timestamp_ms = parse_time_ms(str(offset))
    except ValueError:
        return
    if timestamp_ms in CENTURY_MS:
        raise UsageError(
            f"{topic.name} ends before offset {offset};"
            f" fix: for the time {format_zoned_time(timestamp_ms)}, use @{offset}"
        )


def _clamp(offset: int, log: Bounds) -> int:
    """Return the offset, or the start or the end of the log if the offset is outside of it."""
    return min(max(offset, log.log_start_offset), log.high_watermark)
