"""What happens to records that are too late for a window."""

import math
from collections.abc import Sequence
from itertools import compress
from typing import TYPE_CHECKING

from redbroker.features.streams.advice.times import BESIDE_CLOSED_SESSION, LATE_RECORDS
from redbroker.features.streams.run.operators.sink import Sink
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stream_time import IDLE_CAUSE, QUIET_CAUSE
from redbroker.features.streams.state.timestamps import format_time
from redbroker.features.streams.state.values.passed_on import adapt_to_output

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operators.aggregation import Aggregation


def count_late(
    task: TaskContext,
    operation: str,
    records: Records,
    is_late: Sequence[bool],
    *,
    noun: str = "record",
    argument: str = "grace=",
    has_late_topic: bool = False,
) -> None:
    """Count the records for which `is_late` is true, and log a warning about the one that is furthest behind.

    The warning also names what has moved the stream time so far that this record is late. `noun` says what the
    records are, and `argument` is the one that allows them more time.
    """
    if not any(is_late):
        return
    task.counts.add(operation, "late", sum(is_late))
    if not has_late_topic:
        task.counts.note_loss("late", sum(is_late))
    late_indexes = compress(range(len(is_late)), is_late)
    furthest = max(late_indexes, key=lambda index: records.now_ms[index] - records.times_ms[index])
    time_ms = records.times_ms[furthest]
    now_ms = records.now_ms[furthest]
    cause, fix = _explain(task, time_ms, now_ms, noun, argument)
    finding = LATE_RECORDS.about(
        noun=noun,
        application=task.application_id,
        operation=operation,
        partition=task.partition,
        time=format_time(time_ms),
        stream_time=format_time(now_ms),
        cause=cause,
        distance=_format_rounded_up(now_ms - time_ms),
        fix=fix,
    )
    task.counts.warn(("late", operation), finding)


def _format_rounded_up(span_ms: int) -> str:
    """Format a duration as an argument takes it, in the largest unit of which it has at least ten."""
    for unit, unit_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000)):
        if span_ms >= 10 * unit_ms:
            return f"{math.ceil(span_ms / unit_ms)}{unit}"
    return f"{math.ceil(max(0, span_ms) / 1_000)}s"


def _explain(
    task: TaskContext, time_ms: int, now_ms: int, noun: str = "record", argument: str = "grace="
) -> tuple[str, str]:
    """Return what has moved the stream time to `now_ms`, and how to keep a record with `time_ms` from being late."""
    # The distance from the end of its window would not do for the next record that is as far behind.
    enough = _format_rounded_up(now_ms - time_ms + 1)
    more_time = f'allow more time with {argument} ("{enough}" would have been enough for this {noun})'
    cause = task.time.explain_lateness(now_ms) or "a record with that time"
    # In a silence, the stream time goes to where the next window closes. With more grace, it would only go further.
    if cause == IDLE_CAUSE:
        return cause, "raise idle= above the longest pause of the producers"
    if cause == QUIET_CAUSE:
        return cause, "set idle= to more than the longest time for which a partition gets no records"
    if now_ms > task.clock_ms:
        return cause, f"that time is in the future, so correct the clock of its producer, or {more_time}"
    if task.time.senders_wait and now_ms <= task.time.overdue_ms:
        return cause, f"if its partition was silent, set a longer idle=. If that is out of order, {more_time}"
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

    async def report(self, records: Records, is_late: Sequence[bool]) -> None:
        """Count the records for which `is_late` is true, and send them unchanged to the late topic, if any."""
        count_late(self._task, self._operation, records, is_late, has_late_topic=self._sink is not None)
        if self._sink is not None:
            await self._sink.process(records.select_where(is_late))

    def count_beside_closed_session(self, time_ms: int, now_ms: int) -> None:
        """Count a record that is aggregated, but may belong to a session that has closed, and log a warning.

        It is not sent to the late topic: a consumer that adds those records to the results would have it twice.
        """
        task = self._task
        task.counts.add(self._operation, "late")
        cause, fix = _explain(task, time_ms, now_ms)
        finding = BESIDE_CLOSED_SESSION.about(
            time=format_time(time_ms),
            operation=self._operation,
            partition=task.partition,
            stream_time=format_time(now_ms),
            cause=cause,
            fix=fix,
        )
        task.counts.warn(("closed session", self._operation), finding)
