"""The rules for the stream of a topic, for operations on single records, and for timers."""

from tests.features.streams.results.functions import accept_most, choose_key, multiply, scramble
from tests.features.streams.results.operations import Row, collect_until_quiet, map_values
from tests.features.streams.results.program import STREAM_TOPICS
from tests.features.streams.results.relations import Stream, require
from tests.features.streams.results.rules import FACTORS, KEY_TYPES, Scope, rule


def read_topic(scope: Scope, topic: str) -> list[Row]:
    """Return the records of a topic in the order in which they are written."""
    records = scope.program.list_all_records()
    return [Row(record.key, record.value, record.ms) for record in records if record.topic == topic]


def format_source(scope: Scope, topic: str) -> str:
    """Return the code for the stream of a topic."""
    arguments = f'"{topic}", partitions={scope.program.partitions}'
    if scope.program.has_time_in_value(topic):
        code = f"app.stream({arguments}, timestamp=get_event_time).map(get_event_value)"
    else:
        code = f"app.stream({arguments})"
    return f"{code}.repartition()" if topic in scope.program.detours else code


@rule(topic=STREAM_TOPICS)
def stream(scope: Scope, *, topic: str) -> Stream:
    return Stream(code=format_source(scope, topic), key_type="str", rows=read_topic(scope, topic), keeps_order=True)


def derive(source: Stream, call: str, rows: list[Row]) -> Stream:
    """Return the stream of an operation that changes neither the keys nor the order."""
    return Stream(code=f"{source.name}.{call}", key_type=source.key_type, rows=rows, keeps_order=source.keeps_order)


@rule(Stream, factor=FACTORS, is_async=(False, True))
def map_stream(scope: Scope, source: Stream, *, factor: int, is_async: bool) -> Stream:
    call = f"map_async(scramble_later({factor}))" if is_async else f"map(scramble({factor}))"
    return derive(source, call, map_values(source.rows, scramble(factor)))


@rule(Stream, factor=FACTORS, is_branch=(False, True))
def filter_stream(scope: Scope, source: Stream, *, factor: int, is_branch: bool) -> Stream:
    call = f"branch(accept_most({factor}))[0]" if is_branch else f"filter(accept_most({factor}))"
    return derive(source, call, [row for row in source.rows if accept_most(factor)(row.value)])


@rule(Stream)
def flat_map(scope: Scope, source: Stream) -> Stream:
    rows = [row._replace(value=value) for row in source.rows for value in multiply(row.value)]
    return derive(source, "flat_map(multiply)", rows)


@rule(Stream, weight=2)
def repartition(scope: Scope, source: Stream) -> Stream:
    require(all(row.key is not None for row in source.rows))
    return derive(source, "repartition()", source.rows)


@rule(Stream, weight=2, factor=FACTORS, key_type=KEY_TYPES)
def select_key(scope: Scope, source: Stream, *, factor: int, key_type: str) -> Stream:
    rows = [row._replace(key=choose_key(factor, key_type)(row.value)) for row in source.rows]
    return Stream(code=f'{source.name}.select_key(choose_key({factor}, "{key_type}"))', key_type=key_type, rows=rows)


@rule(Stream, Stream, weight=2)
def merge(scope: Scope, one: Stream, other: Stream) -> Stream:
    require(one is not other and one.key_type == other.key_type)
    return Stream(code=f"{one.name}.merge({other.name})", key_type=one.key_type, rows=one.rows + other.rows)


@rule(Stream, weight=4, gap_ms=(1_000, 1_050, 3_000))
def timers(scope: Scope, source: Stream, *, gap_ms: int) -> Stream:
    """A key's total comes out `gap_ms` after its last record. A record at this very time begins the next total."""
    require(scope.is_in_time_order(source) and source.key_type != "window")
    totals = map_values(collect_until_quiet(source.rows, gap_ms), sum)
    arguments = f"add_until_quiet({gap_ms}), on_timer=forward_total{scope.idle_argument}"
    code = f"{source.name}.filter(has_value).process({arguments})"
    return Stream(code=code, key_type=source.key_type, rows=totals, is_delayed=True)
