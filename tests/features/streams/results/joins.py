"""The rules for joins: of two streams, of a stream and a table, and of two tables."""

from collections.abc import Iterable
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any

from tests.features.streams.results.functions import choose_key, combine
from tests.features.streams.results.operations import (
    Row,
    map_values,
    pair_streams,
    pair_tables,
    pair_with_table,
    sort_by_time,
)
from tests.features.streams.results.relations import GlobalTable, Relation, Stream, Table, require
from tests.features.streams.results.rules import FACTORS, Scope, rule

DISTANCES_MS = (0, 500, 1_000, 3_000)
INNER_OR_LEFT = ("inner", "left")
ALL_JOINS = ("inner", "left", "outer")


def require_same_keys(left: Relation, right: Relation) -> None:
    require(left.key_type == right.key_type != "window")


def list_joinable_rows(source: Stream, *, keeps_unmatched: bool) -> list[Row]:
    """Return the rows with a key and a value. Raises Undefined if the promise leaves the result of a row open."""
    rows = [row for row in source.rows if row.value is not None]
    require(not keeps_unmatched or all(row.key is not None for row in rows))
    return [row for row in rows if row.key is not None]


def combine_pairs(pairs: Iterable[Row]) -> list[Row]:
    return map_values(pairs, lambda pair: combine(*pair))


@rule(Stream, Stream, weight=7, how=ALL_JOINS, before_ms=DISTANCES_MS, after_ms=DISTANCES_MS)
def join_streams(scope: Scope, left: Stream, right: Stream, *, how: str, before_ms: int, after_ms: int) -> Stream:
    """Late rows are counted. Whether they find their partners is not promised, so they have none."""
    require_same_keys(left, right)
    require(before_ms or after_ms)
    left_rows = list_joinable_rows(left, keeps_unmatched=how != "inner")
    right_rows = list_joinable_rows(right, keeps_unmatched=how == "outer")
    late_left_rows = [row for row in left_rows if row.is_late]
    late_right_rows = [row for row in right_rows if row.is_late]
    find_pairs = partial(pair_streams, before_ms=before_ms, after_ms=after_ms)
    require(not find_pairs(late_left_rows, right_rows, how="inner"))
    require(not find_pairs(left_rows, late_right_rows, how="inner"))
    arguments = f'how="{how}", before="{before_ms}ms", after="{after_ms}ms", grace="{scope.grace_ms}ms"'
    if how != "inner":
        arguments += scope.idle_argument
    return Stream(
        code=f"{left.name}.join({right.name}, combine, {arguments})",
        key_type=left.key_type,
        shape="join_of_delayed" if left.is_delayed or right.is_delayed else "",
        rows=combine_pairs(find_pairs(left_rows, right_rows, how=how)),
        is_delayed=how != "inner",
        late_rows=late_left_rows + late_right_rows,
    )


@rule(Stream, Table, weight=9, how=INNER_OR_LEFT)
def lookup(scope: Scope, source: Stream, table: Table, *, how: str) -> Stream:
    """Each row meets the table as of its time. Changes with the same time come first."""
    require_same_keys(source, table)
    require(table.is_timed or table.has_history)
    rows = list_joinable_rows(source, keeps_unmatched=how == "left")
    require(not any(row.is_late for row in rows))
    require(find_overtaken_times(scope, source, table).isdisjoint(row.ms for row in rows))
    results = combine_pairs(pair_with_table(rows, table.get_rows, how=how))
    waits = bool(scope.grace_ms) and not table.is_reference
    grace_argument = f', grace="{scope.grace_ms}ms"{scope.idle_argument}' if waits else ""
    return Stream(
        code=f'{source.name}.join({table.name}, combine, how="{how}"{grace_argument})',
        key_type=source.key_type,
        shape=name_lookup(source, table),
        rows=results,
        is_delayed=waits,
    )


def find_overtaken_times(scope: Scope, source: Stream, table: Table) -> set[int]:
    """Return the times at which a record for the table is written after another record with this time.

    An app that has processed the first one cannot know that the second will come. With `idle`, the clock can bring
    the stream time there, too, before any such record is written.
    """
    own_times_ms = {record.ms for record in scope.program.records if record.topic in source.origins}
    times_ms = set()
    for time_ms, records in groupby(sort_by_time(scope.program.records), key=attrgetter("ms")):
        is_reached_by_clock = scope.program.has_idle and source.is_delayed and time_ms not in own_times_ms
        later_records = list(records)[0 if is_reached_by_clock else 1 :]
        if any(record.topic in table.origins for record in later_records):
            times_ms.add(time_ms)
    return times_ms


def name_lookup(source: Stream, table: Table) -> str:
    """Return the shape of a join of a stream with a table."""
    if table.is_reference:
        return "lookup_of_reference"
    if table.is_delayed:
        return "lookup_of_delayed"
    if source.is_delayed:
        return "lookup_by_delayed"
    if source.origins & table.origins:
        return "lookup_of_same_source"
    return "lookup"


@rule(Stream, GlobalTable, how=INNER_OR_LEFT, factor=FACTORS)
def lookup_global(scope: Scope, source: Stream, table: GlobalTable, *, how: str, factor: int) -> Stream:
    rows = [row for row in source.rows if row.value is not None]
    results = combine_pairs(pair_with_table(rows, lambda time_ms: table.rows, how=how, on=choose_key(factor, "str")))
    code = f'{source.name}.join({table.name}, combine, how="{how}", on=choose_key({factor}, "str"))'
    return Stream(code=code, key_type=source.key_type, rows=results, keeps_order=source.keeps_order)


@rule(Table, Table, weight=5, how=ALL_JOINS, is_stored=(False, True))
def join_tables(scope: Scope, left: Table, right: Table, *, how: str, is_stored: bool) -> Table:
    """JOIN ON the keys are equal. Only `timestamp=` shows which of two such tables has events."""
    require_same_keys(left, right)
    if left.is_reference != right.is_reference:
        require(any(map(scope.program.has_time_in_value, left.origins | right.origins)))

    def get_rows(time_ms: int) -> dict[Any, int]:
        pairs = pair_tables(left.get_rows(time_ms), right.get_rows(time_ms), how=how)
        return {key: combine(*pair) for key, pair in pairs.items()}

    store = scope.name if is_stored else None
    return Table(
        code=f'{left.name}.join({right.name}, combine, how="{how}"{format_store(store)})',
        key_type=left.key_type,
        get_rows=get_rows,
        is_timed=left.is_timed and right.is_timed,
        store=store,
    )


@rule(Table, Table, weight=5, how=INNER_OR_LEFT, factor=FACTORS, is_stored=(False, True))
def foreign_key(scope: Scope, left: Table, right: Table, *, how: str, factor: int, is_stored: bool) -> Table:
    """JOIN ON the key of the right row is a function of the left row. Only the right one can be reference data."""
    require(right.is_reference or not left.is_reference)
    require("window" not in (left.key_type, right.key_type))
    get_foreign_key = choose_key(factor, right.key_type)

    def get_rows(time_ms: int) -> dict[Any, int]:
        pairs = pair_tables(left.get_rows(time_ms), right.get_rows(time_ms), how=how, on=get_foreign_key)
        return {key: combine(*pair) for key, pair in pairs.items()}

    store = scope.name if is_stored else None
    arguments = f'how="{how}", on=choose_key({factor}, "{right.key_type}"){format_store(store)}'
    return Table(
        code=f"{left.name}.join({right.name}, combine, {arguments})",
        key_type=left.key_type,
        get_rows=get_rows,
        is_timed=left.is_timed and right.is_timed,
        store=store,
    )


def format_store(store: str | None) -> str:
    return "" if store is None else f', store="{store}"'
