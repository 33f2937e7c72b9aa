"""The parts of which an app is made. Each declares its streams, and asks the model for their results.

A part sends its results to a topic of its own. They are read as facts about single records, such as "7 is in the window
k1@2000/3000" or "7 has the partner 9". So a wrong result names a record.

    a, b   streams        t, u   tables        g   a global table, whose rows never change
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, ClassVar, NamedTuple

from redbroker import hopping, session, sliding, tumbling
from tests.features.streams.results.operations import (
    Row,
    Windows,
    collect_windows,
    keep_last,
    pair_streams,
    pair_tables,
    pair_with_table,
)

STREAMS = ("a", "b")
TABLES = ("t", "u", "g")
IDLE_MS = 2_500
ALONE = "alone"

Fact = tuple[int, Any]
"""The id of a record, and what a result says about it."""
Outputs = Sequence[tuple[str, Any]]
Source = Callable[[str], Any]


class Written(NamedTuple):
    """A record as its producer wrote it. `flaw`: see `cases.py`."""

    id: int
    topic: str
    key: str
    group: str
    flaw: str
    time_ms: int
    timestamp_ms: int
    value: bytes | None
    partition: int
    offset: int

    def __repr__(self) -> str:
        flaw = f", {self.flaw}" if self.flaw else ""
        return f"<{self.id} at {self.name}: {self.key} in {self.group}, time {self.time_ms}{flaw}>"

    @property
    def name(self) -> str:
        return f"{self.topic}:{self.partition}:{self.offset}"


def used(value: Any) -> Any:
    """The id of a value. It raises for a record without an amount."""
    return None if value is None else value["id"] + 0 * value["cents"]


def pair(one: Any, other: Any) -> list[Any]:
    return [used(one), used(other)]


def span(ms: int | None) -> timedelta | None:
    return None if ms is None else timedelta(milliseconds=ms)


def latest(outputs: Outputs) -> Outputs:
    """The rows of a table with these changes."""
    return [(key, value) for key, value in dict(outputs).items() if value is not None]


def list_changes(records: Iterable[Written], topic: str) -> list[Row]:
    """Return the changes of a table for the model. The value of each is its record, or None for a deletion."""
    changes = [record for record in records if record.topic == topic]
    return [Row(change.key, None if change.value is None else change, change.time_ms) for change in changes]


def find_last_rows(records: Iterable[Written], topic: str) -> dict[str, Written]:
    get_rows = keep_last(list_changes(records, topic))
    return get_rows(sys.maxsize)


@dataclass(frozen=True)
class Part:
    """What all parts have.

    moved        records get the key of their group, and so pass an internal topic
    filtered     there are further operations without state, which change nothing
    store_named  its state has a name; `topic_named`: its internal topics have one
    """

    ARGUMENTS: ClassVar[Mapping[str, Sequence[Any]]] = {"moved": (False, True, True)}
    """What is drawn, and what a deploy changes."""
    topics: ClassVar[tuple[str, ...]] = ("a",)
    has_partners: ClassVar[bool] = False
    """A function gets two records. If it raises, it is unknown which of them is bad."""

    label: str
    moved: bool = True
    filtered: bool = False
    store_named: bool = False
    topic_named: bool = False

    def declare(self, source: Source) -> Any:
        """The stream or table of its results."""
        raise NotImplementedError

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        """Each result of the model: the records that it is made of, and the fact about them."""
        raise NotImplementedError

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        """The facts in its topic."""
        raise NotImplementedError

    @property
    def store(self) -> str | None:
        return f"{self.label}-state" if self.store_named else None

    def through(self, topic: str) -> str | None:
        return f"{self.label}-{topic}" if self.topic_named else None

    def stream(self, source: Source, topic: str = "a") -> Any:
        """Except in joins, its values differ from those of the producer, and from those of other parts."""
        label = self.label
        records = source(topic)
        if self.filtered:
            records = records.filter(lambda value: True).map(lambda value: value)
        if not self.has_partners:
            records = records.map(lambda value: {**value, "part": label})
        if not self.moved:
            return records
        return records.select_key(lambda value: value["group"]).repartition(name=self.through(topic))

    def key_of(self, record: Written) -> str:
        return record.group if self.moved else record.key

    def list_rows(self, records: Iterable[Written], topic: str = "a") -> list[Row]:
        """Return the rows of `stream` for the model. The value of each is its record."""
        return [Row(self.key_of(record), record, record.time_ms) for record in records if record.topic == topic]


def with_entry(value: Any, entries: list[Any]) -> list[Any]:
    return [*entries, [used(value), value["part"], value["cents"]]]


@dataclass(frozen=True)
class Copy(Part):
    """No state."""

    def declare(self, source: Source) -> Any:
        return self.stream(source).map(lambda value: [used(value), value["part"]])

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        return (([each], (self.key_of(each), self.label)) for each in records)

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        return ((number, (key, label)) for key, (number, label) in outputs)


@dataclass(frozen=True)
class Total(Copy):
    """All records of each key."""

    ARGUMENTS: ClassVar = {**Part.ARGUMENTS, "ttl_ms": (None, 86_400_000)}
    ttl_ms: int | None = None

    def declare(self, source: Source) -> Any:
        return self.stream(source).group_by_key().aggregate(list, with_entry, store=self.store, ttl=span(self.ttl_ms))

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        return ((number, (key, label)) for key, entries in latest(outputs) for number, label, _ in entries)


def closing(entries: list[Any]) -> list[Any]:
    """It raises for the result of a window that has a record of 0 cents."""
    return [[number, label, 1 / cents] for number, label, cents in entries]


@dataclass(frozen=True)
class Window(Part):
    """All records of each key and window."""

    ARGUMENTS: ClassVar = {
        **Part.ARGUMENTS,
        "kind": ("tumbling", "tumbling", "hopping", "session", "sliding"),
        "size_ms": (600, 1_000),
        "grace_ms": (1_200, 5_000),
        "final": (False, True, True),
        "idle_ms": (None, IDLE_MS),
    }
    kind: str = "tumbling"
    size_ms: int = 1_000
    grace_ms: int = 1_200
    final: bool = True
    idle_ms: int | None = None

    @property
    def durations_ms(self) -> list[int]:
        return [self.size_ms, self.size_ms // 2] if self.kind == "hopping" else [self.size_ms]

    def declare(self, source: Source) -> Any:
        kinds: dict[str, Any] = {"tumbling": tumbling, "hopping": hopping, "session": session, "sliding": sliding}
        windows = kinds[self.kind](*map(span, self.durations_ms), grace=span(self.grace_ms))
        grouped = self.stream(source).group_by_key()
        grouped = grouped.windowed_by(windows, late=f"{self.label}-late", idle=span(self.idle_ms))
        lists = (grouped.final() if self.final else grouped).aggregate(
            list, with_entry, merge=lambda one, other: one + other, store=self.store
        )
        return lists.map(closing) if self.final else lists

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        for window in collect_windows(self.list_rows(records), Windows(self.kind, *self.durations_ms)):
            key, start_ms, end_ms = window.key
            yield window.value, (f"{key}@{start_ms}/{end_ms}", self.label)

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        rows = outputs if self.final else latest(outputs)
        twice = [key for key, count in Counter(key for key, _ in rows).items() if count > 1]
        assert not twice, f"{self.label}: windows have several final results: {twice}"
        return ((number, (key, label)) for key, entries in rows for number, label, _ in entries)


@dataclass(frozen=True)
class Paired(Part):
    """Results are pairs of records."""

    has_partners: ClassVar = True
    how: str = "inner"

    def of_pair(self, *both: Written | None) -> tuple[Sequence[Written], Any]:
        there = [each for each in both if each is not None]
        return there, ALONE if len(there) == 1 else frozenset(each.id for each in there)

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        for _, both in outputs:
            there = [each for each in both if each is not None]
            yield from ((each, ALONE if len(there) == 1 else frozenset(there)) for each in there)


@dataclass(frozen=True)
class Join(Paired):
    """Two streams. `swapped`: b is the left one."""

    ARGUMENTS: ClassVar = {
        **Part.ARGUMENTS,
        "how": ("inner", "left", "outer"),
        "before_ms": (900, 2_000),
        "after_ms": (900, 2_000),
        "grace_ms": (1_200, 5_000),
        "swapped": (False, True),
        "idle_ms": (None, IDLE_MS),
    }
    topics: ClassVar = ("a", "b")
    before_ms: int = 900
    after_ms: int = 900
    grace_ms: int = 1_200
    swapped: bool = False
    idle_ms: int | None = None

    def declare(self, source: Source) -> Any:
        left, right = (self.stream(source, each) for each in ("ba" if self.swapped else "ab"))
        return left.join(
            right,
            pair,
            how=self.how,
            before=span(self.before_ms),
            after=span(self.after_ms),
            grace=span(self.grace_ms),
            idle=span(self.idle_ms),
            name=self.store,
        )

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        left, right = (self.list_rows(records, topic) for topic in ("ba" if self.swapped else "ab"))
        for row in pair_streams(left, right, how=self.how, before_ms=self.before_ms, after_ms=self.after_ms):
            yield self.of_pair(*row.value)


@dataclass(frozen=True)
class Lookup(Paired):
    """A stream, and the rows of a table at the time of each record. `waits`: for late rows, in a history."""

    ARGUMENTS: ClassVar = {**Part.ARGUMENTS, "how": ("inner", "left"), "waits": (False, True)}
    topics: ClassVar[tuple[str, ...]] = ("a", "t")
    waits: bool = False

    def declare(self, source: Source) -> Any:
        grace = span(2_000 if self.waits else None)
        return self.stream(source).join(source(self.topics[1]), pair, how=self.how, grace=grace, name=self.store)

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        get_rows = keep_last(list_changes(records, self.topics[1]))
        for row in pair_with_table(self.list_rows(records), get_rows, how=self.how):
            yield self.of_pair(*row.value)


@dataclass(frozen=True)
class GlobalLookup(Lookup):
    """The same with a global table."""

    ARGUMENTS: ClassVar = {**Part.ARGUMENTS, "how": ("inner", "left")}
    topics: ClassVar = ("a", "g")


@dataclass(frozen=True)
class Rows(Paired):
    """Two tables. `moved`: by a foreign key."""

    ARGUMENTS: ClassVar = {**Part.ARGUMENTS, "how": ("inner", "left")}
    topics: ClassVar = ("t", "u")

    def declare(self, source: Source) -> Any:
        on = (lambda row: row["group"]) if self.moved else None
        joined = source("t").join(source("u"), pair, how=self.how, on=on, name=self.through("t")).to_stream()
        return joined.filter(lambda value: True) if self.filtered else joined

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        pairs = pair_tables(find_last_rows(records, "t"), find_last_rows(records, "u"), how=self.how, on=self.key_of)
        return (self.of_pair(*both) for both in pairs.values())

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        return super().facts(latest(outputs))


@dataclass(frozen=True)
class Groups(Part):
    """How often each row of a table is in each group: once, in its own."""

    ARGUMENTS: ClassVar = {}
    topics: ClassVar = ("t",)

    def declare(self, source: Source) -> Any:
        label = self.label

        def counted(row: Any, counts: dict[str, int], by: int) -> dict[str, int]:
            name = f"{used(row)} {label}"
            return {each: count for each, count in {**counts, name: counts.get(name, 0) + by}.items() if count}

        rows = source("t").filter(lambda row: True) if self.filtered else source("t")
        return rows.group_by(lambda row: row["group"], name=self.through("t")).aggregate(
            dict,
            lambda row, counts: counted(row, counts, 1),
            lambda row, counts: counted(row, counts, -1),
            store=self.store,
        )

    def results(self, records: Sequence[Written]) -> Iterator[tuple[Sequence[Written], Any]]:
        for row in find_last_rows(records, "t").values():
            yield [row], (row.group, self.label, 1)

    def facts(self, outputs: Outputs) -> Iterator[Fact]:
        for group, counts in latest(outputs):
            yield from ((int(name.split()[0]), (group, name.split()[1], count)) for name, count in counts.items())
