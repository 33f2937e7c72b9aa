"""One task: processes one partition of a subtopology.

    InputBuffer ──► Processor.process ──► Processor.advance ──► Committer ──► Commits
    what was read   a batch of records    what is due then                    stores and delivers

`Task` creates these parts, and has the loop that calls them. While there is no work, it waits in its `Waiter`. The
operators are in the `Pipeline`, and share an `OperatorContext`. The next records are processed while Redis stores a
commit.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.troubles import Owner, Troubles
from redbroker.features.streams.advice.compacted_rows import load_compaction_checks
from redbroker.features.streams.advice.key_layouts import KeyLayoutCheck
from redbroker.features.streams.advice.partitioners import PartitionerCheck
from redbroker.features.streams.plan.waits import Waits
from redbroker.features.streams.run.batch_size import Turns
from redbroker.features.streams.run.counts import Counts
from redbroker.features.streams.run.failures import Failures
from redbroker.features.streams.run.holds import Holds
from redbroker.features.streams.run.key_examples import KeyExamples
from redbroker.features.streams.run.outputs.ahead import SentAhead
from redbroker.features.streams.run.outputs.outputs import Outputs
from redbroker.features.streams.run.references import References
from redbroker.features.streams.run.tasks.clocks import TimestampGuard
from redbroker.features.streams.run.tasks.commits import Commits, Position
from redbroker.features.streams.run.tasks.committer import Committer
from redbroker.features.streams.run.tasks.input_buffer import InputBuffer
from redbroker.features.streams.run.tasks.inputs import LIVE_MS, Input, Inputs, Run
from redbroker.features.streams.run.tasks.left_out import LeftOut
from redbroker.features.streams.run.tasks.left_rows import LEFT_OUT_STORE, LeftOutRows
from redbroker.features.streams.run.tasks.operator_context import OperatorContext
from redbroker.features.streams.run.tasks.parked_records import read_chunk
from redbroker.features.streams.run.tasks.partition_wait import PartitionWait
from redbroker.features.streams.run.tasks.pipeline import Pipeline
from redbroker.features.streams.run.tasks.processor import Processor, Spans
from redbroker.features.streams.run.tasks.sorted_input import SortedInput
from redbroker.features.streams.run.tasks.timed_input import TimedInput
from redbroker.features.streams.run.tasks.waiter import Waiter
from redbroker.features.streams.state.silence import Partition
from redbroker.features.streams.state.stored_waits import WAIT_FIELD, encode_wait
from redbroker.features.streams.state.stores.cache import CacheLimit
from redbroker.features.streams.state.stores.task_state import TaskState
from redbroker.features.streams.state.stream_time import StreamTime
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.streams.storage.stored_task import StateReads, make_lost_commits_error

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Node, Source, Subtopology
    from redbroker.features.streams.run.clock import Clock
    from redbroker.features.streams.state.stores.state import State


class Task:
    """One task of an application in this process: `open` it, `add` records while it runs, then `close` it."""

    # `open` creates these, because they continue with what Redis has.
    context: OperatorContext
    _pipeline: Pipeline
    _buffer: InputBuffer
    _committer: Committer
    _processor: Processor
    _waiter: Waiter

    def __init__(
        self,
        engine: Engine,
        application_id: str,
        subtopology: Subtopology,
        partition: int,
        clock: Clock,
        failures: Failures | None = None,
        counts: Counts | None = None,
        cache: CacheLimit | None = None,
        turns: Turns | None = None,
        spans: Spans | None = None,
        overtakable: Collection[Node] = (),
        waits: Waits | None = None,
        troubles: Troubles | None = None,
    ) -> None:
        self._troubles = troubles or Troubles()
        self.waits = waits or Waits()
        self._engine = engine
        self._application_id = application_id
        self.subtopology = subtopology
        self.partition = partition
        self._clock = clock
        self._failures = failures or Failures()
        self.counts = counts or Counts()
        self._cache = cache or CacheLimit()
        self._turns = turns or Turns()
        self._spans = spans
        self._overtakable = overtakable
        self.keys = TaskKeys(
            engine.settings.key_prefix, application_id, subtopology.name, partition, subtopology.stored_as
        )
        self._state_parts: dict[bytes, State] = {b"counts": self.counts}  # all that a commit stores, by Redis key
        self.commits = Commits(
            engine, self.keys, self._state_parts, self.counts.total, self._troubles, Owner(application_id)
        )
        self.holds = Holds(
            (subtopology.name, partition),
            self._failures,
            clock,
            announce=partial(self.commits.mark, "failed"),
            on_end=self._resume_reading,
        )
        self.has_held_sender = False
        """Whether a task upstream was held or paused, when that was last looked at."""
        self._on_room: Callable[[str], None] = lambda topic: None
        self._cached_store_count = 0  # its stores that have a share of the cache
        self._is_open = False
        self._has_lost_commits = False
        self._fastest_ms = -1  # see `share_time`; -1 once `run` has taken it
        self._awaited: dict[int, Partition | None] = {}  # by the length of the wait

    def __repr__(self) -> str:
        name = f"{self.subtopology.name}:{self.partition} of {self._application_id}"
        if not self._is_open:
            return f"<Task {name}: not open>"
        if self._waiter.is_blocked:
            state = "blocked"
        elif self._waiter.is_working:
            state = "busy"
        else:
            state = "idle"
        return (
            f"<Task {name}: {state}, commit {self.commits.number}, {len(self.inputs)} waiting records,"
            f" {self.commits.undelivered} undelivered batches>"
        )

    @property
    def awaited_topics(self) -> list[str]:
        """The internal topics for which this task waits: its stream time must not pass that of their senders."""
        return [source.topic for source in self.subtopology.sources if source.is_awaited]

    @property
    def holds_results(self) -> bool:
        """Whether it holds back results for an internal topic, so that it may have to follow the time of others."""
        return any(due_ms < math.inf for due_ms in self._pipeline.held_results.compute_due_ms().values())

    @property
    def next_result_ms(self) -> float:
        """The stream time before which none of the results that it holds back is due; infinite if it has none."""
        return self._pipeline.held_results.next_result_ms

    @property
    def next_shared_timer_ms(self) -> float:
        """The time before which none of the timers is due that go by the fastest task; infinite if it has none."""
        return self._pipeline.next_shared_timer_ms

    @property
    def inputs(self) -> Inputs:
        """The records that were read and not processed."""
        return self.context.inputs

    @property
    def time(self) -> StreamTime:
        """The stream time."""
        return self.context.time

    @property
    def wait(self) -> PartitionWait:
        """What keeps the stream time behind the partitions that can still send events."""
        return self.context.wait

    @property
    def latest_ms(self) -> int:
        """The latest time that the task knows, from its own records or from other tasks."""
        return max(self.time.seen_ms, self.time.fastest_upstream_ms, self.inputs.latest_ms)

    @property
    def idle_deadline_ms(self) -> float:
        """The time of the clock at which `idle=` would move the stream time; infinite if it would not."""
        return self._waiter.compute_idle_deadline()

    @property
    def has_waiting_result(self) -> bool:
        """Whether a result would be due, if the task did not wait for a partition."""
        return self.time.now_ms < self.next_result_ms <= self.time.reached_ms

    @property
    def has_waiting_records(self) -> bool:
        """Whether the task has records, and takes none while it waits for a partition."""
        return self._waiter.has_waited and self.wait.awaited is not None

    @property
    def awaits_held_task(self) -> bool:
        """Whether the task has records, and takes none while a failure holds another task."""
        return self._waiter.has_waited and (self.has_held_sender or self.ahead.awaits_held_task)

    @property
    def is_resting(self) -> bool:
        """Whether the task has done all that it can do while a failure holds another task."""
        return self.awaits_held_task and self._waiter.is_resting and not self.commits.is_running

    @property
    def ahead(self) -> SentAhead:
        """How far the task is ahead of the others that send to the same internal topics."""
        return self._committer.ahead

    @property
    def is_busy(self) -> bool:
        """Whether it has something to process, to store or to deliver."""
        return self._waiter.is_busy

    @property
    def activity_marker(self) -> tuple[int, int]:
        """A value that changes whenever the task is woken or commits."""
        return self._waiter.wake_count, self.commits.number

    @property
    def waits_for_others(self) -> bool:
        """Whether the task depends on the progress of other tasks now.

        That is so if its records must wait, if it has sent far more than the other senders to an internal topic, or if
        its timers or windows would be due once the tasks upstream advance.
        """
        waiter = self._waiter
        if waiter.is_blocked or self.ahead.is_large:
            return True
        return bool(self.awaited_topics) and (waiter.is_held_back or self.has_waiting_result)

    @property
    def backoff_s(self) -> float:
        """How long the task may wait before it looks at the other tasks again. It grows while the task is blocked."""
        return self._waiter.backoff_s

    # --- opening -------------------------------------------------------------------------------------------------

    async def open(
        self,
        owner: str,
        at_end: Callable[[str], bool],
        read_to: Callable[[str], int] = lambda topic: -1,
        read_epoch: Callable[[str], int] = lambda topic: -1,
    ) -> Mapping[str, Position | None]:
        """Become the owner in Redis, and prepare to continue after the last commit.

        Return where to read each topic; None if the task has read nothing of it.

        at_end       returns whether all records of a topic were added
        read_to      returns the offset after these records, and after the markers of transactions that follow
        read_epoch   returns the leader epoch of that offset
        """
        compaction_checks = await load_compaction_checks(self._engine, self.subtopology, self.partition)
        fields = await self.commits.take(owner, self._engine.producer_ids.new_transactional())
        context = await self._create_context(fields)
        self.context = context
        examples = KeyExamples(self.keys.task, fields, self._clock.now_ms, self._get_offset)
        self._state_parts[b"examples"] = examples
        pipeline = Pipeline(self.subtopology, context, self._overtakable, examples)
        self._pipeline = pipeline
        if self.waits.shares_time:
            pipeline.share_timers()
        graces = pipeline.create_graces(self.keys.task, lambda: self.commits.number)
        await graces.restore(self.subtopology, fields)
        context.state.accept()  # what the operators have changed for a longer grace
        self._state_parts[b"graces"] = graces
        self._cached_store_count = sum(len(node.stores) for node in self.subtopology.nodes)
        self._cache.store_count += self._cached_store_count

        inputs = [self._create_input(source, fields, at_end) for source in self.subtopology.sources]
        self._sorted_inputs = [task_input for task_input in inputs if isinstance(task_input, SortedInput)]
        context.inputs = Inputs(inputs, at_end, context.time, self._clock.now_ms, read_to)
        context.wait = PartitionWait(
            self.waits,
            context.inputs,
            context.time,
            fields,
            clock=self._clock.now_ms,
            read_to=read_to,
            held_results=pipeline.held_results,
        )
        topics = context.inputs.by_topic
        leader_epochs = {topic: int(fields.get(f"epoch {topic}", -1)) for topic in topics}
        task_count = max(self._list_partition_counts(topics))
        partitioner_check = PartitionerCheck(self.subtopology, task_count, self.keys.task, fields.get("partitioner"))
        self._state_parts[b"partitioner"] = partitioner_check
        self._buffer = InputBuffer(context.inputs, leader_epochs, read_to, read_epoch, partitioner_check)
        self._key_layout_check = KeyLayoutCheck(self.subtopology, task_count)
        self._compaction_checks = compaction_checks
        self._next_offsets = {topic: task_input.offset or 0 for topic, task_input in topics.items()}

        shares_time = any(count > 1 for count in self._list_partition_counts(pipeline.sink_delays))
        guard = TimestampGuard(self._clock.now_ms, self._failures.after_max_ms, self.counts, is_shared=shares_time)
        for task_input in inputs:
            task_input.turn_times = partial(guard.iter_turn_times, context.time, task_input)
            task_input.table = context.references.by_topic.get(task_input.source.topic)

        ahead = SentAhead(pipeline.sink_delays.keys(), task_count)
        self._committer = Committer(self.commits, context, pipeline, self._buffer, ahead)
        self._committer.stored_wait_fields = {WAIT_FIELD: fields.get(WAIT_FIELD, b"").decode()}
        self._waiter = Waiter(context, pipeline, self._buffer, self._committer, self._clock)
        self._processor = Processor(
            context,
            pipeline,
            self._buffer,
            self._committer,
            clock=self._clock.now_ms,
            timestamp_guard=guard,
            spans=self._spans,
            on_progress=self._waiter.reset_backoff,
        )
        context.time.note_arrival(self._clock.now_ms())
        self._is_open = True
        positions = self._buffer.get_positions()
        return {topic: positions.get(topic) for topic in topics}

    async def _create_context(self, fields: Mapping[str, bytes]) -> OperatorContext:
        """Create what the operators share, from the `fields` of the stored task (see storage/keys.py)."""
        self.counts.begin(self.keys.task, fields.get("dropped"), fields.get("unmatched"), fields.get("ledger", b""))
        stream_time = StreamTime(fields, internal=bool(self.awaited_topics))
        reads = StateReads(self._engine.storage, self.keys, self._cache.is_exceeded)
        state = TaskState(
            reads, self.keys, self._state_parts, stream_time, is_new=fields["commit"] == b"0", fields=fields
        )
        outputs = Outputs(self._engine, self.keys, self.partition, fields)
        self._state_parts[self.keys.outbox] = outputs
        left_out_rows = LeftOutRows(state.get_store(LEFT_OUT_STORE), self.subtopology)
        if any(node.row_serdes for node in self.subtopology.nodes):
            await left_out_rows.load()
            left_out_rows.are_possible = self._failures.continues or left_out_rows.count > 0
        references = References(
            self._engine, self.subtopology, self.partition, self.keys.task, fields, self._clock.now_ms
        )
        self._state_parts[b"references"] = references
        return OperatorContext(
            engine=self._engine,
            application_id=self._application_id,
            troubles=self._troubles,
            subtopology=self.subtopology,
            partition=self.partition,
            failures=self._failures,
            holds=self.holds,
            state=state,
            reads=reads,
            time=stream_time,
            outputs=outputs,
            counts=self.counts,
            left_out=LeftOut(self._failures, left_out_rows),
            references=references,
            clock_ms=self._clock.now_ms(),
        )

    def _create_input(self, source: Source, fields: Mapping[str, bytes], at_end: Callable[[str], bool]) -> Input:
        """Create the input of a topic at its stored offset. That of an awaited internal topic sorts by time."""
        operator = self._pipeline.sources[source.topic]
        stored_offset = fields.get(f"in {source.topic}")
        offset = None if stored_offset is None else int(stored_offset)
        one_by_one = self.subtopology.is_one_by_one(source)
        if source.timestamp is not None:
            return TimedInput(source, operator, offset, one_by_one, at_end)
        if not source.is_awaited:
            return Input(source, operator, offset, one_by_one)
        order = fields.get(f"order {source.topic}", b"").decode()
        return SortedInput(source, operator, offset, one_by_one, order)

    def _get_offset(self, topic: str) -> int:
        """Return the offset up to which a topic is processed."""
        return self.inputs.by_topic[topic].offset or 0

    def _list_partition_counts(self, topic_names: Iterable[str]) -> list[int]:
        """Return the number of partitions of each of these topics that exists."""
        topics = map(self._engine.topics.get, topic_names)
        return [topic.partitions for topic in topics if topic is not None]

    # --- records -------------------------------------------------------------------------------------------------

    def store_start(self, topic: str) -> None:
        """Let the next commit store where the first read of a topic begins.

        So the next owner skips no records, and notices if some were deleted meanwhile.
        """
        self._buffer.skip_to_read_end(topic)
        self._committer.has_changes = True

    def rewind(self, topic: str, end: int) -> None:
        """Forget the offsets of a topic from `end` on, because its log has lost them. Call it before `add`."""
        self.inputs.by_topic[topic].rewind(end)
        self._committer.has_changes = True

    async def check_commits(self) -> None:
        """Make `run` raise if Redis has lost a commit. An idle task would not notice, and its results would be missing.

        Raises KafkaError if Redis does not respond.
        """
        if await self.commits.are_lost():
            self._has_lost_commits = True
            self.wake()

    def add(self, topic: str, records: Sequence[ConsumerRecord]) -> bool:
        """Add records that were read, and wake the task. Return False if it has enough of this topic for now."""
        if records and self.inputs.by_topic[topic].source.internal:
            self.commits.note_internal_record(records[-1])
        self._warn_of_missed_records(self.inputs.by_topic[topic], records)
        self.context.fetch_count += 1
        records = self._failures.remove_duplicates(records)
        if records:
            self._buffer.add(topic, records)
            self.wait.note_arrival(self.inputs.by_topic[topic], records)
        if self.inputs.by_topic[topic].moves_time:
            self.time.note_arrival(self._clock.now_ms())
        self.wake()
        return self.has_room(topic)

    def has_room(self, topic: str) -> bool:
        """Return whether the task needs more records of a topic."""
        # Records that wait for other tasks take no room. But a held task does not notice when their wait ends.
        return self._buffer.has_room(self.inputs.by_topic[topic]) and not self.holds.is_held

    def _resume_reading(self) -> None:
        """Ask for the records of all topics again, which `add` has refused while the task was held."""
        for source in self.subtopology.sources:
            self._on_room(source.topic)

    def _warn_of_missed_records(self, task_input: Input, records: Sequence[ConsumerRecord]) -> None:
        """Log a warning if the keys or offsets of records that were just read show that results can be missing."""
        topic = task_input.source.topic
        expected_offset = self._next_offsets[topic]
        self._next_offsets[topic] = records[-1].offset + 1
        self._key_layout_check.check(task_input.source, records)
        self._failures.report_deleted_originals(records, expected_offset)
        for compaction_check in self._compaction_checks:
            compaction_check.check(records, task_input.get_time_ms, expected_offset)

    def add_broken(self, record: ConsumerRecord, error: Exception) -> bool:
        """Add a batch that cannot be decoded, as one record with its last offset, which fails with this error.

        Return False if the task has enough of this topic for now.
        """
        self._buffer.mark_broken(record, error)
        return self.add(record.topic, [record])

    def wake(self) -> None:
        """Let the task look whether it has work now."""
        self._waiter.wake()

    def share_time(self, fastest_ms: int) -> None:
        """Let the timers fire up to the time of the fastest task, as soon as the current batch is done."""
        self._fastest_ms = fastest_ms
        self.wake()

    def report_wait(self, wait_ms: int, awaited: Partition | None) -> None:
        """Note which partition the task awaits for `wait_ms`, and commit if other processes cannot know its state."""
        self._awaited[wait_ms] = awaited
        self.wait.awaited = min(filter(None, self._awaited.values()), default=None)
        # A blocked task has no other reason to store how far it has read.
        fields = self.wait.encode_fields() if self._waiter.has_waited else encode_wait(self.wait.awaited)
        if any(self._committer.stored_wait_fields.get(name, "") != value for name, value in fields.items()):
            self._committer.must_report_wait = True
            self.wake()

    def wake_for_markers(self) -> None:
        """Wake the task if a topic was read beyond the records that it has processed.

        If the log had only transaction markers there, no record has woken the task. But it must still commit the new
        offset, to show that everything is processed.
        """
        if self._waiter.is_blocked:  # it looks by itself
            return
        for topic, task_input in self.inputs.by_topic.items():
            if self._buffer.read_to(topic) > (task_input.offset or 0):
                self.wake()
                return

    # --- running -------------------------------------------------------------------------------------------------

    async def run(self, on_room: Callable[[str], None], on_blocked: Callable[[], None] = lambda: None) -> None:
        """Process records and what is due, and commit, until cancelled.

        on_room      is called with a topic whose records are needed again
        on_blocked   is called if there are records, and the task must wait for others

        Raises KafkaError. If its code is in `LOST`, this process must take the task again before it can go on.
        """
        self._on_room = on_room
        context = self.context
        while True:
            if self._has_lost_commits:
                raise make_lost_commits_error()
            for _ in context.inputs.by_topic:  # during the request, a topic that had no records can get some
                if context.inputs.needs_ends:
                    await self._waiter.confirm_ends()
            if self._fastest_ms >= 0:
                context.time.sharing_ms = self._fastest_ms
                self._fastest_ms = -1
            max_count = context.batch.max_records
            processed_count = 0
            began_s = time.monotonic()
            context.clock_ms = self._clock.now_ms()
            # -infinity: an operator has work that must be done before the next record.
            while processed_count < max_count and self._pipeline.next_due_ms > -math.inf:
                await self._reload_parked()
                if not await context.references.judge(context.inputs.by_topic, context.time.seen_ms):
                    break
                runs = self._take_runs(max_count - processed_count)
                if not runs and self.wait.holds_record:
                    self.wait.note_first_records()
                    runs = self._take_runs(max_count - processed_count)
                if not runs:
                    break
                if processed_count == 0:
                    await self._turns.wait()  # the tasks of a process take turns on the event loop
                    began_s = time.monotonic()
                processed_count += self._release_room(runs)
                await self._processor.process(runs)
            is_due_by_stream = self._pipeline.next_due_ms <= self._processor.advance_time()
            is_due = is_due_by_stream or self._pipeline.next_due_clock_ms <= context.clock_ms
            if processed_count or is_due or self._committer.must_report_time:
                duration_s = time.monotonic() - began_s
                if processed_count == 0:
                    await self._turns.wait()
                await self._processor.advance()
                context.batch.choose_next(processed_count, duration_s)
            else:
                if self.ahead.is_paused and len(context.inputs):  # its next records will end the mark
                    await self.commits.mark("paused")
                await self._waiter.wait(on_blocked, flush=self.close)

    async def _reload_parked(self) -> None:
        """Read the next records again of each topic that has had no room for them."""
        for sorted_input in self._sorted_inputs:
            if sorted_input.max_take < 1:
                await sorted_input.reload(partial(read_chunk, self._engine, sorted_input.source.topic, self.partition))

    def _take_runs(self, max_count: int) -> Sequence[Run]:
        """Take the next records: of one topic, or of all if they can be processed together.

        The result is empty if the task must wait, also if it is too far ahead of the other tasks.
        """
        self._processor.apply_upstream_limits()
        if self.ahead.is_too_large:
            is_replay = self.time.reached_ms < self._clock.now_ms() - LIVE_MS
            if is_replay or self.ahead.is_paused:
                return []
        for sorted_input in self._sorted_inputs:
            max_count = int(min(max_count, sorted_input.max_take))
        if self._pipeline.mixed is not None:
            return self.inputs.take_interleaved(max_count)
        run = self.inputs.take_run(max_count)
        return [] if run is None else [run]

    def _release_room(self, runs: Sequence[Run]) -> int:
        """Call `on_room` for each topic that needs records after these were taken. Return how many were taken."""
        taken_counts = Counter[Input]()
        for task_input, records in runs:
            taken_counts[task_input] += len(records)
        for task_input, count in taken_counts.items():
            self._buffer.note_taken(task_input, count)
            if self._buffer.is_half_empty(task_input):
                self._on_room(task_input.source.topic)
        return taken_counts.total()

    async def close(self) -> None:
        """Store and deliver all that was processed. A batch that `run` has not finished is undone.

        The task stays usable, so `run` also calls this before it sleeps.
        """
        self.context.state.roll_back()
        await self._committer.flush()

    async def abandon(self) -> None:
        """Cancel the running commit and delivery, and free the task's share of the cache.

        The next owner continues after the last commit.
        """
        self._cache.store_count -= self._cached_store_count
        self._cached_store_count = 0
        self._is_open = False
        await self.commits.cancel()
