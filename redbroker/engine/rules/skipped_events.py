"""Which events a group has skipped because it had no handler for their type, and which of them it has got since.

Both are stored in the metadata of the group's commits. So they change together with the offsets, and only the owner of
a partition changes them. There is no I/O here.

    orders:0                  ranges: all records of one type between two offsets were skipped
    orders.billing.retry-0:0  cursors: up to which offset the group has got the events of a range

`redbroker group resend-skipped` appends copies of the events to the second topic. Each has a `Ticket`, which says where
the cursor must stand. A member takes a copy only if it is the next one of its range, and if there is a handler for it.
Otherwise the cursor stays. So copies can be sent any number of times: no event is handled twice, left out or overtaken.

A ledger also counts the records that were dropped for other reasons, for the list of problems: `Drops`. And
it says which records `auto_offset_reset` must not skip: `ResetLimit`.
"""

import json
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple, Protocol

from redbroker.base.command_lines import format_command
from redbroker.base.types import TopicPartition

PREFIX = "skipped="
"""Begins the last part of the metadata. JSON follows."""
TICKET_HEADER = "redbroker-skipped"
NO_VALUE = "(no value)"
"""The name of the type of a tombstone."""
BY_SCHEMA = "(schema)"
"""For `SkippedRange.found_by`: the type is the name of an Avro record or of a Protobuf message."""
BY_OFFSET = ""
"""For `SkippedRange.found_by`: only the service knows the type of a record, so the range has no other records."""
KEY_SEPARATOR = "|"
NAME_CHARACTERS_MAX = 64
CHARACTERS_MAX = 3_600
"""For the ranges of one partition. By default, metadata may have 4,096 characters, and it also counts deliveries."""
FEW_CHARACTERS_MAX = 1_700
"""For the cursors of one partition, and for ranges in a cluster that allows only the minimum of 2,048 characters."""
GROWTH_CHARACTERS = 16
"""Are reserved in each range for further digits of its numbers."""
DECLARED_SHARE = 0.8
"""Declared types may use this part of the room. The rest is kept for unexpected ones."""
DROPS_KEPT_MS = 7 * 86_400_000
NUMBER_MAX = 10**14
"""For `Drops`, which any client of the group can have stored. Later times cannot be formatted as a date."""

DropReason = Literal["late", "failed"]
"""A record was too late for a stream, or it could not be decoded or processed and is no dead letter."""


def shorten_type_name(name: str) -> str:
    """Return the name under which a type is stored: a long one ends with a checksum. Senders choose these names."""
    if len(name) <= NAME_CHARACTERS_MAX and name.isprintable():
        return name
    checksum = zlib.crc32(name.encode(errors="surrogatepass"))
    beginning = "".join(filter(str.isprintable, name[: NAME_CHARACTERS_MAX - 9]))
    return f"{beginning}~{checksum:08x}"


def format_resend_command(group: str, declared_types: Iterable[str] = ()) -> str:
    """Return the command that gives a group its unexpected events, or those of these types, for pasting in a shell."""
    options = [f"--type={name}" for name in declared_types]
    return format_command("group resend-skipped", group, options=options)


class Cursor(NamedTuple):
    """The group has got the events of a range before `offset`. These are `resent_count` events."""

    offset: int
    resent_count: int


class Ticket(NamedTuple):
    """The header of a copy. It can be taken while the cursor of its range is between `start` and its own `offset`."""

    range_id: str
    start: int
    offset: int
    end: int
    """Where the cursor stands afterwards."""

    def encode(self) -> bytes:
        return "/".join(map(str, self)).encode()

    def advance(self, cursor: Cursor) -> Cursor | None:
        """Return the cursor after this copy, or None if it is a duplicate, or if an earlier event is missing."""
        if self.start <= cursor.offset <= self.offset < self.end:
            return Cursor(self.end, cursor.resent_count + 1)
        return None


def read_ticket(headers: Iterable[tuple[str, bytes | None]]) -> Ticket | None:
    """Return the header that says which skipped event a record is a resent copy of; None without a valid one."""
    value = bytes(dict(headers).get(TICKET_HEADER) or b"")
    range_id, *numbers = value.split(b"/")
    if len(numbers) != 3 or not all(number.isdigit() and len(number) < 19 for number in numbers):
        return None
    return Ticket(range_id.decode(errors="replace"), *map(int, numbers))


@dataclass(slots=True)
class SkippedRange:
    """All records of one type from the offset `start` to `end` (exclusive) were skipped."""

    id: str
    type: str
    found_by: str
    """How a tool finds the type of a record: the names of a field of JSON, `BY_SCHEMA` or `BY_OFFSET`."""
    start: int
    end: int
    skipped_count: int
    resent_count: int = 0
    """So many of `skipped_count` lie before `start`, because the group has got them since."""
    is_declared: bool = False
    is_closed: bool = False
    """Whether it must not grow: a member with a handler has had the partition since, or a seek has passed records."""

    @property
    def cursor(self) -> Cursor:
        return Cursor(self.start, self.resent_count)

    @property
    def count(self) -> int:
        """The number of events that the group has not got. After a seek into the range, there can be fewer."""
        return min(self.skipped_count - self.resent_count, self.end - self.start)

    def extend(self, offset: int) -> bool:
        """Count a further event of this type, and return True. Return False if the event needs a new range.

        A closed range must not grow. A range whose type only the service can recognise (`BY_OFFSET`) must have no other
        records in it, so it grows only by the very next offset.
        """
        if offset < self.end:  # it was counted before a seek
            return True
        if self.is_closed or (self.found_by == BY_OFFSET and offset > self.end):
            return False
        self.end = offset + 1
        self.skipped_count += 1
        return True

    def to_row(self) -> list[str | int]:
        flags = int(self.is_declared) + 2 * int(self.is_closed)
        return [self.id, self.type, self.found_by, self.start, self.end, self.skipped_count, self.resent_count, flags]


class Overflow(NamedTuple):
    """Counts the skipped events for whose type there was no room. They lie from `start` to `end` (exclusive)."""

    start: int
    end: int
    skipped_count: int
    is_declared: bool
    """Whether all their types were declared."""


class Drops(NamedTuple):
    """Counts the records that were dropped for one reason, until `DROPS_KEPT_MS` pass without another."""

    record_count: int
    first_ms: int
    last_ms: int

    def is_recent(self, now_ms: int) -> bool:
        return now_ms - self.last_ms < DROPS_KEPT_MS


class ResetLimit(NamedTuple):
    """What a group reads although its `auto_offset_reset` skips records.

    partition_count  the topic had so many partitions when the group was reading it already: all further ones are added
    held_end         where the log ended when a waiting record last held this commit; 0 once the commit has passed that
    """

    partition_count: int
    held_end: int = 0


@dataclass(slots=True)
class Ledger:
    """What the commit of one partition says about skipped events."""

    ranges: list[SkippedRange] = field(default_factory=list)
    overflow: Overflow | None = None
    cursors: dict[str, Cursor] = field(default_factory=dict)
    """By the id of a range. Only the partitions with the copies have cursors."""
    drops: dict[str, Drops] = field(default_factory=dict)
    """By `DropReason`."""
    reset_limit: ResetLimit | None = None
    _measured_characters: int = field(default=0, compare=False)

    @property
    def has_skips(self) -> bool:
        """Whether it says something about records before the committed offset, and so fits no earlier one."""
        return bool(self.ranges or self.overflow or self.cursors or self.drops)

    @property
    def is_empty(self) -> bool:
        return not self.has_skips and self.reset_limit is None

    def encode(self) -> str:
        """Return the end of a commit's metadata: a JSON list, or an empty string if there is nothing to store.

        Its items are known by position. The last two are optional, so `drops` is also written empty if a limit follows.
        """
        if self.is_empty:
            return ""
        events = [[skipped.to_row() for skipped in self.ranges], self.overflow, self.cursors]
        limits = [] if self.reset_limit is None else [self.reset_limit]
        further = [self.drops, *limits] if self.drops or limits else []
        return PREFIX + _to_json([*events, *further]) + "\0"  # without a terminator, confluent-kafka reads past the end

    def count_drops(self, reason: DropReason, count: int, now_ms: int) -> None:
        """Count records that are dropped now."""
        self.forget_old_drops(now_ms)
        earlier = self.drops.get(reason, Drops(record_count=0, first_ms=now_ms, last_ms=now_ms))
        self.drops[reason] = Drops(earlier.record_count + count, earlier.first_ms, now_ms)

    def forget_old_drops(self, now_ms: int) -> None:
        self.drops = {reason: drops for reason, drops in self.drops.items() if drops.is_recent(now_ms)}

    @property
    def reserved_characters(self) -> int:
        """The length to which `encode` can grow without a further range."""
        return len(self.encode()) + GROWTH_CHARACTERS * len(self.ranges)

    def take_over(self, offset: int, has_handler: Callable[[str], bool], is_declared: Callable[[str], bool]) -> None:
        """Adapt the stored ranges of skipped events to a member that gets the partition, and reads on at `offset`.

        After a seek, that can be before the end of a range. Ranges that begin there or later are removed, because their
        events are read again. So is such an `overflow`, which counts the events without a range. If the member has a
        handler for the type of a range, the range ends at `offset` at the latest, and never grows again. Otherwise, the
        range is marked if the topic declares its type by now.
        """
        self.ranges = [skipped for skipped in self.ranges if skipped.start < offset]
        for skipped in self.ranges:
            if has_handler(skipped.type):
                skipped.end = min(skipped.end, offset)
                skipped.is_closed = True
            elif is_declared(skipped.type):
                skipped.is_declared = True
        if self.overflow and self.overflow.start >= offset:
            self.overflow = None

    def extend(self, type_name: str, found_by: str, offset: int) -> bool:
        """Count an event in the last range of its type, and return True. Return False if it needs a new range."""
        for skipped in reversed(self.ranges):
            if skipped.type == type_name and skipped.found_by == found_by:
                return skipped.extend(offset)
        return False

    def add(self, event: SkippedRange, characters_max: int) -> None:
        """Add a range with one skipped event. If the metadata has no room for it, only count it, in `overflow`.

        Types that the topic declares get only a part of `characters_max`, so that room is left for unexpected ones.
        """
        room = characters_max * DECLARED_SHARE if event.is_declared else characters_max
        # The first check saves measuring for each event of a type that has no room.
        is_full = self.overflow is not None and self._measured_characters > room
        if not is_full:
            self._measured_characters = self.reserved_characters + len(_to_json(event.to_row())) + GROWTH_CHARACTERS
        if self._measured_characters <= room:
            self.ranges.append(event)
        elif self.overflow is None or event.start >= self.overflow.end:  # else it was counted before a seek
            self._add_overflow(event)

    def _add_overflow(self, events: SkippedRange) -> None:
        """Count skipped events for which the metadata has no room. Their number and span stay, but not their type."""
        earlier = self.overflow or Overflow(events.start, events.end, skipped_count=0, is_declared=True)
        self.overflow = Overflow(
            start=min(earlier.start, events.start),
            end=max(earlier.end, events.end),
            skipped_count=earlier.skipped_count + events.count,
            is_declared=earlier.is_declared and events.is_declared,
        )

    def shrink(self, characters_max: int) -> None:
        """Give up ranges until the rest fit: first those of declared types, and of these the newest."""
        while self.ranges and self.reserved_characters > characters_max:
            least_needed = max(self.ranges, key=lambda skipped: (skipped.is_declared, skipped.start))
            self.ranges.remove(least_needed)
            self._add_overflow(least_needed)

    def remove_resent(self, cursors: Mapping[str, Cursor]) -> None:
        """Move the start of each range to its cursor, and remove the ranges that are empty then."""
        for skipped in self.ranges:
            skipped.start, skipped.resent_count = max(skipped.cursor, cursors.get(skipped.id, skipped.cursor))
        self.ranges = [skipped for skipped in self.ranges if skipped.start < skipped.end]

    def remove_deleted(self, log_start_offset: int) -> None:
        """Remove the ranges of which retention has deleted all records."""
        self.ranges = [skipped for skipped in self.ranges if skipped.end > log_start_offset]
        if self.overflow and self.overflow.end <= log_start_offset:
            self.overflow = None

    def list_passed(self, committed_offset: int) -> list[SkippedRange]:
        """Return the parts of the ranges before the group's offset. The group reads the rest again, after a seek."""
        return [
            replace(skipped, end=min(skipped.end, committed_offset))
            for skipped in self.ranges
            if skipped.start < committed_offset
        ]


def parse_ledger(metadata: str) -> Ledger:
    """Return what the metadata of a commit says about skipped and dropped records.

    It is empty for the metadata of other clients, and if it is malformed. `cursors` say how far each range of skipped
    events has been resent and handled, and `overflow` counts the events for which there was no room.
    """
    _, _, stored = metadata.partition(PREFIX)
    if not stored:
        return Ledger()
    try:
        rows, overflow_row, cursor_rows, *further = json.loads(stored.removesuffix("\0"))
        overflow = None
        if overflow_row:
            start, end, count, is_declared = map(int, overflow_row[:4])
            overflow = Overflow(start, end, count, bool(is_declared))
        cursors = {range_id: Cursor(int(row[0]), int(row[1])) for range_id, row in cursor_rows.items()}
        ranges = [_parse_range(row) for row in rows]
        return Ledger(ranges, overflow, cursors, _parse_drops(further), _parse_reset_limit(further))
    except ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError:
        return Ledger()


def _parse_drops(items: list[object]) -> dict[str, Drops]:
    """Return the counts of dropped records by reason. What is malformed is left out.

    `items` are the optional last items of the JSON in a commit, which any client can have written. The first has them.
    """
    rows = items[0] if items and isinstance(items[0], dict) else {}
    drops = {}
    for reason, row in rows.items():
        match row:
            case [int(count), int(first_ms), int(last_ms), *_] if 0 < count < NUMBER_MAX and 0 <= first_ms < NUMBER_MAX:
                drops[reason] = Drops(count, first_ms, min(last_ms, NUMBER_MAX))
    return drops


def _parse_reset_limit(items: list[object]) -> ResetLimit | None:
    """Return the limit in the items that follow the cursors; None if it is missing or malformed."""
    match items:
        case [_, [int(partition_count), int(held_end), *_], *_] if partition_count > 0:
            return ResetLimit(partition_count, held_end)
    return None


def _parse_range(row: list[str | int]) -> SkippedRange:
    """Decode a range of skipped events of one type from the row that `SkippedRange.to_row` has returned."""
    range_id, type_name, found_by = map(str, row[:3])
    start, end, skipped_count, resent_count, flags = map(int, row[3:8])
    return SkippedRange(
        id=range_id,
        type=shorten_type_name(type_name),
        found_by=found_by,
        start=start,
        end=end,
        skipped_count=skipped_count,
        resent_count=resent_count,
        is_declared=bool(flags & 1),
        is_closed=bool(flags & 2),
    )


def _to_json(value: object) -> str:
    """Return compact JSON. It has only ASCII, so each broker counts the same length."""
    return json.dumps(value, separators=(",", ":"))


class HasMetadata(Protocol):
    """A committed offset."""

    @property
    def metadata(self) -> str: ...


def read_ledgers(commits: Mapping[TopicPartition, HasMetadata]) -> dict[TopicPartition, Ledger]:
    """Return what a group has skipped and not got since, by partition, from all its commits.

    A seek or a rename commits `ledger.encode()` as the metadata of the new offsets.
    """
    ledgers = {partition: parse_ledger(commit.metadata) for partition, commit in commits.items()}
    # How far skipped events were resent and handled is in the commits of another topic, which has their copies.
    cursors = collect_cursors(ledgers.values())
    for ledger in ledgers.values():
        ledger.remove_resent(cursors)
    return {partition: ledger for partition, ledger in ledgers.items() if not ledger.is_empty}


def collect_cursors(ledgers: Iterable[Ledger]) -> dict[str, Cursor]:
    """Return the furthest cursor of each range."""
    cursors: dict[str, Cursor] = {}
    for ledger in ledgers:
        for range_id, cursor in ledger.cursors.items():
            cursors[range_id] = max(cursor, cursors.get(range_id, cursor))
    return cursors
