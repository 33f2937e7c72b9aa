"""The results of streams depend on their records alone, and not on who processes them, or when.

Each case draws a topology and records of several partitions, and then what must not matter: how fast each partition is,
how many records are there when the app starts, and when its processes start, stop and crash. The results are those of
the model, which goes over all records in the order of time. Live records count as they arrive, so of
them, only what does not depend on that order is compared.

For many more cases: pytest --hypothesis-profile=long -m long tests/features/streams/run/tasks/test_inputs_model.py
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker import RedBroker
from redbroker.app.testing.app_test import MemoryConnection
from redbroker.base.errors import KafkaError
from redbroker.client.clock import Clock
from redbroker.engine.log.log import Append, Read
from redbroker.features.streams.run.outputs import ahead
from redbroker.features.streams.run.tasks import input_buffer, parked_records, sorted_input
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records
from tests.features.streams.flows import END, FLOWS, WITHIN_MS, Event
from tests.support.apps import instance_of
from tests.support.repetitions import quick_examples, seeds
from tests.support.streams import until_settled
from tests.support.virtual_time import VirtualLoop
from tests.system.faults.stream_clients import keyed, read

pytestmark = pytest.mark.slow


LAST_MS = 1_000_000_000
Results = Counter[Any]


# --- cases -----------------------------------------------------------------------------------------------------------


@dataclass
class Case:
    """What a case draws.

    slow       how long each partition needs for a record, in ms
    at_start   how many records are there before the app starts
    changes    after so many records: a process starts, stops or crashes
    delay_ms   of each request to Redis at most
    most       how many records a task may be ahead, or have in memory
    """

    topology: str
    partitions: int
    events: list[Event]
    slow: list[float]
    at_start: int
    changes: dict[int, str]
    delay_ms: float = 0
    most: int = 10_000


def case_of(seed: int) -> Case:
    """One of the cases."""
    dice = Random(seed)
    partitions = dice.randint(1, 4)
    count = dice.randint(1, dice.choice([10, 10, 30, 30, 30, 120]))
    events = []
    time_ms = 0
    for _ in range(count):
        time_ms += dice.randint(1, 2 * WITHIN_MS)
        events.append(Event(time_ms, dice.choice("ab"), dice.randrange(partitions), dice.choice("xyz")))
    return Case(
        dice.choice(list(FLOWS)),
        partitions,
        events,
        [dice.choice([0, 0, 0.5, 3]) for _ in range(partitions)],
        dice.choice([count, count, 0, count // 2]),
        {dice.randint(0, count): dice.choice(["start", "stop", "crash"]) for _ in range(dice.randint(0, 3))},
        dice.choice([0, 0, 0, 1, 5]),
        dice.choice([1, 4, 10_000]),
    )


class Delayed:
    """An engine's log or storage whose replies take a while, each a different one."""

    def __init__(self, of: Any, delay_ms: float, *slow: str) -> None:
        self._of = of
        self._delay_s = delay_ms / 1000
        self._slow = slow
        self._dice = Random(1)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._of, name)
        return method if name not in self._slow else lambda *args, **options: self._later(method(*args, **options))

    async def _later(self, reply: Any) -> Any:
        result = await reply
        await asyncio.sleep(self._dice.random() * self._delay_s)
        return result


class Processes:
    """The processes of one app, which share a storage."""

    def __init__(self, connection: MemoryConnection, declare: Callable[[RedBroker], None]) -> None:
        self._connection = connection
        self._declare = declare
        self.running: list[tuple[RedBroker, AsyncExitStack]] = []

    async def start(self) -> None:
        app = RedBroker(self._connection, application_id="app")
        self._declare(app)
        stack = AsyncExitStack()
        await stack.enter_async_context(app)
        self.running.append((app, stack))

    async def stop(self) -> None:
        """Stop the first process. There is always one left."""
        if len(self.running) < 2:
            await self.start()
        await self.running.pop(0)[1].aclose()

    async def crash(self) -> None:
        """Stop the first process without a last commit."""
        app, _ = self.running[0]
        assert instance_of(app).streams is not None
        for each in instance_of(app).streams.tasks.values():
            each.close = nothing  # type: ignore[method-assign]
        await self.stop()

    async def settle(self) -> None:
        """Let one process finish everything."""
        while len(self.running) > 1:
            await self.running.pop()[1].aclose()
        [(app, _)] = self.running
        await until_settled(app)


async def nothing(**options: Any) -> None:
    """A process that crashes commits nothing."""


def declare_case(case: Case, app: RedBroker) -> None:
    async def slowly(value: list[Any]) -> Any:
        await asyncio.sleep(case.slow[value[2]] / 1000)
        return value[:2]

    def stream(topic: str) -> Any:
        """Each topic has its own tasks. If a task reads several, the order of arrival counts for live records."""
        records = app.stream(topic, partitions=case.partitions).map_async(slowly)
        return records.select_key(lambda value: value[0]).repartition()

    FLOWS[case.topology].declare(stream).to("out")


async def results(case: Case) -> Results:
    """What an app puts out that runs as the case says."""
    async with MemoryConnection(Clock(), Settings()) as connection:
        log = connection.engine.log
        ensure = connection.engine.topics.ensure
        topics = {name: await ensure(name, case.partitions) for name in ("a", "b", "out")}

        async def append(events: Sequence[Event]) -> None:
            batches = [
                (each, build_batch([Record(0, each.time_ms, None, orjson.dumps([*each.value, each.partition]))]))
                for each in events
            ]
            appends = [Append.of(topics[each.kind], each.partition, batch) for each, batch in batches]
            await log.append(appends, acks=-1, timeout_ms=1000)

        await append(case.events[: case.at_start])
        if case.delay_ms:
            connection.engine.storage = Delayed(connection.engine.storage, case.delay_ms, "call", "run_acked")
            connection.engine.log = Delayed(log, case.delay_ms, "append", "bounds")
        processes = Processes(connection, partial(declare_case, case))
        try:
            await processes.start()
            for place, event in enumerate(case.events):
                if place in case.changes:
                    await getattr(processes, case.changes[place])()
                if place >= case.at_start:
                    await append([event])
            await append(
                [Event(LAST_MS, topic, partition, END) for topic in "ab" for partition in range(case.partitions)]
            )
            await processes.settle()
        finally:
            for _, stack in processes.running:
                await stack.aclose()
        reads = [Read(topics["out"], partition, 0, 1 << 20) for partition in range(case.partitions)]
        found = await log.read(reads, max_bytes=1 << 30)
        batches = [each.batch for result in found if not isinstance(result, KafkaError) for each in result.batches]
        return Counter((each.value or b"").decode() for batch in batches for each in iter_records(batch))


@pytest.mark.timeout(600)
@quick_examples(6)
@settings(max_examples=settings.default.max_examples // 2)
@given(st.integers(0, 1 << 32).map(case_of))
def test_results_are_those_of_all_records_in_the_order_of_time(case: Case) -> None:
    expected = Counter(FLOWS[case.topology].list_results(case.events))
    with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        patch.setattr(ahead, "AHEAD_RECORDS", case.most)
        patch.setattr(input_buffer, "BUFFERED_RECORDS", case.most)
        patch.setattr(sorted_input, "WAITING_MAX", case.most)
        patch.setattr(parked_records, "CHUNK_WEIGHT", 2)
        found = runner.run(results(case))
    assert without_end(found) == expected


def without_end(found: Results) -> Results:
    """The last records only end the time, so they have no certain order."""
    return Counter({each: count for each, count in found.items() if str(LAST_MS) not in each})


# --- the changes of a row keep their order ---------------------------------------------------------------------------


async def live_counts(seed: int) -> None:
    """Live records of two partitions pass each other. The task behind their table is slow, and sorts what waits."""
    dice = Random(seed)
    counted = defaultdict[str, list[int]](list)
    sent = Counter[str]()

    async def slowly(key: str, count: int) -> int:
        await asyncio.sleep(dice.choice([0, 0.3, 2]))
        return count

    def declare(app: RedBroker) -> None:
        counts = app.stream("a", partitions=2).group_by(lambda value: value).count()
        counts.to_stream().repartition().repartition().map_async(slowly).to("out")
        counts.group_by(lambda key, count: key).aggregate(list, with_count, without_count, store="rows")

    async with MemoryConnection(Clock(), Settings()) as connection:
        processes = Processes(connection, declare)
        try:
            await processes.start()
            topic = await connection.engine.topics.ensure("a")
            for _ in range(12):
                await asyncio.sleep(dice.choice([0.02, 0.1, 0.3]))
                if dice.random() < 0.1:
                    await getattr(processes, dice.choice(["start", "stop", "crash"]))()
                partition = dice.randrange(2)
                key = dice.choice("xy")
                batch = build_batch([Record(0, int(time.time() * 1000) - 400 * partition, None, orjson.dumps(key))])
                await connection.engine.log.append([Append.of(topic, partition, batch)], acks=-1, timeout_ms=1000)
                sent[key] += 1
            await processes.settle()
            rows = {key: row async for key, row in processes.running[0][0].query("rows").items()}
            for key, record in keyed(await read(connection.engine, "out")):
                counted[key].append(int(record.value or b""))
        finally:
            for _, stack in processes.running:
                await stack.aclose()
    assert counted == {key: list(range(1, count + 1)) for key, count in sent.items()}
    assert rows == {key: [count] for key, count in sent.items()}


def with_count(count: int, counts: list[int]) -> list[int]:
    return [*counts, count]


def without_count(count: int, counts: list[int]) -> list[int]:
    return [each for each in counts if each != count]


@pytest.mark.parametrize("seed", seeds(quick=1, total=2))
def test_the_changes_of_a_row_keep_their_order_if_live_records_do_not(seed: int) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(live_counts(seed))
