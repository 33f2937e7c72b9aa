"""The core of the model: which values each operation brings together. Tests of streams get their results from here.

An aggregation returns lists of values, and a join returns pairs, with None for a missing partner. Each test applies the
functions of its own app to them.

This imports nothing of RedBroker, because the clients of a rolling update load it with an earlier release.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Any, NamedTuple

LATE_MS = -3_600_000
"""Records up to this time are late in every order of processing. All others have positive times."""
GetRows = Callable[[int], dict[Any, Any]]
"""Returns the values of a table by key, after all changes up to a time."""
GetKey = Callable[[Any], Any]
"""Returns the key that a value refers to."""


class Row(NamedTuple):
    """One record of a stream, or one change of a table."""

    key: Any
    value: Any
    ms: int

    @property
    def is_late(self) -> bool:
        return self.ms <= LATE_MS

    @property
    def is_complete(self) -> bool:
        return self.key is not None and self.value is not None


def map_values(rows: Iterable[Row], function: Callable[[Any], Any]) -> list[Row]:
    return [Row(row.key, function(row.value), row.ms) for row in rows]


def sort_by_time(rows: Iterable[Row]) -> list[Row]:
    return sorted(rows, key=attrgetter("ms"))


def group_by_key(rows: Iterable[Row]) -> dict[Any, list[Row]]:
    """Return the rows of each key in the order of time, without those that lack a key or value."""
    groups = defaultdict(list)
    for row in sort_by_time(rows):
        if row.is_complete:
            groups[row.key].append(row)
    return groups


def keep_last(changes: list[Row], ttl_ms: int | None = None) -> GetRows:
    """Return `get_rows` of a table that has the last of these changes for each key, until it is `ttl_ms` old."""

    def get_rows(time_ms: int) -> dict[Any, Any]:
        last_changes = {change.key: change for change in changes if change.ms <= time_ms}
        return {
            change.key: change.value
            for change in last_changes.values()
            if change.is_complete and (ttl_ms is None or time_ms < change.ms + ttl_ms)
        }

    return get_rows


# --- aggregations ----------------------------------------------------------------------------------------------------


def collect_updates(rows: Iterable[Row], ttl_ms: int | None = None) -> Iterator[Row]:
    """Yield for each row the values of its key so far. A row `ttl_ms` or more after the previous one begins anew."""
    for key, group in group_by_key(rows).items():
        for run in split_at_gaps(group, ttl_ms):
            values = [row.value for row in run]
            for count, row in enumerate(run, start=1):
                yield Row(key, values[:count], row.ms)


def collect_until_quiet(rows: Iterable[Row], gap_ms: int) -> Iterator[Row]:
    """Yield the new values of a key whenever its timer fires. Each row moves the timer to `gap_ms` after its time.

    A row at the very time of the timer comes after it.
    """
    for key, group in group_by_key(rows).items():
        for run in split_at_gaps(group, gap_ms):
            yield Row(key, [row.value for row in run], run[-1].ms + gap_ms)


def split_at_gaps(rows: list[Row], gap_ms: int | None) -> list[list[Row]]:
    """Split sorted rows wherever two are at least `gap_ms` apart. With None, they stay together."""
    runs = [[rows[0]]]
    for previous, row in pairwise(rows):
        if gap_ms is not None and row.ms - previous.ms >= gap_ms:
            runs.append([])
        runs[-1].append(row)
    return runs


class Windows(NamedTuple):
    """The windows of a step. `kind` is the name of their function in the SDK."""

    kind: str
    size_ms: int
    advance_ms: int = 0

    def find_bounds(self, rows: list[Row]) -> set[tuple[int, int]]:
        """Return the start and end of each window that a key with these sorted rows can have."""
        size_ms = self.size_ms
        if self.kind == "session":  # rows that are exactly the gap apart share one
            return {(run[0].ms, run[-1].ms) for run in split_at_gaps(rows, size_ms + 1)}
        times_ms = [row.ms for row in rows]
        if self.kind == "sliding":  # one ends with each record, and one begins just after it
            starts = {start_ms for ms in times_ms for start_ms in (ms - size_ms, ms + 1)}
        else:
            advance_ms = self.advance_ms or size_ms
            starts = {start for ms in times_ms for start in range(ms - ms % advance_ms, ms - size_ms, -advance_ms)}
        return {(start_ms, start_ms + size_ms) for start_ms in starts}

    def contains(self, start_ms: int, end_ms: int, time_ms: int) -> bool:
        if self.kind in ("session", "sliding"):
            return start_ms <= time_ms <= end_ms
        return start_ms <= time_ms < end_ms


def collect_windows(rows: Iterable[Row], windows: Windows) -> Iterator[Row]:
    """Yield the values of each window that has rows, with the key `(key, start_ms, end_ms)` and their latest time."""
    for key, group in group_by_key(rows).items():
        for start_ms, end_ms in sorted(windows.find_bounds(group)):
            members = [row for row in group if windows.contains(start_ms, end_ms, row.ms)]
            if members:
                yield Row((key, start_ms, end_ms), [row.value for row in members], members[-1].ms)


# --- joins -----------------------------------------------------------------------------------------------------------


def pair_streams(left: list[Row], right: list[Row], *, how: str, before_ms: int, after_ms: int) -> list[Row]:
    """JOIN ON the keys are equal AND right.ms BETWEEN left.ms - before_ms AND left.ms + after_ms."""
    pairs = [
        (one, other)
        for one in left
        for other in right
        if one.key == other.key and one.ms - before_ms <= other.ms <= one.ms + after_ms
    ]
    rows = [Row(one.key, (one.value, other.value), max(one.ms, other.ms)) for one, other in pairs]
    if how != "inner":
        matched = {one for one, _ in pairs}
        rows += [Row(row.key, (row.value, None), row.ms) for row in left if row not in matched]
    if how == "outer":
        matched = {other for _, other in pairs}
        rows += [Row(row.key, (None, row.value), row.ms) for row in right if row not in matched]
    return rows


def pair_with_table(rows: Iterable[Row], get_rows: GetRows, *, how: str, on: GetKey | None = None) -> Iterator[Row]:
    """Join each row with a table as of its time. Changes with the same time come first."""
    for row in rows:
        partner = get_rows(row.ms).get(row.key if on is None else on(row.value))
        if partner is not None or how == "left":
            yield Row(row.key, (row.value, partner), row.ms)


def pair_tables(left: dict[Any, Any], right: dict[Any, Any], *, how: str, on: GetKey | None = None) -> dict[Any, Any]:
    """JOIN ON the right key is equal to the left key, or else to `on` of the left value."""
    pairs = {}
    for key, value in left.items():
        partner = right.get(key if on is None else on(value))
        if partner is not None or how != "inner":
            pairs[key] = (value, partner)
    if how == "outer":
        pairs |= {key: (None, value) for key, value in right.items() if key not in left}
    return pairs
