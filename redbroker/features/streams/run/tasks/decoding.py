"""Makes a batch for operators of the records that a task has read."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import groupby, repeat
from typing import TYPE_CHECKING, Any

from redbroker.client.values.any_value import ANY, decode_untyped_column, decode_value, remove_schema_ids
from redbroker.client.values.serdes import SchemaSerde, decode_string
from redbroker.features.streams.advice.times import warn_of_unlikely_times
from redbroker.features.streams.run.functions import STOP_ITERATION_MESSAGE, call_for_each_row
from redbroker.features.streams.run.tombstones import NONE_ERRORS
from redbroker.features.streams.state.records import Headers, Records
from redbroker.features.streams.state.stream_time import remove_internal_headers
from redbroker.features.streams.state.timestamps import convert_to_epoch_ms
from redbroker.wire.schema_ids import prepend_header_id

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Source
    from redbroker.features.streams.run.references import JudgedTable
    from redbroker.features.streams.run.tasks.clocks import TimestampGuard
    from redbroker.features.streams.run.tasks.inputs import Input, Run
    from redbroker.features.streams.state.stream_time import StreamTime


async def load_schemas(runs: Sequence[Run]) -> None:
    """Load the schemas that `decode_batch` needs for these records. It waits while the registry is unavailable."""
    for task_input, records in runs:
        for serde in (task_input.source.key, task_input.source.value):
            if isinstance(serde, SchemaSerde):
                await serde.schema.load(records)


def decode_batch(runs: Sequence[Run], time: StreamTime, guard: TimestampGuard, order: Sequence[Input]) -> Records:
    """Decode the records of some topics to one batch, and move the stream time over them.

    `order` has the input of each record in the order of time, which matters if there are several runs. Raises if a
    record cannot be decoded, or has a wrong time.
    """
    keys: list[Any] = []
    values: list[Any] = []
    times_ms: list[int] = []
    headers: list[Headers] = []
    untimed: set[int] = set()  # the indexes of tombstones for which `timestamp=` has no time
    for task_input, records in runs:
        columns, untimed_indexes = _decode_run(task_input.source, records)
        untimed.update(len(keys) + index for index in untimed_indexes)
        keys += columns.keys
        values += columns.values
        times_ms += columns.times_ms
        headers += columns.headers
    guard.check(times_ms)
    first_input, raw_records = runs[0]
    segments = [(_get_time_rule(first_input), len(keys))]  # consecutive records with one rule, and how many
    if len(runs) > 1:  # from here on, the columns are in the order of time, and not in that of `runs`
        indexes = _compute_time_order(runs, order)
        all_records = [record for _, records in runs for record in records]
        raw_records = [all_records[index] for index in indexes]
        keys = [keys[index] for index in indexes]
        values = [values[index] for index in indexes]
        times_ms = [times_ms[index] for index in indexes]
        headers = [headers[index] for index in indexes]
        if untimed:
            untimed = {position for position, index in enumerate(indexes) if index in untimed}
        rules = {task_input: _get_time_rule(task_input) for task_input, _ in runs}
        segments = [(rule, len(list(group))) for rule, group in groupby(order, rules.__getitem__)]
    moving_times_ms = times_ms
    if untimed:
        if time.topic_ms:  # the time that a tombstone gets can be that of another topic
            moving_times_ms = times_ms.copy()
        _assign_stream_times(times_ms, untimed, time.seen_ms, order)
        guard.warn_of_untimed(raw_records[min(untimed)], runs)
    is_in_order = time.seen_ms <= time.complete_ms  # otherwise these records may still have to catch up
    now_ms: list[int] = []
    for (is_internal, table), count in segments:
        start = len(now_ms)  # the earlier segments have their stream times already
        span = slice(start, start + count)
        if table is not None:
            table.note_rows(times_ms[span], guard.clock_ms)
            now_ms += [max(0, time.seen_ms)] * count
        elif is_internal:
            now_ms += time.observe_internal_records(times_ms[span], headers[span])
        else:
            effective_ms = guard.compute_effective_times(runs, raw_records[span], moving_times_ms[span], time.seen_ms)
            now_ms += time.observe_records(effective_ms, raw_records[span])
    if is_in_order:
        time.complete_observed()
    return Records(keys, values, times_ms, remove_internal_headers(headers), now_ms)


def _get_time_rule(task_input: Input) -> tuple[bool, JudgedTable | None]:
    """Return whether an input is an internal topic, and its table if its rows do not move the stream time."""
    return task_input.source.internal, None if task_input.moves_time else task_input.table


def _assign_stream_times(times_ms: list[int], untimed: set[int], seen_ms: int, order: Sequence[Input]) -> None:
    """Set the times at the indexes `untimed` to the latest time before them, beginning with the stream time.

    So a deletion is never late, is never before the row that it deletes, and moves no time.
    """
    latest_ms = seen_ms
    for index, time_ms in enumerate(times_ms):
        if order[index].moves_time:
            latest_ms = max(latest_ms, time_ms)
        if index in untimed:
            times_ms[index] = latest_ms


def _decode_run(source: Source, records: Sequence[ConsumerRecord]) -> tuple[Records, list[int]]:
    """Decode the keys, values and times of one topic's records. The result has no stream times yet.

    Also return the indexes of the tombstones for which `timestamp=` has no time. Theirs is 0.
    """
    # `zip(*records)` would create an iterator for each record, and so keep the garbage collector busy.
    times_ms = [record.timestamp_ms for record in records]
    raw_keys = [record.key for record in records]
    raw_values = [record.value for record in records]
    headers = [record.headers for record in records]
    if SchemaSerde in (type(source.key), type(source.value)) and any(headers):
        # The id of a schema can be in a header. Decoders expect it in front of the data.
        if type(source.key) is SchemaSerde:
            raw_keys = list(map(prepend_header_id, raw_keys, headers, repeat("key")))
        if type(source.value) is SchemaSerde:
            raw_values = list(map(prepend_header_id, raw_values, headers, repeat("value")))
        headers = [remove_schema_ids(record_headers, source.key, source.value) for record_headers in headers]
    if source.value.decode is not ANY.decode:
        values = _decode_column("value", source.value.decode, raw_values)
    elif any(headers):  # without a declared type, headers can say how to decode
        values = list(map(decode_value, repeat(source.value), raw_values, headers))
    else:
        values = decode_untyped_column(raw_values)
    record_times_ms: Sequence[int] = times_ms
    untimed_indexes: list[int] = []
    if source.timestamp is not None:
        times, untimed_indexes = _call_timestamp(source.timestamp, values)
        for index in untimed_indexes:
            times[index] = 0
        record_times_ms = convert_to_epoch_ms(times)
        warn_of_unlikely_times(source.topic, times, record_times_ms)
    keys = _decode_column("key", source.key.decode, raw_keys)
    return Records(keys, values, record_times_ms, headers, now_ms=()), untimed_indexes


def _call_timestamp(timestamp: Callable[[Any], Any], values: Sequence[Any]) -> tuple[list[Any], list[int]]:
    """Return what `timestamp=` returns for each value, and the indexes of the tombstones for which it has no time."""
    times: list[Any] = []
    calls = map(timestamp, values)
    while len(times) < len(values):
        try:
            times.extend(calls)  # keeps the times before an error, and `calls` continues after it
        except NONE_ERRORS:
            if values[len(times)] is not None:
                raise
            times.append(None)
        else:
            if len(times) < len(values):
                raise ValueError(STOP_ITERATION_MESSAGE)
    if None not in times:
        return times, []
    return times, [index for index, time in enumerate(times) if time is None and values[index] is None]


def _compute_time_order(runs: Sequence[Run], order: Sequence[Input]) -> list[int]:
    """Return the indexes that put the records of all runs, concatenated, into the order of time.

    `order` has the input of each record in the order of time. The records of one input keep their order.
    """
    indexes_by_input: dict[Input, deque[int]] = {task_input: deque() for task_input, _ in runs}
    start = 0
    for task_input, records in runs:
        indexes_by_input[task_input] += range(start, start + len(records))
        start += len(records)
    return [indexes_by_input[task_input].popleft() for task_input in order]


def _decode_column(part: str, decode: Callable[[bytes | None], Any], data: Sequence[bytes | None]) -> list[Any]:
    """Decode all keys or all values; `part` says which. If one is not UTF-8, raises a ValueError that names the fix."""
    try:
        if decode is decode_string:
            with suppress(TypeError):  # one is None. Otherwise, no Python code runs for each record
                return call_for_each_row(bytes.decode, data)
        return call_for_each_row(decode, data)
    except UnicodeDecodeError as error:
        raise ValueError(
            f"its {part} is not text: {error}. Fix: correct the record, or declare {part}=bytes for the topic"
        ) from None
