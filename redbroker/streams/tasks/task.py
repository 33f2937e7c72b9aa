"""One task: processes one partition of a subtopology.

    Inputs.next ──► process ──► advance ──► Commits.store
                      │            └── what is due at the new stream time
                      └── an operator raises: roll back, and process both halves, until one record remains

The next records are processed while Redis stores a commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import TaskKeys
from redbroker.engine.streams.stored_task import StateError, StateReads
from redbroker.streams.batch_size import BatchSize, TooManyResults, Turns
from redbroker.streams.counts import Counts
from redbroker.streams.failures import Failures
from redbroker.streams.functions import cancelled_as_failure
from redbroker.streams.outputs.ahead import Ahead
from redbroker.streams.outputs.outputs import Outputs
from redbroker.streams.records import Records
from redbroker.streams.stores.cache import CacheLimit
from redbroker.streams.stores.history import History
from redbroker.streams.stores.references import References
from redbroker.streams.stores.store import Store
from redbroker.streams.stores.timers import Timers
from redbroker.streams.stores.window_store import WindowStore
from redbroker.streams.stream_time import StreamTime
from redbroker.streams.tasks.clocks import Clocks
from redbroker.streams.tasks.commits import Commits, Position
from redbroker.streams.tasks.decoding import decoded, load_schemas
from redbroker.streams.tasks.inputs import LIVE_MS, Input, Inputs, Interleaved, Run
from redbroker.streams.tasks.left_out import LeftOut
from redbroker.streams.tasks.left_rows import STORE, LeftRows
from redbroker.streams.tasks.letters import Letters, marked
from redbroker.streams.tasks.partitioners import Partitioners
from redbroker.streams.tasks.pipeline import Pipeline
from redbroker.streams.tasks.sorted_input import SortedInput

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.streams.context import Clock
    from redbroker.streams.stores.state import State
    from redbroker.streams.topology import Subtopology


PARTS = 8
"""Into so many parts a batch is divided if it has too many results."""
BUFFERED_RECORDS = 8_000
BUFFERED_BYTES = 8 << 20
"""From so many waiting records, or bytes, of a topic on, its partition is paused."""
BLOCKED_S = 0.005
"""Pause before a task that waits for one of its topics looks again whether there is more."""
PATIENCE = 10
"""A task that has waited so many times as long as a pause makes this pause. So it is hardly later, and asks rarely."""
PAUSE_S = 0.1


S = TypeVar("S", Store, Timers, WindowStore, References)
VALUE = itemgetter(5)
"""Of a ConsumerRecord."""


class Spans(Protocol):
    """Traces what a task processes."""

    @property
    def are_recorded(self) -> bool: ...
    def around(self, runs: Sequence[Run]) -> contextlib.AbstractContextManager[Sequence[Run]]: ...


class Task:
    """One task of an application in this process.

    Operators use `store`, `timers`, `outputs`, `counts` and `time`.
    """

    outputs: Outputs
    inputs: Inputs
    time: StreamTime
    ahead: Ahead
    left_out: LeftOut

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
    ) -> None:
        self.engine = engine
        self.subtopology = subtopology
        self.partition = partition
        self.awaited = tuple(each.topic for each in subtopology.sources if each.awaited)
        """Internal topics whose senders this task does not pass."""
        self.application_id = application_id
        self.keys = TaskKeys(
            engine.settings.key_prefix, application_id, subtopology.name, partition, subtopology.stored_as
        )
        self._clock = clock
        self.clock_ms = clock.now_ms()
        self._busy = True
        self._abandoned = False
        self._wake_ms = math.inf
        self.is_blocked = False  # there are records, but none can be processed yet
        self._blocked_at_s = math.inf  # since when
        self._failures = failures or Failures()
        self._spans = spans
        self._letters = Letters(self, self._failures)
        self.has_marks = self._failures.continues
        self._cache = cache or CacheLimit()
        self._stores = 0  # that share the cache
        self.reads = StateReads(engine.storage, self.keys, self._cache.exceeded)
        self.counts = counts or Counts()
        self._states: dict[bytes, State] = {b"counts": self.counts}  # by Redis key
        self._histories: dict[str, History] = {}  # by store
        self.commits = Commits(engine, self.keys, self._states)
        self._is_new = True
        self._arrived = asyncio.Event()
        self._before: tuple[int, int] | None = None  # the stream time before a batch that may fail
        self._dirty = False  # something was accepted after the last commit
        self.batch = BatchSize()
        self._turns = turns or Turns()
        self._nbytes: dict[str, int] = {}  # by topic: of the values that wait
        self._record_ms = -1  # the stream time at the last record
        self._broken: dict[tuple[str, int], Exception] = {}  # by topic and offset
        self._epochs: dict[str, int] = {}  # by topic: the leader epoch of the last record

    def __repr__(self) -> str:
        name = f"{self.subtopology.name}:{self.partition} of {self.application_id}"
        if self._abandoned or not hasattr(self, "inputs"):
            return f"<Task {name}: not open>"
        state = "blocked" if self.is_blocked else "busy" if self._busy else "idle"
        return (
            f"<Task {name}: {state}, commit {self.commits.number}, {len(self.inputs)} waiting records,"
            f" {self.commits.undelivered} undelivered batches>"
        )

    # --- for operators -------------------------------------------------------------------------------------------

    def leave_out(self, store: str, key: Any, state: Any, error: Exception) -> None:
        """Continue after a timer that has failed, as the sources say. Raises if the app must stop."""
        node = next(each for each in self.subtopology.nodes if store in each.stores)
        self._letters.of_result(node, key, state, error)

    def store(self, name: str) -> Store:
        """A store. Operators that use the same name share it, and so for the other kinds of state."""
        key = self.keys.store(name)
        return self._state(Store, key, lambda: Store(self.reads, key, is_new=self._is_new))

    def timers(self, name: str) -> Timers:
        """The timers of a store."""
        key = self.keys.timers(name)
        return self._state(Timers, key, lambda: Timers(self.reads, key, is_new=self._is_new))

    def clock_timers(self, name: str) -> Timers:
        """The timers of a store that are due by the clock."""
        key = self.keys.clock_timers(name)
        return self._state(Timers, key, lambda: Timers(self.reads, key, is_new=self._is_new))

    def windows(self, name: str) -> WindowStore:
        """The time windows of a store."""
        key_of = partial(self.keys.window, name)
        timers = self.timers(name)
        return self._state(
            WindowStore, self.keys.store(name), lambda: WindowStore(self.reads, key_of, timers, self.time.seen_ms)
        )

    def references(self, name: str) -> References:
        """The references of a store."""
        key_of = partial(self.keys.references, name)
        return self._state(References, key_of(b""), lambda: References(self.reads, key_of))

    def history(self, name: str, kept_ms: int) -> History:
        """The earlier values of a store, for so long."""
        if name not in self._histories:
            self._histories[name] = History(self.store(f"{name}-history"), kept_ms, self.time)
        return self._histories[name]

    def _state(self, kind: type[S], key: bytes, make: Callable[[], S]) -> S:
        state = self._states.get(key)
        if state is None:
            state = self._states[key] = make()
        assert isinstance(state, kind)
        return state

    # --- for the runner ------------------------------------------------------------------------------------------

    async def open(
        self, owner: str, at_end: Callable[[str], bool], read_to: Callable[[str], int] = lambda topic: -1
    ) -> Mapping[str, Position | None]:
        """Become the owner. Returns where to read each topic; None if the task has read nothing of it.

        `at_end` returns whether all records of a topic were added. `read_to` returns the offset after them, and after
        the markers of transactions that follow.
        """
        fields = await self.commits.take(owner, self.engine.producer_ids.new_transactional())
        self._is_new = fields["commit"] == b"0"
        self.counts.begin(self.keys.task, fields.get("dropped"))
        self.time = StreamTime(fields, internal=any(each.awaited for each in self.subtopology.sources))
        self.outputs = Outputs(self.engine, self.keys, self.partition, fields)
        self._states[self.keys.outbox] = self.outputs
        self.left_out = LeftOut(self._failures, rows := LeftRows(self.store(STORE), self.subtopology))
        if any(node.rows for node in self.subtopology.nodes):
            await rows.load()
            rows.are_possible = self._failures.continues or rows.count > 0
        self._pipeline = Pipeline(self.subtopology, self)
        self._stores = sum(len(node.stores) for node in self.subtopology.nodes)
        self._cache.stores += self._stores
        starts: dict[str, Position | None] = {}
        inputs: list[Input] = []
        for source in self.subtopology.sources:
            topic = source.topic
            operator = self._pipeline.sources[source.topic]
            offset = fields.get(f"in {topic}")
            self._epochs[topic] = int(fields.get(f"epoch {topic}", -1))
            start = starts[topic] = None if offset is None else Position(int(offset), self._epochs[topic])
            one_by_one = self.subtopology.is_one_by_one(source)
            first = None if start is None else start.offset
            if source.awaited:
                order = fields.get(f"order {topic}", b"").decode()
                inputs.append(SortedInput(source, operator, first, one_by_one, order))
            else:
                inputs.append(Input(source, operator, first, one_by_one))
        self.inputs = Inputs(inputs, at_end, self.time, self._clock.now_ms)
        self._read_to = read_to
        tasks = max(found.partitions for each in starts if (found := self.engine.topics.get(each)) is not None)
        self.ahead = Ahead(self._pipeline.sinks.keys(), tasks)
        reached = [found.partitions for each in self._pipeline.sinks if (found := self.engine.topics.get(each))]
        self._clocks = Clocks(
            self._clock.now_ms, self._failures.after_max_ms, self.counts, is_shared=max(reached, default=1) > 1
        )
        for one in inputs:
            one.in_turn = partial(self._clocks.in_turn, self.time, one)
        self._partitioners = Partitioners(self.subtopology, tasks, self.keys.task, fields.get("partitioner"))
        self._states[b"partitioner"] = self._partitioners
        self.time.arrived(self._clock.now_ms())
        return starts

    @property
    def busy(self) -> bool:
        """Whether it has something to process, to store or to deliver."""
        return self._busy or self._arrived.is_set() or self._clock.now_ms() >= self._wake_ms

    @property
    def is_held_back(self) -> bool:
        """Whether something would be due if the tasks upstream were further."""
        latest_ms = max(self.time.seen_ms, self.time.sent_ms)
        return self._pipeline.next_ms <= latest_ms and self.time.now_ms < latest_ms

    @property
    def waits_for_others(self) -> bool:
        """Whether something would be due, or records be processed, if other tasks were further."""
        return self.is_blocked or self.ahead.is_large or (bool(self.awaited) and self.is_held_back)

    @property
    def pause_s(self) -> float:
        """How long a pause may be before it looks at the other tasks again."""
        return max(0, asyncio.get_running_loop().time() - self._blocked_at_s) / PATIENCE

    def wake(self) -> None:
        """Look whether something is due now."""
        self._arrived.set()

    def wake_for_markers(self) -> None:
        """Store that everything is processed, if only markers of transactions have followed."""
        stored = self.commits.positions
        if any(self._read_to(topic) > stored.get(topic, Position(0, -1)).offset for topic in self.inputs.by_topic):
            self.wake()

    def add(self, topic: str, records: Sequence[ConsumerRecord]) -> bool:
        """Add records that were read. Returns False if the task has enough for now."""
        source = self.inputs.by_topic[topic]
        source.add(records)
        self._partitioners.check(records)
        if source.source.awaited:  # in the order of time, the last record can have an epoch that ends before the offset
            self._epochs[topic] = records[-1].leader_epoch
        self._nbytes[topic] = self._nbytes.get(topic, 0) + sum(map(len, filter(None, map(VALUE, records))))
        self.time.arrived(self._clock.now_ms())
        self._arrived.set()
        return self._needs_more(source, BUFFERED_RECORDS, BUFFERED_BYTES)

    def start_at(self, topic: str, offset: int) -> None:
        """Store where the first read of a topic begins, so that the next owner does not skip records."""
        self.inputs.by_topic[topic].offset = offset
        self._dirty = True

    def add_broken(self, record: ConsumerRecord, error: Exception) -> bool:
        """Add a batch that cannot be decoded, as one record with its last offset. It fails with this error."""
        self._broken[record.topic, record.offset] = error
        return self.add(record.topic, [record])

    async def run(self, on_room: Callable[[str], None], on_blocked: Callable[[], None] = lambda: None) -> None:
        """Process records until cancelled.

        `on_room` is called with a topic whose records are needed again, `on_blocked` if there are records, and the task
        must wait for others.

        Raises KafkaError: with a code in `LOST`, if the task must be taken again.
        """
        while True:
            most = room = self.batch.most
            began_s = time.monotonic()
            self.clock_ms = self._clock.now_ms()
            while room and self._pipeline.next_ms > -math.inf and (runs := self._next_runs(room)):
                if room == most:
                    await self._turns.wait()
                    began_s = time.monotonic()
                taken = Counter[Input]()
                for source, records in runs:
                    taken[source] += len(records)
                for source, count in taken.items():
                    room -= count
                    if self._has_room(source, count):
                        on_room(source.source.topic)
                await self._process(runs)
            is_due = self._pipeline.next_ms <= self._advance_time() or self._pipeline.next_clock_ms <= self.clock_ms
            if room < most or is_due or self._must_report_time:
                duration_s = time.monotonic() - began_s
                if room == most:
                    await self._turns.wait()
                await self._advance()
                self.batch.choose(most - room, duration_s)
            else:
                await self._wait(on_blocked)

    async def close(self, *, for_earlier_version: bool = False) -> None:
        """Store and deliver what was processed. A batch that `run` has not finished is undone.

        for_earlier_version   the next owner may process internal topics in the order of their logs
        """
        self._roll_back()
        await self.commits.finish()
        for each in self.inputs.by_topic.values() if for_earlier_version else ():
            if records := each.left_out():
                await self._process([(each, records)])
        for each in self.inputs.by_topic.values():
            self._dirty |= each.close()
        if self._dirty or self.commits.can_trim:
            await self._store()
            await self.commits.finish()

    async def abandon(self) -> None:
        """Stop everything. The next owner continues after the last commit."""
        self._cache.stores -= self._stores
        self._stores = 0
        self._abandoned = True
        await self.commits.cancel()

    async def _wait(self, on_blocked: Callable[[], None]) -> None:
        """Wait for records, or until something is due."""
        self._arrived.clear()
        self.is_blocked = len(self.inputs) > 0
        if self.is_blocked:
            self._blocked_at_s = min(self._blocked_at_s, asyncio.get_running_loop().time())
            if self.pause_s < PAUSE_S:  # later, the runner looks often enough by itself
                on_blocked()
            await self._wait_for_others()
            return
        for topic, source in self.inputs.by_topic.items():
            if (end := self._read_to(topic)) > (source.offset or 0):  # after the last record, there are only markers
                source.skip_to(end)
                self._dirty = True
        await self.commits.finish()
        if self._arrived.is_set():  # then the next commit does what `close` would do
            return
        await self.close()
        if self._arrived.is_set():
            return
        go_on_ms = math.inf if self.is_held_back else self.time.due_ms(self._pipeline.next_ms, self._pipeline.idle_ms)
        self._busy = False
        self._wake_ms = min(go_on_ms, self._pipeline.next_clock_ms)
        waits: list[asyncio.Task[Any]] = [asyncio.create_task(self._arrived.wait())]
        if self._wake_ms < math.inf:
            waits.append(asyncio.create_task(self._clock.sleep_until(int(self._wake_ms))))
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in waits:
                each.cancel()
        self._busy = True
        if not self._arrived.is_set() and self._wake_ms == go_on_ms:
            clock_ms = self._clock.now_ms()
            if not await self._is_idle():
                self.time.arrived(self._clock.now_ms())
            elif clock_ms >= self.time.due_ms(self._pipeline.next_ms, self._pipeline.idle_ms):  # nothing has arrived
                self.time.go_on(clock_ms)

    async def _is_idle(self) -> bool:
        """Whether producers can write, and all that they have written is processed. Silence is no proof."""
        began_ms = self._clock.now_ms()
        await self._store()
        await self.commits.until_stored()
        own = self.inputs.by_topic
        before = (self._failures.before(own[name].source.node).values() for name in self.awaited)
        names = {*own, *(each.topic for some in before for each in some if each is not None)}
        logs = [
            (topic, number)
            for name in names
            if (topic := self.engine.topics.get(name))
            for number in ([self.partition] if name in own else range(topic.partitions))
        ]
        for (topic, _), bounds in zip(logs, await self.engine.log.bounds(logs), strict=True):
            if isinstance(bounds, KafkaError):
                return False
            # Tasks upstream look as if they were at their end while an open transaction hides records from them.
            read_to = self._read_to(topic.name) if topic.name in own else bounds.last_stable_offset
            if bounds.log_end_offset > max(0, read_to):
                return False
        return self._clock.now_ms() - began_ms < LIVE_MS and (not self.awaited or self.inputs.live_until_ms >= 0)

    async def _wait_for_others(self) -> None:
        """Wait a moment. Before, report how far this task is: others may wait for it."""
        await self.commits.finish()
        if self.commits.can_trim:
            await self._store()
        for name, source in self.inputs.by_topic.items():
            if source.repeats and (topic := self.engine.topics.get(name)) is not None:
                source.skip_to(self._read_to(name))  # retention may have deleted the records
                [bounds] = await self.engine.log.bounds([(topic, self.partition)])
                if not isinstance(bounds, KafkaError):
                    source.ends_at(bounds.log_end_offset)
        with contextlib.suppress(TimeoutError):
            async with timeout(min(PAUSE_S, max(BLOCKED_S, self.pause_s))):
                await self._arrived.wait()

    def _read_limits(self) -> None:
        self.time.read(self._read_to)
        self.time.held_ms = self.inputs.held_ms

    def _advance_time(self, taken_ms: int = -1) -> int:
        """`taken_ms`: the time of a record that was taken from the inputs, and is not processed yet."""
        self._read_limits()
        first_ms = self.inputs.first_ms if self.awaited else math.inf
        return self.time.advance(first_ms if taken_ms < 0 else min(first_ms, taken_ms))

    @property
    def _must_report_time(self) -> bool:
        """Whether only the time has moved since the last commit, and tasks downstream wait for it."""
        return self.time.now_ms > self.commits.time_ms and bool(self.ahead.topics)

    def _has_room(self, source: Input, taken: int) -> bool:
        """Whether more records of a topic are needed, after some were taken."""
        left = len(source)
        topic = source.source.topic
        self._nbytes[topic] = self._nbytes.get(topic, 0) * left // (left + taken)
        return self._needs_more(source, BUFFERED_RECORDS // 2, BUFFERED_BYTES // 2)

    def _needs_more(self, source: Input, most: int, most_bytes: int) -> bool:
        """Whether fewer records can be processed than this. Those that wait for other tasks do not count."""
        ready = self.inputs.ready(source)
        return not ready or (ready < most and self._nbytes[source.source.topic] * ready < most_bytes * len(source))

    # --- processing ----------------------------------------------------------------------------------------------

    def _next_runs(self, most: int) -> Sequence[Run]:
        """The next records: of one topic, or of all if they can be processed together."""
        self._read_limits()
        if self.ahead.is_too_large and self.time.now_ms < self._clock.now_ms() - LIVE_MS:
            return []
        if self._pipeline.mixed is not None:
            return self.inputs.next_runs(most)
        found = self.inputs.next(most)
        return [] if found is None else [found]

    async def _process(self, runs: Sequence[Run], *, again: bool = False) -> None:
        """Process records as one batch. If one fails, it changes nothing, and the others are processed."""
        await load_schemas(runs)
        order = runs.order if isinstance(runs, Interleaved) else [each for each, some in runs for _ in some]
        failure = None
        self._before = self.time.now_ms, self.time.seen_ms
        self.batch.begin(can_divide=not again)
        try:
            if self._spans is not None and self._spans.are_recorded:
                with self._spans.around(runs) as traced, cancelled_as_failure():
                    await self._process_once(traced, order)
            else:
                with cancelled_as_failure():
                    await self._process_once(runs, order)
        except StateError:
            raise
        except Exception as error:
            failure = error
            self._roll_back()
        too_many = isinstance(failure, TooManyResults)
        if failure is not None and (len(runs) > 1 or len(runs[0][1]) > 1):
            for part in divided(runs, PARTS if too_many else 2):
                if too_many:
                    await self._store()
                await self._process(part)
            return
        if failure is not None and not again and await self._fails_before(self._record_ms):
            due_ms = self.time.due_at(self._record_ms)
            self.time.seen_ms = max(self.time.seen_ms, due_ms)  # what closes stays closed, also if the record fails
            await self._advance(due_ms)
            await self._process(runs, again=True)
            return
        if too_many:
            await self._process(runs, again=True)
            return
        if failure is not None:
            [(source, [record])] = runs
            await self._fail(source, record, failure)
        for source, records in runs:  # the next commit stores that they are processed
            source.done(records)
            if not source.source.awaited:
                self._epochs[source.source.topic] = records[-1].leader_epoch
        self._accept()

    async def _process_once(self, runs: Sequence[Run], order: Sequence[Input]) -> None:
        for _, records in runs if self._broken else ():
            for each in records:
                if error := self._broken.get((each.topic, each.offset)):
                    raise error
        batch = decoded(runs, self.time, self._clocks, order)
        if self.has_marks and (self._pipeline.sinks or any(each.source.internal for each, _ in runs)):
            batch = marked(runs, order, batch)
        self._record_ms = batch.now_ms[-1]
        for source, records in runs:
            self.counts.add(source.source.node.name, "records", len(records))
        if (mixed := self._pipeline.mixed) and len(order) > 1 and (len(runs) > 1 or source.one_by_one or mixed.windows):
            last = 0
            while (first := last) < len(order):
                await self._advance_before(batch.now_ms[first])
                last = mixed.end_of_part(batch.now_ms, first, self._pipeline.next_ms)
                await mixed.process(order[first:last], batch.part(first, last))
        elif not source.one_by_one:
            if len(self.inputs.by_topic) > 1:
                await self._advance_before(batch.now_ms[0])
            await source.operator.process(batch)
        else:
            await self._process_one_by_one(source, batch)

    async def _process_one_by_one(self, source: Input, batch: Records) -> None:
        """Process records so that each one has all its effects before the next one."""
        for one in batch.one_by_one():
            await self._advance_before(one.now_ms[0])
            await source.operator.process(one)

    async def _advance_before(self, now_ms: int) -> None:
        """Do what is due before the record with this stream time."""
        due_ms = self.time.due_at(now_ms)
        while -math.inf < self._pipeline.next_ms <= due_ms and await self._pipeline.advance(due_ms):
            pass

    async def _fails_before(self, now_ms: int) -> bool:
        """Whether what is due before a record fails, or has too many results. Nothing of it is kept."""
        self.batch.begin(can_divide=True)
        try:
            with cancelled_as_failure():
                await self._advance_before(now_ms)
        except StateError:
            raise
        except Exception:
            return True
        finally:
            self._roll_back()
        return False

    async def _fail(self, source: Input, record: ConsumerRecord, error: Exception) -> None:
        """Skip a record, store it as a dead letter, or raise its error."""
        failure: Exception | None = error
        try:
            if self.left_out.guarded:
                await self._repeat(partial(self._process_once, [(source, [record])], [source]), source)
                failure = None
        except StateError:
            raise
        except Exception as again:
            failure = again
            self._roll_back()
        self._broken.pop((record.topic, record.offset), None)
        try:
            if failure is None:
                await self._letters.of_left_out(self.left_out.results, (source.source, record))
            else:
                await self._letters.of_record(source.source, record, failure)
        except Exception:
            self._roll_back()
            await self._store()  # if another process owns the task now, the state was wrong and not the record
            await self.commits.until_stored()
            raise

    async def _advance(self, now_ms: int = -1) -> None:
        """Do what is due now, in parts. A commit stores each part, the first one with the records before it.

        `now_ms`: the time of the next record, to do what is due before it.
        """
        more = True
        while more:
            failure = None
            self._before = self.time.now_ms, self.time.seen_ms
            self.batch.begin(can_divide=False)
            try:
                with cancelled_as_failure():
                    more = await self._pipeline.advance(max(now_ms, self._advance_time(now_ms)))
            except StateError:
                raise
            except Exception as error:
                failure = error
                self._roll_back()
            if failure is not None:
                more = await self._advance_without_failed(now_ms)
            self._accept()
            await self._store()

    async def _advance_without_failed(self, now_ms: int) -> bool:
        """The same if some results that are due cannot be processed. Leaves them out, or raises their error."""
        try:
            more = await self._repeat(
                lambda: self._pipeline.advance(max(now_ms, self._advance_time(now_ms)), self.left_out)
            )
            await self._letters.of_left_out(self.left_out.results, None)
        except Exception:
            self._roll_back()
            await self._store()  # see `_fail`
            await self.commits.until_stored()
            raise
        return bool(more)

    async def _repeat(self, work: Callable[[], Awaitable[Any]], source: Input | None = None) -> Any:
        """Repeat work that has failed, until all results that fail are left out."""
        left_out = self.left_out
        left_out.failed = {}
        left_out.source = None if source is None else source.source.node
        try:
            while True:
                self._roll_back()
                self._before = self.time.now_ms, self.time.seen_ms
                self.batch.begin(can_divide=False)
                left_out.begin()
                with cancelled_as_failure():
                    result = await work()
                if left_out.is_complete:
                    return result
        finally:
            left_out.failed = None

    def _accept(self) -> None:
        self._before = None
        self._dirty = True
        self._blocked_at_s = math.inf
        for state in self._states.values():
            state.accept()

    def _roll_back(self) -> None:
        if self._before is not None:
            self.time.now_ms, self.time.seen_ms = self._before
            self._before = None
        for state in self._states.values():
            state.roll_back()

    async def _store(self) -> None:
        """Begin a commit with everything that was accepted."""
        positions = {
            topic: Position(each.offset, self._epochs[topic])
            for topic, each in self.inputs.by_topic.items()
            if each.offset is not None
        }
        orders = {topic: order for topic, each in self.inputs.by_topic.items() if (order := each.order())}
        sinks = self._pipeline.sinks
        nbytes = await self.commits.store(positions, orders, self.time, self.outputs, sinks, self._pipeline.next_ms)
        sent_ms = self.time.now_ms - max(sinks.values(), default=0)
        self.ahead.add(sent_ms, self.outputs.count, self.outputs.nbytes)
        self.batch.nbytes += nbytes
        self._dirty = False


def divided(runs: Sequence[Run], count: int) -> Iterator[Sequence[Run]]:
    """Up to `count` parts of some runs, or of the records of a single one."""
    if len(runs) > 1:
        runs = runs.in_order() if isinstance(runs, Interleaved) else runs
        yield from split_into_chunks(runs, -(-len(runs) // count))
        return
    [(source, records)] = runs
    for part in split_into_chunks(records, -(-len(records) // count)):
        yield [(source, part)]
