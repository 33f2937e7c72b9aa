"""The executor runs records in order per key and concurrently over keys. Offsets are committable without gaps."""

import asyncio
import random
from collections import defaultdict

import pytest

from redbroker.app.calls.outage_watch import OutageWatch
from redbroker.app.calls.probes import Probes
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.order.partition_work import Limits
from redbroker.base.troubles import Owner, Troubles
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.types import ConsumerRecord
from tests.support.waiting import until

P0 = TopicPartition("orders", 0)
P1 = TopicPartition("orders", 1)


def create_executor(handle, *, parallel, in_flight_max, concurrency=16, **options) -> Executor:
    watch = OutageWatch(
        "Group",
        Clock(),
        Probes(),
        on_change=lambda: None,
        on_due=lambda keys: executor.wake_suspects(keys),
        troubles=Troubles(),
        owner=Owner(),
    )
    limits = Limits(parallel, concurrency, in_flight_max)
    executor: Executor = Executor(
        lambda records: handle(records[0].value), limits, watch=watch, clock=Clock(), **options
    )
    return executor


def submit(executor: Executor, partition: TopicPartition, offset: int, key: object, number: int) -> None:
    if partition not in executor.partitions:
        executor.add_partition(partition, offset)
    record = ConsumerRecord(*partition, offset=offset, timestamp_ms=0, key=None, value=number)
    executor.submit(partition, key, record, offset + 1)


async def settle() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


class BlockingHandler:
    """Handles a record until the test calls `finish`."""

    def __init__(self) -> None:
        self.results: dict[int, asyncio.Future[None]] = {}
        self.started: list[int] = []

    async def __call__(self, number: int) -> None:
        self.started.append(number)
        self.results[number] = asyncio.get_running_loop().create_future()
        await self.results[number]

    async def finish(self, number: int) -> None:
        self.results[number].set_result(None)
        await settle()


async def test_keys_run_concurrently_and_each_key_in_order() -> None:
    seen: defaultdict[int, list[int]] = defaultdict(list)
    running = 0
    most = 0
    chance = random.Random(1)

    async def handle(number: int) -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        for _ in range(chance.randrange(5)):
            await asyncio.sleep(0)
        seen[number % 7].append(number)
        running -= 1

    executor = create_executor(handle, parallel=4, in_flight_max=16)
    for number in range(500):
        submit(executor, P0, number, number % 7, number)
    await until(lambda: not executor.in_flight)
    assert all(numbers == sorted(numbers) for numbers in seen.values())
    assert sum(map(len, seen.values())) == 500
    assert most == 4
    assert executor.committable() == {P0: 500}


async def test_partitions_start_handlers_in_turn() -> None:
    handler = BlockingHandler()
    executor = create_executor(handler, parallel=2, in_flight_max=20, concurrency=3)
    for number in range(4):
        submit(executor, P0, number, number, number)
        submit(executor, P1, number, number, 100 + number)
    await settle()
    assert handler.started == [0, 100, 1]
    await handler.finish(0)
    await handler.finish(100)
    assert handler.started == [0, 100, 1, 101, 2]
    await executor.close(0)


async def test_no_offset_after_an_unfinished_record_is_committable() -> None:
    handler = BlockingHandler()
    executor = create_executor(handler, parallel=3, in_flight_max=3)
    for number in range(3):
        submit(executor, P0, number, number, number)
    await settle()
    await handler.finish(1)
    await handler.finish(2)
    assert executor.committable() == {}
    await handler.finish(0)
    assert executor.committable() == {P0: 3}


async def test_records_that_a_member_may_have_died_of_run_one_at_a_time() -> None:
    handler = BlockingHandler()
    executor = create_executor(
        handler, parallel=3, in_flight_max=10, find_alone_end=lambda partition: 2 if partition == P0 else 0
    )
    for number in range(5):
        submit(executor, P0, number, number, number)
    await settle()
    assert handler.started == [0]
    await handler.finish(0)
    assert handler.started == [0, 1]
    await handler.finish(1)
    assert handler.started == [0, 1, 2, 3, 4]
    await executor.close(0)


async def test_a_partition_is_full_until_half_of_its_records_are_done() -> None:
    handler = BlockingHandler()
    changes = list[TopicPartition]()
    executor = create_executor(handler, parallel=1, in_flight_max=4, on_full_change=changes.append)
    for number in range(4):
        assert not executor.full_partitions
        submit(executor, P0, number, "a", number)
    submit(executor, P1, 0, "b", 4)
    assert executor.full_partitions == {P0}
    await settle()
    await handler.finish(0)
    assert (executor.full_partitions, changes) == ({P0}, [P0])
    await handler.finish(1)
    assert (executor.full_partitions, changes) == (set(), [P0, P0])
    await executor.close(0)


async def test_remove_waits_for_running_handlers_and_drops_queued_records() -> None:
    handler = BlockingHandler()
    executor = create_executor(handler, parallel=2, in_flight_max=10)
    for number in range(3):
        submit(executor, P0, number, "key", number)
    submit(executor, P1, 0, "other", 100)
    await settle()
    assert handler.started == [0, 100]
    removing = asyncio.create_task(executor.remove([P0], 10))
    await settle()
    await handler.finish(0)
    assert await removing == {P0: 1}
    await settle()
    assert handler.started == [0, 100]
    assert executor.in_flight == 1
    submit(executor, P0, 1, "key", 1)  # the partition is assigned again
    await settle()
    assert handler.started == [0, 100, 1]
    await executor.close(0)


async def test_remove_runs_queued_records_before_the_last_started_one() -> None:
    """Otherwise the records that are done after them could not be committed."""
    handler = BlockingHandler()
    executor = create_executor(handler, parallel=2, in_flight_max=10)
    for number, key in enumerate(("slow", "slow", "other", "slow")):
        submit(executor, P0, number, key, number)
    await settle()
    await handler.finish(2)
    assert handler.started == [0, 2]
    removing = asyncio.create_task(executor.remove([P0], 10))
    await settle()
    await handler.finish(0)
    await handler.finish(1)
    assert await removing == {P0: 3}
    assert handler.started == [0, 2, 1]
    assert executor.in_flight == 0


async def test_remove_without_drain_time_starts_no_handler() -> None:
    handler = BlockingHandler()
    executor = create_executor(handler, parallel=2, in_flight_max=10)
    for number, key in enumerate(("slow", "slow", "other")):
        submit(executor, P0, number, key, number)
    await settle()
    await executor.remove([P0], 0)
    await settle()
    assert handler.started == [0, 2]
    assert executor.in_flight == 0


async def test_remove_cancels_handlers_after_drain_s() -> None:
    handler = BlockingHandler()
    executor = create_executor(handler, parallel=2, in_flight_max=10)
    submit(executor, P0, 5, "a", 5)
    submit(executor, P0, 6, "b", 6)
    await settle()
    await handler.finish(6)
    assert await executor.remove([P0], 0.01) == {}
    assert handler.results[5].cancelled()
    assert executor.in_flight == 0


async def test_an_exception_stops_the_executor_and_its_record_is_not_committable() -> None:
    async def handle(number: int) -> None:
        if number == 1:
            raise ValueError("one")

    executor = create_executor(handle, parallel=1, in_flight_max=10)
    for number in range(3):
        submit(executor, P0, number, "key", number)
    with pytest.raises(ValueError, match="one"):
        await executor.wait_for_failure()
    with pytest.raises(ValueError, match="one"):
        submit(executor, P0, 3, "key", 3)
    assert await executor.close(0) == {P0: 1}


async def test_oldest_s_is_the_running_time_of_the_oldest_handler() -> None:
    handler = BlockingHandler()
    now_s = 100.0
    executor = create_executor(handler, parallel=2, in_flight_max=10, now_s=lambda: now_s)
    assert executor.oldest_s == 0
    submit(executor, P0, 1, "a", 1)
    submit(executor, P0, 2, "a", 2)  # queued, so its time does not count
    now_s = 103.0
    submit(executor, P0, 3, "b", 3)
    await settle()
    assert executor.oldest_s == 3
    now_s = 105.0
    await handler.finish(1)
    assert executor.oldest_s == 2
    await handler.finish(3)
    assert executor.oldest_s == 0  # the second record has just started
    await executor.close(0)
    assert executor.oldest_s == 0
