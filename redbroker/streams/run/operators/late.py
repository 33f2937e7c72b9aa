"""What happens to records that are too late for a window."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.streams.advice.times import BESIDE_CLOSED_SESSION, LATE_RECORDS
from redbroker.streams.run.operators.sink import Sink
from redbroker.streams.state.records import Records
from redbroker.streams.state.stream_time import IDLE_CAUSE
from redbroker.streams.state.timestamps import format_time
from redbroker.streams.state.values.passed_on import adapt_to_output

if TYPE_CHECKING:
    from redbroker.streams.run.context import TaskContext
    from redbroker.streams.run.operators.aggregation import Aggregation


def count_late(
    task: TaskContext,
    operation: str,
    records: Records,
    is_late: Sequence[bool],
    *,
    noun: str = "record",
    argument: str = "grace=",
    find_end_ms: Callable[[int], int] | None = None,
) -> None:
    """Count the records for which `is_late` is true, and log a warning about the first of them.

    The warning also names what has moved the stream time so far that this record is late. `noun` says what the
    records are, and `argument` is the one that allows them more time. That counts from the time of a record, or
    from what `find_end_ms` returns for it.
    """
    if not any(is_late):
        return
    first_index = is_late.index(True)
    late_count = sum(is_late)
    now_ms = records.now_ms[first_index]
    task.counts.add(operation, "late", late_count)
    cause, fix = _explain(task, now_ms, argument)
    time_ms = records.times_ms[first_index]
    end_ms = time_ms if find_end_ms is None else find_end_ms(time_ms)
    enough = _format_longer_than(now_ms - end_ms)
    finding = LATE_RECORDS.about(
        noun=noun,
        application=task.application_id,
        operation=operation,
        partition=task.partition,
        time=format_time(time_ms),
        stream_time=format_time(now_ms),
        cause=cause,
        fix=f'{fix} ("{enough}" would have been enough for this {noun})',
    )
    task.counts.warn(("late", operation), finding)


def _format_longer_than(span_ms: int) -> str:
    """Return the next longer duration in whole seconds, or in minutes if it is long, as an argument takes it."""
    seconds = max(0, span_ms) // 1_000 + 1
    return f"{seconds}s" if seconds < 600 else f"{math.ceil(seconds / 60)}m"


def _explain(task: TaskContext, now_ms: int, argument: str = "grace=") -> tuple[str, str]:
    """Return what has moved the stream time to `now_ms`, and how to keep that from making records late."""
    more_time = f"allow more time with {argument}"
    if now_ms <= task.time.released_ms:
        return "records that could not wait any longer for a slower task", f"speed up that task, or {more_time}"
    cause = task.time.describe_cause(now_ms) or "a record with that time"
    if cause == IDLE_CAUSE:
        return cause, f"raise idle=, or {more_time}"
    if now_ms > task.clock_ms:
        return cause, f"that time is in the future, so correct the clock of its producer, or {more_time}"
    return cause, f"send records in the order of their times, or {more_time}"


class LateRecords:
    """Counts late records, and sends them to the topic for them, if there is one."""

    def __init__(self, task: TaskContext, aggregation: Aggregation) -> None:
        self._task = task
        self._operation = aggregation.store
        self._sink: Sink | None = None
        if aggregation.late_topic is not None:
            key = aggregation.key.adapt_for_other_apps()
            types = task.plan.types
            if aggregation.value is types.value:
                value = adapt_to_output(types.output, types.value)
            else:
                value = aggregation.value.adapt_for_other_apps()
            self._sink = Sink(task, aggregation.late_topic, key, value)

    async def report(
        self, records: Records, is_late: Sequence[bool], find_end_ms: Callable[[int], int] | None = None
    ) -> None:
        """Count the records for which `is_late` is true, and send them unchanged to the late topic, if any."""
        count_late(self._task, self._operation, records, is_late, find_end_ms=find_end_ms)
        if self._sink is not None:
            await self._sink.process(records.select_where(is_late))

    def count_beside_closed_session(self, time_ms: int, now_ms: int) -> None:
        """Count a record that is aggregated, but may belong to a session that has closed, and log a warning.

        It is not sent to the late topic: a consumer that adds those records to the results would have it twice.
        """
        task = self._task
        task.counts.add(self._operation, "late")
        cause, fix = _explain(task, now_ms)
        finding = BESIDE_CLOSED_SESSION.about(
            time=format_time(time_ms),
            operation=self._operation,
            partition=task.partition,
            stream_time=format_time(now_ms),
            cause=cause,
            fix=fix,
        )
        task.counts.warn(("closed session", self._operation), finding)
