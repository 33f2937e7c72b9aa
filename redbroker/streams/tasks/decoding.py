"""Makes a batch for operators of the records that a task has read."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import groupby, repeat
from typing import TYPE_CHECKING, Any

from redbroker.streams.functions import call_each
from redbroker.streams.records import Headers, Records
from redbroker.streams.stream_time import without_time
from redbroker.streams.timestamps import in_ms_since_1970
from redbroker.streams.values.any_value import ANY, decode_value, without_ids
from redbroker.streams.values.serdes import SchemaSerde
from redbroker.wire.schema_ids import with_id

if TYPE_CHECKING:
    from redbroker.streams.stream_time import StreamTime
    from redbroker.streams.tasks.clocks import Clocks
    from redbroker.streams.tasks.inputs import Input, Run


async def load_schemas(runs: Sequence[Run]) -> None:
    """Wait for the schemas that `decoded` needs for these records."""
    for each, records in runs:
        for serde in (each.source.key, each.source.value):
            if isinstance(serde, SchemaSerde):
                await serde.schema.load(records)


def decoded(runs: Sequence[Run], time: StreamTime, clocks: Clocks, order: Sequence[Input] = ()) -> Records:
    """The records of some topics. Raises if one of them is wrong.

    order   the topic of each record, if there are several runs: see `Interleaved`
    """
    keys: list[Any] = []
    values: list[Any] = []
    times_ms: list[int] = []
    headers: list[Headers] = []
    for each, records in runs:
        source = each.source
        _, _, _, stored_ms, raw_keys, raw_values, some_headers, _ = zip(*records, strict=True)
        if SchemaSerde in (type(source.key), type(source.value)) and any(some_headers):
            raw_keys, raw_values = (
                tuple(map(with_id, data, some_headers, repeat(part))) if type(serde) is SchemaSerde else data
                for part, serde, data in (("key", source.key, raw_keys), ("value", source.value, raw_values))
            )
            some_headers = tuple(without_ids(each, source.key, source.value) for each in some_headers)
        if source.value.decode is ANY.decode and any(some_headers):
            some_values = list(map(decode_value, repeat(source.value), raw_values, some_headers))
        else:
            some_values = _decode("value", source.value.decode, raw_values)
        times_ms += (
            stored_ms if source.timestamp is None else in_ms_since_1970(call_each(source.timestamp, some_values))
        )
        keys += _decode("key", source.key.decode, raw_keys)
        values += some_values
        headers += some_headers
    clocks.check(times_ms)
    kinds = [(runs[0][0].source.internal, len(keys))]
    read = runs[0][1]
    if len(runs) > 1:  # from here on, the columns are in the order of time, and not in that of `runs`
        places = _places(runs, order)
        columns: list[list[Any]] = [keys, values, times_ms, headers, [one for _, some in runs for one in some]]
        keys, values, times_ms, headers, read = ([each[at] for at in places] for each in columns)
        kinds = [(kind, len(list(some))) for kind, some in groupby(each.source.internal for each in order)]
    now_ms: list[int] = []
    for is_internal, count in kinds:
        at = slice(len(now_ms), len(now_ms) + count)
        if is_internal:
            now_ms += time.of_internal_records(times_ms[at], headers[at])
        else:
            now_ms += time.of_records(clocks.moves(runs, read[at], times_ms[at], time.seen_ms), read[at])
    return Records(keys, values, times_ms, without_time(headers), now_ms)


def _places(runs: Sequence[Run], order: Sequence[Input]) -> list[int]:
    """Where the first record is among those of all runs, the second, …"""
    found: dict[Input, deque[int]] = {each: deque() for each, _ in runs}
    first = 0
    for each, records in runs:
        found[each] += range(first, first := first + len(records))
    return [found[each].popleft() for each in order]


def _decode(part: str, decode: Callable[[bytes | None], Any], data: Sequence[bytes | None]) -> list[Any]:
    """Decode all keys or all values."""
    try:
        return call_each(decode, data)
    except UnicodeDecodeError as error:
        raise ValueError(
            f"its {part} is not text: {error}. Fix: correct the record, or declare {part}=bytes for the topic"
        ) from None
