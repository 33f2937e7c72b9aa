"""If many records of a batch handler fail, it gets few calls, finds the good ones, and catches up in batches."""

import asyncio
from collections.abc import Collection
from typing import Any

import pytest

from redbroker import BatchContext, Connection, RedBroker, Retry
from redbroker.admin.key_requests import plan_key_request, request_and_wait
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Warehouse:
    """A batch handler that stores no number in `refused`. It raises `error` for the call, or fails each of them."""

    def __init__(
        self,
        refused: Collection[int],
        error: type[Exception] | None = ValueError,
        url: str = "redis://localhost:1",
        **options: Any,
    ) -> None:
        self.app = RedBroker(url)
        self.refused = refused
        self.error = error
        self.calls: list[list[int]] = []
        self.stored: list[int] = []
        self.attempts: dict[int, int] = {}
        self.numbers = self.app.topic("numbers", key=str, value=int, partitions=1)
        self.numbers.subscribe(group="g", batch=100, batch_wait="10ms", **options)(self.store)

    async def store(self, numbers: list[int], ctx: BatchContext) -> None:
        self.calls.append(numbers)
        if self.error is not None and any(number in self.refused for number in numbers):
            raise self.error
        for number, record in zip(numbers, ctx.records, strict=True):
            self.attempts[number] = record.attempt
            if number in self.refused:
                record.fail(ValueError())
            else:
                self.stored.append(number)

    async def send(self, numbers: range, *, has_keys: bool = True) -> None:
        await asyncio.gather(*(self.numbers.send(number, key=str(number) if has_keys else None) for number in numbers))


@pytest.mark.parametrize("error", [ValueError, TimeoutError, None])
async def test_if_everything_fails_the_calls_are_few_and_a_fix_is_caught_up_in_batches(
    error: type[Exception] | None,
) -> None:
    warehouse = Warehouse(range(1_000), error)
    async with warehouse.app.test() as t:
        await warehouse.send(range(1_000))
        await t.advance(60)
        assert t.failures
        assert len(warehouse.calls) < 150
        warehouse.calls.clear()
        warehouse.refused = ()
        await t.advance(70)
    assert sorted(warehouse.stored) == list(range(1_000))
    assert len(warehouse.calls) < 40


async def test_a_dead_database_uses_no_attempts_of_records_that_were_not_tried_alone() -> None:
    warehouse = Warehouse(range(1_000), retry=Retry(attempts=5), dlq="dead")
    async with warehouse.app.test() as t:
        await warehouse.send(range(1_000))
        await t.advance(60)
        warehouse.refused = ()
        await t.advance(20)
        assert await t.sent("dead") == []
        failed_alone = {record.offset for record, _ in t.failures}
    assert sorted(warehouse.stored) == list(range(1_000))
    assert {number for number, attempt in warehouse.attempts.items() if attempt > 1} == failed_alone
    assert len(failed_alone) < 100


async def test_good_records_behind_and_within_a_long_run_of_bad_ones_go_on() -> None:
    good = [77, *range(300, 350)]
    warehouse = Warehouse(set(range(350)) - set(good))
    async with warehouse.app.test() as t:
        await warehouse.send(range(350))
        await t.advance(5)
        assert sorted(warehouse.stored) == good
        assert t.failures


async def test_the_retries_of_bad_records_neither_join_nor_delay_new_ones() -> None:
    warehouse = Warehouse(range(0, 100, 4))
    async with warehouse.app.test() as t:
        await warehouse.send(range(100))
        await t.advance(0.02)  # on a slow machine, the clock reaches its end while the batch is split
        warehouse.calls.clear()
        await t.advance(0.97)
        await warehouse.send(range(100, 110))
        await t.advance(0.1)
        assert sorted(warehouse.calls) == [*([number] for number in warehouse.refused), list(range(100, 110))]
        assert t.failures


async def test_a_retry_is_not_failed_by_another_one() -> None:
    warehouse = Warehouse(range(8), retry=Retry(attempts=2), dlq="dead")
    async with warehouse.app.test() as t:
        await warehouse.send(range(8))
        await t.advance(0.5)
        warehouse.refused = [5]
        await t.advance(1)
        assert await t.sent("dead") == [b"5"]
        assert t.failures
    assert warehouse.attempts == dict.fromkeys([0, 1, 2, 3, 4, 6, 7], 2)


async def test_records_that_time_out_together_come_apart() -> None:
    warehouse = Warehouse([21], TimeoutError)
    async with warehouse.app.test() as t:
        await warehouse.send(range(100))
        await t.advance(0.5)
        assert len(warehouse.calls) == 1, "its work may still go on"
        await t.advance(1)
        assert sorted(warehouse.stored) == [number for number in range(100) if number != 21]
        assert t.failures


@pytest.mark.parametrize("error", [ValueError, None])
async def test_records_without_a_key_wait_behind_a_bad_one_that_is_retried_alone(error: type[Exception] | None) -> None:
    warehouse = Warehouse([21], error)
    async with warehouse.app.test() as t:
        await warehouse.send(range(300), has_keys=False)
        await t.advance(0.5)
        assert warehouse.app.health()["subscriptions"][0]["handled"] == 21
        warehouse.calls.clear()
        await t.advance(10)
        warehouse.refused = ()
        await t.advance(10)
        assert t.failures
    assert warehouse.calls == [*[[21]] * 4, list(range(22, 122)), list(range(122, 222)), list(range(222, 300))]


@pytest.mark.parametrize("error", [ValueError, None])
async def test_with_limited_attempts_records_without_a_key_go_on(error: type[Exception] | None) -> None:
    warehouse = Warehouse([21], error, retry=Retry(attempts=3))
    async with warehouse.app.test() as t:
        await warehouse.send(range(300), has_keys=False)
        await t.advance(0.5)
        assert t.failures
    assert warehouse.stored == [number for number in range(300) if number != 21]


@pytest.mark.virtual_time
@pytest.mark.parametrize("error", [ValueError, None])
async def test_an_operator_tries_records_now_and_gives_up_only_those_that_fail_again(
    valkey: Server, connection: Connection, error: type[Exception] | None
) -> None:
    warehouse = Warehouse(range(8), error, valkey.url, retry=Retry(backoff_s="1h"))
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)

    async def request(action: Any) -> tuple[int, int, int]:
        await asyncio.sleep(10)  # until the keys are reported
        plan = await plan_key_request(cluster, "g", action)
        progress = await request_and_wait(cluster, "g", plan.request, stall_s=60)
        return progress["succeeded"], progress["failed"], progress["dead"]

    async with warehouse.app:
        await warehouse.send(range(8))
        await until(lambda: instance_of(warehouse.app).handlers[0].executor.waiting_key_count == 8)
        warehouse.refused = range(2, 8)
        assert await request("try-now") == (2, 6, 0)
        warehouse.refused = [4]
        assert await request("give-up") == (5, 0, 1)
    assert sorted(warehouse.stored) == [0, 1, 2, 3, 5, 6, 7]
