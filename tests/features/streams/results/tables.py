"""The rules for tables: those of topics, streams and aggregations, and operations on one table."""

from collections.abc import Callable
from typing import Any

from tests.features.streams.results.functions import accept_most, choose_key, digest, scramble
from tests.features.streams.results.groups import FOLDS, GROUP_FACTORS, format_fold, group_stream
from tests.features.streams.results.operations import (
    Row,
    collect_updates,
    group_by_key,
    keep_last,
    map_values,
    sort_by_time,
)
from tests.features.streams.results.program import END_MS, REFERENCE_TOPIC
from tests.features.streams.results.relations import GlobalTable, Stream, Table, has_ties, require
from tests.features.streams.results.rules import FACTORS, KEY_TYPES, TTLS_MS, Scope, rule
from tests.features.streams.results.streams import format_source, read_topic

TABLE_TOPICS = ("c", "d")
GLOBAL_TOPIC = "g"
LOADED_MS = 100
"""Reference data is complete before this time. Its later records write a row again, with the value that it has."""


def list_store_arguments(scope: Scope, ttl_ms: int | None, *, is_in_time_order: bool) -> list[str]:
    """Return the code of `store=` and `ttl=`. Raises Undefined if it is not promised when rows expire."""
    if ttl_ms is None:
        return [f'store="{scope.name}"']
    require(is_in_time_order and not scope.program.has_idle)
    return [f'store="{scope.name}"', f'ttl="{ttl_ms}ms"']


@rule(topic=(*TABLE_TOPICS, *TABLE_TOPICS, "a"), ttl_ms=TTLS_MS, has_history=(False, False, True))
def table(scope: Scope, *, topic: str, ttl_ms: int | None, has_history: bool) -> Table:
    """Each key has its last record by offset. With `history`, it has its latest one, and late ones are dropped."""
    require(not scope.program.has_time_in_value(topic))
    changes = read_topic(scope, topic)
    has_late_rows = any(change.is_late for change in changes)
    is_timed = not scope.program.disorder_ms and not has_late_rows
    arguments = list_store_arguments(scope, ttl_ms, is_in_time_order=is_timed)
    late_rows = []
    if has_history:
        require(ttl_ms is None)
        arguments.append('history="1m"')
        late_rows = [change for change in changes if change.is_late]
        changes = sort_by_time(change for change in changes if not change.is_late)
    if topic in scope.program.detours and not has_history:
        code = f"{format_source(scope, topic)}.to_table({', '.join(arguments)})"
    else:
        code = f'app.table("{topic}", partitions={scope.program.partitions}, {", ".join(arguments)})'
    return Table(
        code=code,
        key_type="str",
        shape="ttl" if ttl_ms else "",
        get_rows=keep_last(changes, ttl_ms),
        is_timed=is_timed,
        has_history=has_history,
        late_rows=late_rows,
        updates=[change for change in changes if change.is_complete] if is_timed else None,
        store=scope.name,
    )


@rule(topic=(REFERENCE_TOPIC,))
def reference_table(scope: Scope, *, topic: str) -> Table:
    """Its rows are valid for all events, however old these are. Writing a row again makes no event late."""
    changes = read_topic(scope, topic)
    rows = keep_last(changes)(LOADED_MS)
    require(all(change.value == rows.get(change.key) for change in changes if change.ms > LOADED_MS))
    return Table(
        code=f'app.table("{topic}", partitions={scope.program.partitions}, store="{scope.name}")',
        key_type="str",
        get_rows=lambda time_ms: rows,
        is_timed=True,
        store=scope.name,
    )


@rule(topic=(GLOBAL_TOPIC,))
def global_table(scope: Scope, *, topic: str) -> GlobalTable:
    code = f'app.global_table("{topic}", partitions={scope.program.partitions})'
    return GlobalTable(code=code, key_type="str", rows=keep_last(read_topic(scope, topic))(END_MS))


@rule(Stream, weight=3, ttl_ms=TTLS_MS)
def to_table(scope: Scope, source: Stream, *, ttl_ms: int | None) -> Table:
    is_timed = scope.is_in_time_order(source)
    require(source.keeps_order or (is_timed and not has_ties(source.rows)))
    changes = source.rows if source.keeps_order else sort_by_time(source.rows)
    arguments = list_store_arguments(scope, ttl_ms, is_in_time_order=is_timed)
    return Table(
        code=f"{source.name}.to_table({', '.join(arguments)})",
        key_type=source.key_type,
        shape="ttl" if ttl_ms else "",
        get_rows=keep_last(changes, ttl_ms),
        is_timed=is_timed,
        updates=[change for change in changes if change.is_complete],
        store=scope.name,
    )


@rule(Stream, weight=6, factor=GROUP_FACTORS, fold=tuple(FOLDS), ttl_ms=TTLS_MS)
def aggregate(scope: Scope, source: Stream, *, factor: int | None, fold: str, ttl_ms: int | None) -> Table:
    """Each key has the aggregate of its rows. With `ttl`, a row that comes after the expiry begins a new one."""
    grouping, key_type, rows = group_stream(source, factor)
    is_in_time_order = scope.is_in_time_order(source)
    changes = map_values(collect_updates(rows, ttl_ms), FOLDS[fold].compute)
    arguments = list_store_arguments(scope, ttl_ms, is_in_time_order=is_in_time_order)
    return Table(
        code=f"{grouping}.{format_fold(fold, *arguments)}",
        key_type=key_type,
        shape="ttl" if ttl_ms else "",
        get_rows=keep_last(changes, ttl_ms),
        is_timed=not scope.program.disorder_ms and not any(row.is_late for row in rows),
        updates=changes if is_in_time_order and not has_ties(rows) else None,
        store=None if fold == "list" else scope.name,  # the order in a stored list is not promised
    )


def derive(source: Table, call: str, function: Callable[[int], int | None]) -> Table:
    """Return a table with `function(value)` for each row. None removes the row."""

    def get_rows(time_ms: int) -> dict[Any, int]:
        values = {key: function(value) for key, value in source.get_rows(time_ms).items()}
        return {key: value for key, value in values.items() if value is not None}

    updates = None
    if source.updates is not None:
        changes = map_values(source.updates, function)
        updates = [change for change in changes if change.is_complete]
    return Table(
        code=f"{source.name}.{call}",
        key_type=source.key_type,
        get_rows=get_rows,
        is_timed=source.is_timed,
        updates=updates,
    )


@rule(Table, weight=2, factor=FACTORS)
def map_table(scope: Scope, source: Table, *, factor: int) -> Table:
    return derive(source, f"map(scramble({factor}))", scramble(factor))


@rule(Table, weight=2, factor=FACTORS)
def filter_table(scope: Scope, source: Table, *, factor: int) -> Table:
    is_accepted = accept_most(factor)
    return derive(source, f"filter(accept_most({factor}))", lambda value: value if is_accepted(value) else None)


@rule(Table, weight=4, factor=FACTORS, key_type=KEY_TYPES, is_count=(False, True))
def regroup(scope: Scope, source: Table, *, factor: int, key_type: str, is_count: bool) -> Table:
    """GROUP BY over the rows that the table has. The programs remove the groups that have become empty."""
    compute = len if is_count else digest

    def get_rows(time_ms: int) -> dict[Any, int]:
        values = source.get_rows(time_ms).values()
        groups = group_by_key(Row(choose_key(factor, key_type)(value), value, time_ms) for value in values)
        return {key: compute([row.value for row in group]) for key, group in groups.items()}

    call = "count().filter(lambda count: count != 0)" if is_count else "aggregate(list, append, remove).map(digest)"
    code = f'{source.name}.group_by(choose_key({factor}, "{key_type}")).{call}'
    # While a row is written again, it is in no group for a moment.
    has_edits = any(record.topic == REFERENCE_TOPIC and record.ms > LOADED_MS for record in scope.program.records)
    is_timed = source.is_timed and not (has_edits and REFERENCE_TOPIC in source.origins)
    return Table(code=code, key_type=key_type, get_rows=get_rows, is_timed=is_timed)


@rule(Table, weight=2)
def to_stream(scope: Scope, source: Table) -> Stream:
    """The updates of a table. How often it repeats a deletion is not promised, so the programs remove these."""
    require(source.updates is not None)
    return Stream(code=f"{source.name}.to_stream().filter(has_value)", key_type=source.key_type, rows=source.updates)
