"""What the model computes for each step: a stream is a list of rows, and a table is a dict for each time.

Neither has partitions, tasks, fetches or a stream time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple

from tests.streams.results.program import LATE_MS


class Undefined(Exception):
    """The promise allows several results of this program, for example because they depend on the order of arrival."""


class Row(NamedTuple):
    """One record of a stream, or one change of a table."""

    key: Any
    value: int | None
    ms: int

    @property
    def is_late(self) -> bool:
        return self.ms <= LATE_MS

    @property
    def is_complete(self) -> bool:
        return self.key is not None and self.value is not None


@dataclass(kw_only=True)
class Relation:
    """The result of one step.

    code         the expression that declares the step in an app
    key_type     `str`, `int` or `window`
    shape        a name by which a run can choose or leave out such steps. Default: the kind of the step
    is_delayed   results come out after their time, as those of windows do. Later steps inherit it
    late_rows    the rows that the step must count as late, and send to `late_topic` if it has one
    name         that of the step
    origins      the topics that its rows come from
    """

    code: str
    key_type: str
    shape: str = ""
    is_delayed: bool = False
    late_rows: list[Row] = field(default_factory=list)
    late_topic: str | None = None
    name: str = ""
    origins: frozenset[str] = field(default_factory=frozenset)


@dataclass(kw_only=True)
class Stream(Relation):
    """A stream. With `keeps_order`, the rows of each key arrive in the order of `rows`."""

    rows: list[Row]
    keeps_order: bool = False


@dataclass(kw_only=True)
class Table(Relation):
    """A table.

    get_rows      returns the values by key after all changes up to a time
    is_timed      `get_rows` is promised for each time. Otherwise only for the end
    has_history   it keeps earlier rows, so a join with `grace` finds them even if changes are out of order
    updates       all changes that are no deletions, if they are promised
    store         its name for `app.query`, if it has one
    """

    get_rows: Callable[[int], dict[Any, int]]
    is_timed: bool
    has_history: bool = False
    updates: list[Row] | None = None
    store: str | None = None


@dataclass(kw_only=True)
class GlobalTable(Relation):
    """A global table. It is complete before the first record of another topic is written."""

    rows: dict[Any, int]


def require(condition: object) -> None:
    """Raise Undefined unless the condition holds."""
    if not condition:
        raise Undefined


def sort_by_time(rows: Iterable[Row]) -> list[Row]:
    return sorted(rows, key=attrgetter("ms"))


def group_by_key(rows: Iterable[Row]) -> dict[Any, list[Row]]:
    """Return the rows of each key in the order of time, without those that lack a key or value."""
    groups = defaultdict(list)
    for row in sort_by_time(rows):
        if row.is_complete:
            groups[row.key].append(row)
    return groups


def has_ties(rows: Iterable[Row]) -> bool:
    """Return whether a key has different values at the same time."""
    distinct_rows = {row for row in rows if row.key is not None}
    return len(distinct_rows) > len({(row.key, row.ms) for row in distinct_rows})


def keep_last(changes: list[Row], ttl_ms: int | None = None) -> Callable[[int], dict[Any, int]]:
    """Return `get_rows` of a table that has the last of these changes for each key, until it is `ttl_ms` old."""

    def get_rows(time_ms: int) -> dict[Any, int]:
        last_changes = {change.key: change for change in changes if change.ms <= time_ms}
        return {
            change.key: change.value
            for change in last_changes.values()
            if change.is_complete and (ttl_ms is None or time_ms < change.ms + ttl_ms)
        }

    return get_rows
