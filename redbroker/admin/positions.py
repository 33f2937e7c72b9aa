"""Positions in a log, as options take them: `start`, `end`, `-10` (the last ten), `1500`, `@2h`, `@2026-01-31`.

`shift` is relative to a current offset, so it has an option of its own.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from redbroker.admin.counts import records_between
from redbroker.admin.lookups import find_topic
from redbroker.admin.moments import is_future, moment_ms, moment_text
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.base.types import TopicPartition
from redbroker.base.units import time_ms

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

STEPS_MAX = 20
"""How often `last` goes back for records that transaction markers have replaced. Each step usually halves them."""
CENTURY_MS = range(946_684_800_000, 4_102_444_800_000)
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
        """The position that a word names; raises `UsageError` if it names none."""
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
            return cls("time", _moment_ms(word[1:]))
        raise UsageError(
            f"{word!r} is not a position: use start, end, OFFSET, -N (the last N) or @TIME (@2h, @2026-01-31T12:00)"
        )

    @property
    def note(self) -> str:
        """What a time in the future means: it can be a mistake, such as a wrong time zone. Empty for all others."""
        if self.kind != "time" or not is_future(self.value):
            return ""
        return f"{moment_text(self.value)} is in the future, so it means the end, unless records have a later time"


def _moment_ms(word: str) -> int:
    """`2h` ago, or a time that `moment_ms` reads."""
    ago_ms = time_ms(word)
    if ago_ms is not None:
        return max(0, time.time_ns() // 1_000_000 - ago_ms)
    try:
        return moment_ms(word)
    except ValueError:
        raise UsageError(f"@{word} is not a time: use @2h, @2026-01-31T12:00 or milliseconds since 1970") from None


async def resolve(
    cluster: Cluster,
    topic: Topic,
    position: Position,
    partitions: Iterable[int],
    current: Mapping[int, int] | None = None,
    *,
    until: bool = False,
    committed: bool = False,
) -> dict[int, int]:
    """The offset of the position in each of these partitions, between log start offset and high watermark.

    `current` has the offsets that a shift begins at. A time after the last record is the end. Raises `UsageError` if an
    offset is a time: every log ends before it. `until`: that is as good as the end. `committed`: the last records
    are those before the first open transaction, where readers stop.
    """
    wanted = list(partitions)
    for partition in wanted:
        if not 0 <= partition < topic.partitions:
            raise UsageError(topic.partition_error(partition))
    bounds = [raised(bound) for bound in await cluster.bounds(topic, wanted)]
    if position.kind == "last" and committed:
        bounds = [log._replace(high_watermark=max(log.log_start_offset, log.last_stable_offset)) for log in bounds]
    if position.kind == "time":
        hits = map(raised, await cluster.find_time(topic, wanted, position.value))
        offsets = [bound.high_watermark if hit is None else hit[0] for hit, bound in zip(hits, bounds, strict=True)]
        return dict(zip(wanted, offsets, strict=True))
    if position.kind == "shift":
        before = current or {}
        moved = [Position("offset", before[number] + position.value) for number in wanted]
        return {each: _within(to, bound) for each, to, bound in zip(wanted, moved, bounds, strict=True)}
    if position.kind == "offset" and not until:
        _require_no_time(topic, position.value, bounds)
    at = {each: _within(position, bound) for each, bound in zip(wanted, bounds, strict=True)}
    return await _last(cluster, topic, position.value, at, bounds) if position.kind == "last" else at


async def exact_offsets(cluster: Cluster, places: Mapping[TopicPartition, Place]) -> dict[TopicPartition, int]:
    """The offset of each place. One outside of its log raises `PlaceError`."""
    found = dict.fromkeys(places, 0)
    for name in dict.fromkeys(at.topic for at in places):
        topic = await find_topic(cluster, name)
        wanted = [at for at in places if at.topic == name]
        for at in wanted:
            if not 0 <= at.partition < topic.partitions:
                raise PlaceError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, topic.partition_error(at.partition))
        for at, bound in zip(wanted, await cluster.bounds(topic, [at.partition for at in wanted]), strict=True):
            start = raised(bound).log_start_offset
            end = raised(bound).high_watermark
            place = places[at]
            found[at] = offset = start if place == "start" else end if place == "end" else place
            if not isinstance(offset, int):
                wrong = f'{place!r} is no place in {at}. Fix: pass an offset, "start" or "end".'
                raise PlaceError(ErrorCode.OFFSET_OUT_OF_RANGE, wrong)
            if not start <= offset <= end:
                raise PlaceError(ErrorCode.OFFSET_OUT_OF_RANGE, f"{at} has offsets {start} to {end}, not {place}.")
    return found


async def _last(
    cluster: Cluster, topic: Topic, count: int, at: dict[int, int], bounds: Iterable[Bounds]
) -> dict[int, int]:
    """Where the last `count` records begin. `at` is where they would begin without transactions."""
    logs = dict(zip(at, bounds, strict=True))
    ends = {number: log.high_watermark for number, log in logs.items()}
    left = dict(at)
    for _ in range(STEPS_MAX):
        left = {number: at[number] for number in left if at[number] > logs[number].log_start_offset}
        found = await records_between(cluster, topic, left, ends)
        left = {number: count - found[number] for number in left if found[number] < count}
        if not left:
            break
        at |= {number: max(logs[number].log_start_offset, at[number] - missing) for number, missing in left.items()}
    return at


def _require_no_time(topic: Topic, offset: int, bounds: Iterable[Bounds]) -> None:
    """Raise `UsageError` if all logs end before this offset, and the number is a time or a date of this century."""
    if all(offset > bound.high_watermark for bound in bounds):
        with suppress(ValueError):
            if (time_ms := moment_ms(str(offset))) in CENTURY_MS:
                raise UsageError(
                    f"{topic.name} ends before offset {offset}; fix: for the time {moment_text(time_ms)}, use @{offset}"
                )


def _within(position: Position, bound: Bounds) -> int:
    """The offset in one log; an offset outside it becomes its start or end."""
    if position.kind == "start":
        return bound.log_start_offset
    if position.kind == "end":
        return bound.high_watermark
    offset = bound.high_watermark - position.value if position.kind == "last" else position.value
    return min(max(offset, bound.log_start_offset), bound.high_watermark)
