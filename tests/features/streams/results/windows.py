"""The rules for windows."""

from typing import Any

from redbroker import WindowedKey
from tests.features.streams.results.functions import add_bounds, get_window_key
from tests.features.streams.results.groups import FOLDS, GROUP_FACTORS, format_fold, group_stream
from tests.features.streams.results.operations import Row, Windows, collect_windows, map_values
from tests.features.streams.results.relations import Stream, Table, require
from tests.features.streams.results.rules import Scope, rule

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


def format_windows(windows: Windows, grace_ms: int) -> str:
    durations = [f'"{ms}ms"' for ms in (windows.size_ms, windows.advance_ms) if ms]
    return f'{windows.kind}({", ".join(durations)}, grace="{grace_ms}ms")'


def aggregate_windows(rows: list[Row], windows: Windows, fold: str) -> list[Row]:
    results = map_values(collect_windows(rows, windows), FOLDS[fold].compute)
    return [result._replace(key=WindowedKey(*result.key)) for result in results]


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
    code = f"{grouping}.windowed_by({format_windows(windows, scope.grace_ms)}{late_argument}{scope.idle_argument})"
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
