"""What the manual promises for each option of a handler holds in combination, for options that are drawn at random.

Each record has a plan that says how each of its attempts ends. The model derives from the plans which attempts happen,
and which records end as results or as dead letters. A history of all calls is compared with that.
"""

import asyncio
import contextlib
import itertools
import json
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal

import pytest

from redbroker import BatchContext, Connection, Context, RedBroker, Retry
from redbroker.app.handlers import read_limits
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.handlers.order import backlog
from redbroker.client.errors import SerializationError
from tests.support.reading import committed, reader
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = pytest.mark.slow


RECORDS = 30
TIMEOUT_S = 1
Outcome = Literal["returns", "raises", "is fatal", "hangs", "returns a wrong type"]


@dataclass
class Paid:
    number: int
    type: Literal["paid"] = "paid"


@dataclass
class Shipped:
    number: int
    type: Literal["shipped"] = "shipped"


@dataclass(frozen=True)
class Options:
    partitions: int
    is_async: bool
    batch: int | None
    has_event_types: bool
    parallel_by_key: int
    concurrency: int | None
    timeout_s: float | None
    retry: Retry
    has_results: bool
    exactly_once: bool
    drain_s: float


@dataclass(frozen=True)
class Plan:
    """A record, the time before it is sent, and what its handler does."""

    key: str | None
    partition: int
    gap_s: float
    work_s: float
    outcomes: tuple[Outcome, ...]

    @property
    def attempts(self) -> int:
        """How many attempts the record has if nothing interrupts them."""
        for attempt, outcome in enumerate(self.outcomes, start=1):
            if outcome in ("returns", "is fatal"):
                return attempt
        return len(self.outcomes)

    @property
    def succeeds(self) -> bool:
        return self.outcomes[self.attempts - 1] == "returns"


@dataclass
class Call:
    """One attempt at one record. `began` and `ended` are positions in the order of all such events."""

    number: int
    attempt: int
    process: int
    source: tuple[str, int]
    began: int
    began_s: float
    ended: float = math.inf
    ended_s: float = math.inf


def draw_options(dice: Random, *, keep_order: bool, in_app_test: bool) -> Options:
    batch = None if keep_order else dice.choice([None, None, 4])
    retry = Retry(
        attempts=dice.choice([2, 3, 4]),
        backoff=dice.choice(["exp", "fixed"]),
        backoff_s=dice.choice([0, 0.25, 2]),
        on=(ConnectionError, TimeoutError, SerializationError),
        keep_order=keep_order,
    )
    return Options(
        partitions=dice.choice([1, 2, 3]),
        is_async=not in_app_test or dice.random() < 0.4,  # virtual time has no threads
        batch=batch,
        has_event_types=batch is None and dice.random() < 0.3,
        parallel_by_key=1 if batch else dice.choice([1, 4]),
        concurrency=dice.choice([None, None, 1, 3]),
        timeout_s=None if batch or in_app_test else dice.choice([None, TIMEOUT_S]),
        retry=retry,
        has_results=dice.random() < 0.7,
        exactly_once=dice.random() < 0.5,
        drain_s=dice.choice([0.05, 5]),
    )


def draw_plan(dice: Random, options: Options) -> Plan:
    outcomes: list[Outcome] = ["returns"] * 8 + ["raises"] * 4 + ["is fatal"]
    if options.timeout_s:
        outcomes.append("hangs")
    if options.has_results:
        outcomes.append("returns a wrong type")
    key_number = dice.randrange(6)
    return Plan(
        key=f"key {key_number}" if key_number else None,
        partition=key_number % options.partitions,
        gap_s=dice.choice([0, 0, 0, 0.25, 1]),
        work_s=dice.choice([0, 0.01, 0.3]),
        outcomes=tuple(dice.choice(outcomes) for _ in range(options.retry.attempts)),
    )


@dataclass
class Program:
    """A subscription with its records, and the history of its calls in all processes."""

    options: Options
    plans: list[Plan]
    now_s: Callable[[], float] = lambda: time.monotonic()
    takes_time: bool = True
    calls: list[Call] = field(default_factory=list)
    sent_s: list[float] = field(default_factory=list)
    events: Iterator[int] = field(default_factory=itertools.count)

    @classmethod
    def draw(cls, seed: int, *, keep_order: bool, in_app_test: bool = False) -> Program:
        dice = Random(seed)
        options = draw_options(dice, keep_order=keep_order, in_app_test=in_app_test)
        return cls(options, [draw_plan(dice, options) for _ in range(RECORDS)], takes_time=not in_app_test)

    def make_app(self, url: str, process: int = 0) -> RedBroker:
        options = self.options
        app = RedBroker(url)
        orders = app.topic("orders", key=str, value=Paid | Shipped, partitions=options.partitions)
        app.topic("results", key=str, value=int, partitions=1)
        arguments: dict[str, Any] = {
            "concurrency": options.concurrency,
            "timeout_s": options.timeout_s,
            "retry": options.retry,
            "dlq": "dead",
            "to": "results" if options.has_results else None,
            "exactly_once": options.exactly_once,
            "drain_s": options.drain_s,
        }
        handler = self._make_handler(process)
        if options.batch:
            orders.subscribe(group="shop", batch=options.batch, **arguments)(handler)
        elif options.has_event_types:
            group = orders.group("shop", parallel_by_key=options.parallel_by_key, **arguments)
            group.on(Paid)(group.on(Shipped)(handler))
        else:
            orders.subscribe(group="shop", parallel_by_key=options.parallel_by_key, **arguments)(handler)
        return app

    def _make_handler(self, process: int) -> Callable[..., Any]:
        async def handle(event: Paid | Shipped, ctx: Context) -> Any:
            with self._note_call(event.number, ctx, process) as call:
                await self._work(call)
                return self._finish(call)

        def handle_in_thread(event: Paid | Shipped, ctx: Context) -> Any:
            with self._note_call(event.number, ctx, process) as call:
                time.sleep(0.001)
                return self._finish(call)

        async def handle_batch(events: list[Paid | Shipped], ctx: BatchContext) -> list[Any]:
            results = [None] * len(events)
            for index, record in enumerate(ctx.records):
                with record, self._note_call(events[index].number, record, process) as call:
                    await self._work(call)
                    results[index] = self._finish(call)
            return results

        def handle_batch_in_thread(events: list[Paid | Shipped], ctx: BatchContext) -> list[Any]:
            results = [None] * len(events)
            for index, record in enumerate(ctx.records):
                with record, self._note_call(events[index].number, record, process) as call:
                    results[index] = self._finish(call)
            return results

        if self.options.batch:
            return handle_batch if self.options.is_async else handle_batch_in_thread
        return handle if self.options.is_async else handle_in_thread

    @contextlib.contextmanager
    def _note_call(self, number: int, ctx: Context | BatchRecord, process: int) -> Iterator[Call]:
        source = ctx.record.topic, ctx.record.partition
        call = Call(number, ctx.attempt, process, source, began=next(self.events), began_s=self.now_s())
        self.calls.append(call)
        try:
            yield call
        finally:
            call.ended = next(self.events)
            call.ended_s = self.now_s()

    async def _work(self, call: Call) -> None:
        plan = self.plans[call.number]
        if plan.outcomes[call.attempt - 1] == "hangs":
            await asyncio.Event().wait()
        await asyncio.sleep(plan.work_s if self.takes_time else 0)

    def _finish(self, call: Call) -> Any:
        outcome = self.plans[call.number].outcomes[call.attempt - 1]
        if outcome == "raises":
            raise ConnectionError
        if outcome == "is fatal":
            raise KeyError
        return call.number if outcome == "returns" else "no number"

    async def send(self, app: RedBroker, number: int) -> None:
        plan = self.plans[number]
        event = Paid(number) if number % 2 else Shipped(number)
        self.sent_s.append(self.now_s())
        await app.topics["orders"].send(event, key=plan.key, partition=plan.partition)

    def find_ordering_key(self, number: int) -> Hashable:
        """Return what the records share that `keep_order` keeps in order with this one."""
        plan = self.plans[number]
        if plan.key is None and self.options.parallel_by_key > 1:
            return number
        return plan.partition, plan.key


def count_most_at_once(calls: list[Call], find_group: Callable[[Call], Hashable]) -> int:
    """Return the most calls of one group that have run at the same time."""
    most = 0
    for call in calls:
        running = [other for other in calls if other.began <= call.began < other.ended]
        most = max(most, sum(find_group(other) == find_group(call) for other in running))
    return most


def check_limits(program: Program) -> None:
    options = program.options
    calls = program.calls
    calls_with_key = [call for call in calls if program.plans[call.number].key is not None]
    assert count_most_at_once(calls, lambda call: call.process) <= (options.concurrency or 16)
    assert count_most_at_once(calls, lambda call: call.source) <= options.parallel_by_key
    assert count_most_at_once(calls_with_key, lambda call: (call.process, program.plans[call.number].key)) == 1
    if options.retry.keep_order:
        assert count_most_at_once(calls, lambda call: program.find_ordering_key(call.number)) == 1
    if options.timeout_s:
        assert max(call.ended_s - call.began_s for call in calls) < options.timeout_s + 0.1


def check_attempts(program: Program, *, is_interrupted: bool) -> None:
    """Each record has its planned attempts, none before its backoff. Only a stop or rebalance repeats any."""
    for number, plan in enumerate(program.plans):
        calls = [call for call in program.calls if call.number == number]
        attempts = [call.attempt for call in calls]
        assert (sorted(set(attempts)) if is_interrupted else attempts) == list(range(1, plan.attempts + 1)), number
        for call in calls:
            if call.attempt > 1:
                failed_s = min(earlier.ended_s for earlier in calls if earlier.attempt == call.attempt - 1)
                assert call.began_s >= failed_s + program.options.retry.pause_s(call.attempt - 1) - 0.002, call


def check_order(program: Program) -> None:
    """A record begins after the earlier ones of its key: after their first attempt, or with `keep_order` their last."""
    options = program.options
    ended_attempts: defaultdict[int, set[int]] = defaultdict(set)
    for call in sorted(program.calls, key=lambda call: call.began):
        ordering_key = program.find_ordering_key(call.number)
        for earlier_number, earlier_plan in enumerate(program.plans[: call.number]):
            if program.find_ordering_key(earlier_number) == ordering_key:
                needed_attempt = earlier_plan.attempts if options.retry.keep_order else 1
                assert needed_attempt in ended_attempts[earlier_number], (call, earlier_number)
            elif options.parallel_by_key == 1 and earlier_plan.partition == program.plans[call.number].partition:
                may_be_delayed = options.retry.keep_order and any(
                    plan.attempts > 1 and plan.key == earlier_plan.key for plan in program.plans[:earlier_number]
                )
                assert may_be_delayed or ended_attempts[earlier_number], (call, earlier_number)
        ended_attempts[call.number].add(call.attempt)


def check_times(program: Program) -> None:
    """If handlers take no time, each attempt happens exactly when it is due. So nothing waits without a reason."""
    retry = program.options.retry
    free_s: dict[Hashable, float] = {}
    for number, plan in enumerate(program.plans):
        ordering_key = program.find_ordering_key(number)
        due_times = [max(program.sent_s[number], free_s.get(ordering_key, 0))]
        for attempt in range(1, plan.attempts):
            due_times.append(due_times[-1] + retry.pause_s(attempt))
        if retry.keep_order:
            free_s[ordering_key] = due_times[-1]
        assert [call.began_s for call in program.calls if call.number == number] == due_times, number


def check_effects(program: Program, results: list[int], dead: list[int], *, is_interrupted: bool) -> None:
    """Each record has its result or is a dead letter: once, unless it may be repeated. Results keep their order."""
    options = program.options
    expected_dead = [number for number, plan in enumerate(program.plans) if not plan.succeeds]
    expected_results = [number for number, plan in enumerate(program.plans) if plan.succeeds and options.has_results]
    if is_interrupted and not options.exactly_once:
        results = list(dict.fromkeys(results))
        dead = list(set(dead))
    assert sorted(dead) == expected_dead
    assert sorted(results) == expected_results
    numbers_by_key = defaultdict(list)
    for number in results:
        if options.retry.keep_order or program.plans[number].attempts == 1:
            numbers_by_key[program.find_ordering_key(number)].append(number)
    assert all(numbers == sorted(numbers) for numbers in numbers_by_key.values()), results


async def read_values(connection: Connection, topic: str) -> list[Any]:
    values = []
    async with reader(connection, topic, isolation_level="read_committed") as consumer:
        while records := await consumer.getmany(timeout_ms=1_000):
            values += [json.loads(record.value) for record in records]
    return values


@pytest.mark.parametrize("keep_order", [False, True])
@pytest.mark.parametrize("seed", seeds(quick=3, total=60))
async def test_each_attempt_happens_at_its_time_in_app_test(seed: int, keep_order: bool) -> None:
    program = Program.draw(seed, keep_order=keep_order, in_app_test=True)
    app = program.make_app("redis://localhost:1")
    async with app.test() as t:
        program.now_s = t.clock.now_s
        for number, plan in enumerate(program.plans):
            if plan.gap_s:
                await t.advance(plan.gap_s)
            await program.send(app, number)
        await t.advance("10m")
        dead = [json.loads(value)["number"] for value in await t.sent("dead")]
        check_effects(program, await t.sent("results"), dead, is_interrupted=False)
        [health] = app.health()["subscriptions"]
        t.failures.clear()  # some cases fail on purpose
    check_attempts(program, is_interrupted=False)
    check_limits(program)
    check_order(program)
    check_times(program)
    outcomes = Counter(plan.succeeds for plan in program.plans)
    assert (health["handled"], health["dead"]) == (outcomes[True], outcomes[False])
    assert health["retried"] == sum(plan.attempts - 1 for plan in program.plans)
    assert (health["in_flight"], health["held_back"]) == (0, 0)


@pytest.mark.virtual_time
@pytest.mark.parametrize("keep_order", [False, True])
@pytest.mark.parametrize("seed", seeds(quick=6, total=200))
async def test_the_promises_hold_while_handlers_take_time_and_processes_come_and_go(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, seed: int, keep_order: bool
) -> None:
    program = Program.draw(seed, keep_order=keep_order)
    dice = Random(f"processes {seed}")
    is_interrupted = seed % 3 > 0
    monkeypatch.setattr(read_limits, "WAITING_RECORDS_MAX", 0)
    monkeypatch.setattr(read_limits, "AHEAD_RECORDS_MAX", dice.choice([5, 10_000]))
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", dice.choice([100, 10_000_000]))

    async def run_briefly(process: int) -> None:
        await asyncio.sleep(dice.uniform(0, 8))
        async with program.make_app(valkey.url, process):
            await asyncio.sleep(dice.uniform(0.5, 8))

    async def is_all_committed() -> bool:
        offsets = await committed(connection, "shop")
        if sum(offset for partition, offset in offsets.items() if partition.topic == "orders") < RECORDS:
            return False
        # A retry topic can end with the marker of a transaction, so its commit may stay below its end offset.
        async with reader(connection, isolation_level="read_committed") as consumer:
            consumer.assign(list(offsets))
            for partition, offset in offsets.items():
                await consumer.seek(partition, offset)
            return not await consumer.getmany(timeout_ms=500)

    async with asyncio.TaskGroup() as processes:
        for process in range(1, 4 if is_interrupted else 1):
            processes.create_task(run_briefly(process))
        async with program.make_app(valkey.url) as app:
            for number, plan in enumerate(program.plans):
                await asyncio.sleep(plan.gap_s)
                await program.send(app, number)
            if is_interrupted:
                await asyncio.sleep(dice.uniform(0, 3))
            else:
                await wait_slowly(is_all_committed)
    async with program.make_app(valkey.url, process=4):
        await wait_slowly(is_all_committed)
    dead = [value["number"] for value in await read_values(connection, "dead")]
    check_effects(program, await read_values(connection, "results"), dead, is_interrupted=is_interrupted)
    check_attempts(program, is_interrupted=is_interrupted)
    check_limits(program)
    check_order(program)


async def wait_slowly(condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait for up to ten minutes of virtual time. Unlike `until`, check only once a second, which saves real time."""
    async with asyncio.timeout(600):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(1)
