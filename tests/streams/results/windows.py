"""The rules for windows. Each kind of window is a function that returns the bounds for some times."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from redbroker import WindowedKey
from tests.streams.results.functions import add_bounds, get_window_key
from tests.streams.results.groups import FOLDS, GROUP_FACTORS, format_fold, group_stream
from tests.streams.results.relations import Row, Stream, Table, group_by_key, require
from tests.streams.results.rules import Scope, rule


class Windows(NamedTuple):
    """The windows of a step. `kind` is the name of their function in the SDK."""

    kind: str
    size_ms: int
    advance_ms: int = 0

    def format(self, grace_ms: int) -> str:
        durations = [f'"{ms}ms"' for ms in (self.size_ms, self.advance_ms) if ms]
        return f'{self.kind}({", ".join(durations)}, grace="{grace_ms}ms")'

    def find_bounds(self, times_ms: list[int]) -> set[tuple[int, int]]:
        """Return the start and end of each window that a key with these sorted times can have."""
        size_ms = self.size_ms
        if self.kind == "session":
            return set(find_sessions(times_ms, gap_ms=size_ms))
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


WINDOWS = (
    Windows("tumbling", 1_000),
    Windows("tumbling", 3_000),
    Windows("tumbling", 6_000),
    Windows("hopping", 2_000, 1_000),
    Windows("hopping", 5_000, 2_000),
    Windows("sliding", 1_000),
    Windows("sliding", 3_000),
    Windows("session", 1_000),
    Windows("session", 3_000),
)


def find_sessions(times_ms: list[int], gap_ms: int) -> Iterator[tuple[int, int]]:
    """Yield the first and last time of each run of sorted times that are at most `gap_ms` apart."""
    start_ms = times_ms[0]
    for time_ms, next_ms in zip(times_ms, [*times_ms[1:], None], strict=True):
        if next_ms is None or next_ms - time_ms > gap_ms:
            yield start_ms, time_ms
            start_ms = next_ms


def aggregate_windows(rows: list[Row], windows: Windows, fold: str) -> list[Row]:
    """Return the result of each window that has rows. It has the time of the latest one."""
    results = []
    for key, group in group_by_key(rows).items():
        for start_ms, end_ms in sorted(windows.find_bounds([row.ms for row in group])):
            members = [row for row in group if windows.contains(start_ms, end_ms, row.ms)]
            if members:
                value = FOLDS[fold].compute([row.value for row in members])
                results.append(Row(WindowedKey(key, start_ms, end_ms), value, members[-1].ms))
    return results


@rule(Stream, weight=8, factor=GROUP_FACTORS, windows=WINDOWS, fold=tuple(FOLDS), is_final=(True, True, False))
def window(
    scope: Scope, source: Stream, *, factor: int | None, windows: Windows, fold: str, is_final: bool
) -> Stream | Table:
    """Each window has the aggregate of its rows. Late rows are in none."""
    grouping, _, rows = group_stream(source, factor)
    late_rows = [row for row in rows if row.is_late and row.is_complete]
    rows_in_time = [row for row in rows if not row.is_late]
    late_topic = f"{scope.name}-late" if late_rows else None
    late_argument = f', late="{late_topic}"' if late_topic else ""
    code = f"{grouping}.windowed_by({windows.format(scope.grace_ms)}{late_argument}{scope.idle_argument})"
    if is_final:
        code += ".final()"
    needs_merge = windows.kind == "session" and fold == "list"
    code += "." + (format_fold(fold, "merge=concatenate") if needs_merge else format_fold(fold))
    shared = {
        "code": code,
        "key_type": "window",
        "shape": "window_of_delayed" if source.is_delayed else "",
        "late_rows": late_rows,
        "late_topic": late_topic,
    }
    if is_final:
        results = aggregate_windows(rows_in_time, windows, fold)
        return Stream(**shared, rows=results, keeps_order=True, is_delayed=True)

    def get_rows(time_ms: int) -> dict[WindowedKey[Any], int]:
        earlier_rows = [row for row in rows_in_time if row.ms <= time_ms]
        return {result.key: result.value for result in aggregate_windows(earlier_rows, windows, fold)}

    is_timed = not scope.program.disorder_ms
    return Table(**shared, get_rows=get_rows, is_timed=is_timed)


@rule(Stream, weight=8)
def unwindow(scope: Scope, source: Stream) -> Stream:
    """The results of windows get the keys of their records back."""
    require(source.key_type == "window")
    rows = [Row(get_window_key(row.key, row.value), add_bounds(row.key, row.value), row.ms) for row in source.rows]
    return Stream(code=f"{source.name}.map(add_bounds).select_key(get_window_key)", key_type="str", rows=rows)
