"""Runs the operators of a task, for batches of records and for what is due, and finds what has failed.

    process ──► the operators succeed: accept
       └──────► one raises: roll back, and process both halves, until one record remains

This record is then skipped or becomes a dead letter, or only its failing results do (left_out.py). Or
it holds the task until it succeeds (run/holds.py).
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.base.tracebacks import release_frames
from redbroker.base.types import split_into_chunks
from redbroker.features.streams.advice.blocked_idle import BlockedIdle
from redbroker.features.streams.run.batch_size import TooManyResults
from redbroker.features.streams.run.failures import TaskFailure
from redbroker.features.streams.run.functions import treat_cancel_as_failure
from redbroker.features.streams.run.tasks.dead_letters import add_origin_headers
from redbroker.features.streams.run.tasks.decoding import decode_batch, load_schemas
from redbroker.features.streams.run.tasks.inputs import Input, Interleaved, Run
from redbroker.features.streams.run.tasks.pipeline import STEP_RESULTS_MAX
from redbroker.features.streams.storage.stored_task import StateError

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.tasks.clocks import TimestampGuard
    from redbroker.features.streams.run.tasks.committer import Committer
    from redbroker.features.streams.run.tasks.input_buffer import InputBuffer
    from redbroker.features.streams.run.tasks.mixed import MixedBatches
    from redbroker.features.streams.run.tasks.operator_context import OperatorContext
    from redbroker.features.streams.run.tasks.pipeline import Pipeline
    from redbroker.features.streams.state.records import Records


CHUNKS_IF_TOO_MANY = 8
"""Into so many chunks a batch is divided if it has too many results."""
QUIET_STEPS_MAX = 100
"""Due times that a quiet partition passes between two commits."""


class Spans(Protocol):
    """Traces what a task processes."""

    @property
    def are_recorded(self) -> bool:
        """Whether tracing is on."""

    def trace_batch(self, runs: Sequence[Run]) -> contextlib.AbstractContextManager[Sequence[Run]]:
        """Return a context manager that runs its block in the tracing span of a batch.

        It yields the runs, whose records now have the tracing headers that their results must carry.
        """


class Processor:
    """Processes the batches of one task, so that each has all its effects or none.

    on_progress   is called whenever work was accepted
    """

    def __init__(
        self,
        context: OperatorContext,
        pipeline: Pipeline,
        buffer: InputBuffer,
        committer: Committer,
        *,
        clock: Callable[[], int],
        timestamp_guard: TimestampGuard,
        spans: Spans | None,
        on_progress: Callable[[], None],
    ) -> None:
        self._context = context
        self._pipeline = pipeline
        self._buffer = buffer
        self._committer = committer
        self._clock = clock
        self._timestamp_guard = timestamp_guard
        self._spans = spans
        self._on_progress = on_progress
        self._has_awaited_topic = any(source.is_awaited for source in context.subtopology.sources)
        self._blocked_idle = BlockedIdle(pipeline.idle_ms, context.counts, context.partition)
        self._last_record_ms = -1  # the stream time at the last record that was decoded

    # --- records -------------------------------------------------------------------------------------------------

    async def process(self, runs: Sequence[Run], *, is_retry: bool = False) -> None:
        """Process records as one batch, and mark them as done. A record that fails changes nothing.

        A batch that fails is divided until the record is found; the others are processed. If that record holds the
        task, this returns only when it has succeeded. `is_retry` says that this single record is tried a second time,
        with any number of results.
        """
        await load_schemas(runs)
        await self._repeat_until_done(partial(self._process_once, runs, is_retry=is_retry))

    async def _process_once(self, runs: Sequence[Run], *, is_retry: bool) -> None:
        """Make one attempt of `process`. If it raises TaskFailure or StateError, none of the records is done."""
        failure = await self._try_batch(runs, can_divide=not is_retry)
        if failure is not None:
            has_too_many = isinstance(failure, TooManyResults)
            task_input, records = runs[0]
            if len(runs) > 1 or len(records) > 1:
                release_frames(failure)
                for chunk in split_runs(runs, CHUNKS_IF_TOO_MANY if has_too_many else 2):
                    if has_too_many:
                        await self._committer.begin_commit()
                    await self.process(chunk)
                return
            if not is_retry and await self._does_due_work_fail(self._last_record_ms):
                # The record may be fine, because the timers and windows that are due before it fail without it, too.
                # Handle these first, with commits of their own, and then retry the record.
                release_frames(failure)
                time = self._context.time
                due_ms = time.cap_due_time(self._last_record_ms)
                time.seen_ms = max(time.seen_ms, due_ms)  # what closes stays closed, also if the record fails
                await self.advance(due_ms)
                await self.process(runs, is_retry=True)
                return
            if has_too_many:  # a single record cannot be divided, so retry it without a limit on its results
                await self.process(runs, is_retry=True)
                return
            await self._handle_failed_record(task_input, records[0], failure)
            release_frames(failure)
        else:
            self._blocked_idle.note_success()
        self._buffer.mark_done(runs)
        self._accept()

    async def _try_batch(self, runs: Sequence[Run], *, can_divide: bool) -> Exception | None:
        """Pass records through the operators. If that fails, undo it and return the error. Raises only StateError."""
        order = _list_record_inputs(runs)
        self._begin_batch(can_divide=can_divide)
        try:
            if self._spans is not None and self._spans.are_recorded:
                with self._spans.trace_batch(runs) as traced_runs, treat_cancel_as_failure():
                    await self._run_operators(traced_runs, order)
            else:
                with treat_cancel_as_failure():
                    await self._run_operators(runs, order)
        except StateError:
            raise
        except Exception as error:
            self._context.state.roll_back()
            return error
        return None

    async def _run_operators(self, runs: Sequence[Run], order: Sequence[Input]) -> None:
        """Decode records, and pass them through all operators: together, or one by one if the topology needs that.

        `order` has the input of each record. Raises whatever fails, and undoes nothing.
        """
        context = self._context
        self._buffer.raise_if_broken(runs)
        batch = decode_batch(runs, context.time, self._timestamp_guard, order)
        # If the task writes or reads an internal topic, records carry their origin in a header, for dead letters.
        if (context.failures.continues or context.references.needs_origins) and (
            self._pipeline.sink_delays or any(task_input.source.internal for task_input, _ in runs)
        ):
            batch = add_origin_headers(runs, order, batch)
        self._last_record_ms = batch.now_ms[-1]
        for task_input, records in runs:
            context.counts.add(task_input.source.node.name, "records", len(records))
        task_input, _ = runs[-1]  # there is only one run, unless `mixed` processes several topics together
        mixed = self._pipeline.mixed
        if mixed and len(order) > 1 and (len(runs) > 1 or task_input.one_by_one or mixed.windows):
            await self._run_mixed(mixed, order, batch)
        elif task_input.one_by_one:
            for record in batch.split_into_single():
                await self._advance_before(record.now_ms[0])
                await task_input.operator.process(record)
        elif len(context.inputs.by_topic) > 1 or self._pipeline.due_order.has_steps:
            await self._run_between_due_times(task_input, batch)
        else:
            await task_input.operator.process(batch)

    async def _run_between_due_times(self, task_input: Input, batch: Records) -> None:
        """Process records of one topic, in chunks within which no timer or expiry of another topic is due."""
        cap_due_time = self._context.time.cap_due_time
        now_ms = batch.now_ms
        start = 0
        while start < len(now_ms):
            await self._advance_before(now_ms[start])
            end_ms = self._pipeline.due_order.find_batch_end_ms(task_input.source.node)
            end = len(now_ms)
            if end_ms < math.inf:
                end = next((index for index in range(start + 1, end) if cap_due_time(now_ms[index]) >= end_ms), end)
            chunk = batch if end - start == len(now_ms) else batch.select_range(start, end)
            await task_input.operator.process(chunk)
            start = end

    async def _run_mixed(self, mixed: MixedBatches, order: Sequence[Input], batch: Records) -> None:
        """Process records of several topics together, in chunks within which no window closes."""
        start = 0
        while start < len(order):
            await self._advance_before(batch.now_ms[start])
            end = mixed.find_chunk_end(batch.now_ms, start, self._pipeline.next_due_ms)
            await mixed.process(order[start:end], batch.select_range(start, end))
            start = end

    async def _advance_before(self, now_ms: int) -> None:
        """Do all that is due before the record with this stream time, as a part of the current batch."""
        due_ms = self._context.time.cap_due_time(now_ms)
        # -infinity stands for work that is sent in chunks with commits between them. It is not done within a batch.
        while -math.inf < self._pipeline.next_due_ms <= due_ms:
            has_more = await self._pipeline.advance(due_ms)
            if not has_more:
                return

    async def _does_due_work_fail(self, now_ms: int) -> bool:
        """Try the timers and windows that are due before a record with the stream time `now_ms`, and undo their work.

        Return whether that work has failed, or had too many results.
        """
        self._context.batch.begin(can_divide=True)
        try:
            with treat_cancel_as_failure():
                await self._advance_before(now_ms)
        except StateError:
            raise
        except Exception:
            return True
        finally:
            self._context.state.roll_back()
        return False

    async def _handle_failed_record(self, task_input: Input, record: ConsumerRecord, error: Exception) -> None:
        """Skip a failed record or make a dead letter of it. Otherwise raise TaskFailure.

        If the task has joins or groups, the record is first processed again without the results that fail. If that
        works, only these results are reported.
        """
        context = self._context
        source = task_input.source
        failure: Exception | None = error
        try:
            if context.left_out.guarded:  # some operators can leave out single results
                process_record = partial(self._run_operators, [(task_input, [record])], [task_input])
                await self._repeat_without_failed(process_record, source.node)
                failure = None
        except StateError:
            raise
        except Exception as repeated_error:
            failure = repeated_error
            context.state.roll_back()
        if failure is None:
            await context.dead_letters.report_left_out(context.left_out.results, cause=(source, record))
            self._blocked_idle.note_success()
        else:
            await context.dead_letters.report_record(source, record, failure)
            context.wait.note_failure(record)
            if self._pipeline.next_due_ms < math.inf:
                self._blocked_idle.note_failure(source.topic, self._clock(), context.time.seen_ms)
        self._buffer.forget_broken(record)

    # --- what is due ---------------------------------------------------------------------------------------------

    def apply_upstream_limits(self) -> None:
        """Update the stream time's limits: by tasks upstream, by records behind later ones, and by partitions."""
        time = self._context.time
        time.apply_pending_limit(self._buffer.read_to)
        time.postponed_ms = self._context.inputs.postponed_ms
        time.held_ms = min([time.held_upstream.time_ms, *time.postponed_ms.values()])
        self._context.wait.update_complete_ms()

    def advance_time(self, taken_ms: int | None = None) -> int:
        """Move the stream time as far as the tasks upstream and the waiting records allow, and return it.

        `taken_ms` is the time of a record that was taken from the inputs, and is not processed yet.
        """
        self.apply_upstream_limits()
        time = self._context.time
        is_quiet = time.follow_ms > time.seen_ms
        follows_others = is_quiet or self._has_awaited_topic or time.fastest_upstream_ms > time.seen_ms
        next_record_ms = self._context.inputs.next_ms if follows_others else math.inf
        if taken_ms is not None and taken_ms >= 0:  # before the first record, the stream time is -1
            next_record_ms = min(next_record_ms, taken_ms)
        seen_before_ms = time.seen_ms
        if is_quiet:
            time.follow_others(self._pipeline.held_results.next_result_ms, next_record_ms)
            self._context.wait.update_complete_ms()
        now_ms = time.advance(next_record_ms)
        if time.seen_ms > seen_before_ms:
            time.note_followed(time.seen_ms - seen_before_ms, self._clock())
        return now_ms

    async def advance(self, taken_ms: int | None = None) -> None:
        """Do all that is due by time, such as timers and closing windows, in chunks, and begin a commit after each.

        The first commit also stores the records that were processed before. With `taken_ms`, the time of a record that
        was taken but is not processed yet, do what is due before this record. Results that fail are left out, or hold
        the task until they succeed.
        """
        has_more = True
        while has_more:
            has_more = await self._repeat_until_done(partial(self._advance_once, taken_ms))
            self._accept()
            await self._committer.begin_commit()

    async def _advance_once(self, taken_ms: int | None) -> bool:
        """Make one attempt at a chunk of what is due. Return whether more may be due."""
        self._begin_batch(can_divide=False)
        try:
            with treat_cancel_as_failure():
                return await self._advance_chunk(taken_ms)
        except StateError:
            raise
        except Exception:
            self._context.state.roll_back()
        return await self._advance_without_failed(taken_ms)

    async def _advance_chunk(self, taken_ms: int | None) -> bool:
        """Do as much of what is due as belongs into one commit. Return whether more may be due.

        A quiet partition follows the others from one due time to the next, and does not need a commit for each.
        """
        time = self._context.time
        for _ in range(QUIET_STEPS_MAX):
            if await self._pipeline.advance(self._advance_to_due_time(taken_ms)):
                return True
            if time.follow_ms <= time.seen_ms or self._context.batch.result_count >= STEP_RESULTS_MAX:
                break
            if not time.seen_ms < self._pipeline.held_results.next_result_ms <= time.follow_ms:
                break
        return False

    def _advance_to_due_time(self, taken_ms: int | None) -> int:
        """Move the stream time, and return up to when work is due: at least up to the record that was taken."""
        now_ms = self.advance_time(taken_ms)
        return now_ms if taken_ms is None else max(taken_ms, now_ms)

    async def _advance_without_failed(self, taken_ms: int | None) -> bool:
        """Do one chunk of what is due without the results that fail, and report these, or raise TaskFailure.

        Return whether more may be due.
        """
        left_out = self._context.left_out

        async def advance_one_by_one() -> bool:
            return await self._pipeline.advance(self._advance_to_due_time(taken_ms), left_out)

        try:
            has_more = await self._repeat_without_failed(advance_one_by_one, source_node=None)
        except TaskFailure, StateError:
            raise
        except Exception as error:  # no single result is to blame, so none can be skipped
            raise TaskFailure("A timer or window cannot be processed", error, remedy="Correct the function.") from None
        await self._context.dead_letters.report_left_out(left_out.results, cause=None)
        return bool(has_more)

    # --- undoing and accepting -----------------------------------------------------------------------------------

    async def _repeat_without_failed(self, work: Callable[[], Awaitable[Any]], source_node: Node | None) -> Any:
        """Undo and repeat work that has failed, until all results that fail are left out. Return its last result.

        Each attempt adds the results that fail to `left_out.failed`, and the next attempt leaves them out.
        `source_node` is the source of the record that is processed; None for the work of timers and windows.
        """
        left_out = self._context.left_out
        left_out.failed = {}
        left_out.source = source_node
        try:
            while True:
                self._context.state.roll_back()
                self._begin_batch(can_divide=False)
                left_out.begin_repetition()
                with treat_cancel_as_failure():
                    result = await work()
                if left_out.is_complete:
                    return result
        finally:
            left_out.failed = None

    async def _repeat_until_done[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `work`. While that raises TaskFailure or StateError, hold the task, and repeat it."""
        try:
            return await work()
        except (TaskFailure, StateError) as error:
            first_error = error

        async def try_again() -> T:
            self._context.clock_ms = self._clock()
            return await work()

        return await self._context.holds.repeat(try_again, first_error, undo=self._commit_before_failure)

    async def _commit_before_failure(self) -> None:
        """Undo the failed work, and store and deliver what was done before it.

        If another process has taken the task over, the failure may come from outdated state, and not from the record.
        In that case the commit raises, and its error replaces the failure.
        """
        self._context.state.roll_back()
        await self._committer.commit_and_wait()
        await self._committer.flush()

    def _begin_batch(self, *, can_divide: bool) -> None:
        """Remember the stream time for a rollback, and count results from 0."""
        self._context.state.begin_batch()
        self._context.batch.begin(can_divide=can_divide)

    def _accept(self) -> None:
        """Keep the changes of the current batch for the next commit."""
        self._committer.has_changes = True
        self._on_progress()
        self._context.state.accept()


def _list_record_inputs(runs: Sequence[Run]) -> Sequence[Input]:
    """Return the input of each record, in the order in which the records are processed."""
    if isinstance(runs, Interleaved):
        return runs.order
    order: list[Input] = []
    for task_input, records in runs:
        order += [task_input] * len(records)
    return order


def split_runs(runs: Sequence[Run], chunk_count: int) -> Iterator[Sequence[Run]]:
    """Yield up to `chunk_count` batches, in the order of time: of whole runs, or of the records of a single run."""
    if len(runs) > 1:
        if isinstance(runs, Interleaved):
            runs = runs.split_in_time_order()
        yield from split_into_chunks(runs, math.ceil(len(runs) / chunk_count))
        return
    [(task_input, records)] = runs
    for chunk in split_into_chunks(records, math.ceil(len(records) / chunk_count)):
        yield [(task_input, chunk)]
