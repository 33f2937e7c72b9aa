"""Which requests a service takes, and when: on virtual time, with default options unless a test names one."""

import asyncio
import contextlib
import itertools
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from redbroker import RedBroker, RequestTimeout
from redbroker.engine.metadata.configs import PAUSED
from redbroker.features.jobs.app.limits.limiter import Limiter
from redbroker.features.jobs.app.permit import Permit
from redbroker.features.jobs.app.work import Work
from redbroker.features.jobs.storage.redis_requests import RedisRequests
from redbroker.features.jobs.storage.store import TakenRequests
from tests.support.servers import Server

pytestmark = pytest.mark.virtual_time


class Shop:
    """A caller, and a service whose function sleeps for as many seconds as the request says."""

    def __init__(self, url: str, *, concurrency: int = 16, **options: Any) -> None:
        self.caller = RedBroker(url)
        self.queue = self.caller.queue("work", value=tuple[int, float], **options)
        self.service = RedBroker(url)
        self.started: list[int] = []
        self.running_count = 0
        self.running_max = 0

        @self.service.queue("work", value=tuple[int, float], **options).worker(concurrency=concurrency)
        async def work(call: tuple[int, float]) -> int:
            number, seconds = call
            self.started.append(number)
            self.running_count += 1
            self.running_max = max(self.running_max, self.running_count)
            await asyncio.sleep(seconds)
            self.running_count -= 1
            return number

    async def ask(self, number: int, seconds: float = 1.0, timeout: float = 3.0, **options: Any) -> bool:
        """Return whether the reply has come in time."""
        try:
            assert await self.queue.request((number, seconds), timeout=timeout, **options) == number
        except RequestTimeout:
            return False
        return True


async def arrive(rate: float, seconds: float, ask: Callable[[int], Awaitable[bool]]) -> list[bool]:
    """Ask at random times, whatever becomes of the earlier requests."""
    rng = random.Random(7)
    tasks = []
    times_s = sorted(rng.uniform(0, seconds) for _ in range(round(rate * seconds)))
    for number, (earlier_s, time_s) in enumerate(itertools.pairwise([0, *times_s])):
        await asyncio.sleep(time_s - earlier_s)
        tasks.append(asyncio.ensure_future(ask(number)))
    return await asyncio.gather(*tasks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("load", "options"),
    [(1.5, {"concurrency": 3}), (10, {"concurrency": 1}), (3, {"max_running": 1})],
)
async def test_under_overload_most_of_the_capacity_arrives_as_replies(
    valkey: Server, load: float, options: dict[str, int]
) -> None:
    [capacity] = options.values()
    rng = random.Random(1)
    shop = Shop(valkey.url, **options)
    async with shop.caller, shop.service:
        replies = await arrive(load * capacity, 30, lambda number: shop.ask(number, rng.uniform(0.7, 1.3)))
    assert 0.8 * capacity * 30 <= sum(replies) < len(replies)
    assert len(set(shop.started)) == len(shop.started)
    assert shop.running_max == capacity


async def test_a_burst_that_fits_keeps_its_order_beside_requests_that_cannot_succeed(valkey: Server) -> None:
    shop = Shop(valkey.url, concurrency=3)
    async with shop.caller, shop.service:
        too_slow = shop.ask(-1, seconds=4, timeout=2)
        impatient = shop.ask(-2, timeout=0.5)
        burst = [shop.ask(number, timeout=10) for number in range(20)]
        replies = await asyncio.gather(too_slow, *burst[:10], impatient, *burst[10:])
        [health] = shop.service.health()["queues"]
    assert sum(replies) == 20
    assert shop.started == [-1, *range(20)]
    assert (health["handled"], health["expired"]) == (20, 2)


async def test_the_order_returns_after_an_overload(valkey: Server) -> None:
    shop = Shop(valkey.url, concurrency=1)
    async with shop.caller, shop.service:
        assert not all(await arrive(3, 5, shop.ask))
        await asyncio.sleep(3)
        shop.started.clear()
        assert all(await asyncio.gather(*(shop.ask(number, 0.5) for number in range(5))))
    assert shop.started == [0, 1, 2, 3, 4]


async def test_a_higher_priority_starts_first(valkey: Server) -> None:
    shop = Shop(valkey.url, concurrency=1, priorities=True)
    async with shop.caller, shop.service:
        priorities = ["low", "normal", "high"]
        assert all(await asyncio.gather(*(shop.ask(n, 0.1, priority=name) for n, name in enumerate(priorities))))
    assert shop.started == [2, 1, 0]


async def test_jobs_and_requests_share_the_slots_and_neither_starves(valkey: Server) -> None:
    shop = Shop(valkey.url, concurrency=2)
    async with shop.caller, shop.service:
        await asyncio.gather(*(shop.queue.send((-1, 0.05)) for _ in range(200)))
        assert await shop.ask(0, 0.05, timeout=0.5)
        assert shop.started.count(-1) < 50
        await asyncio.sleep(10)
        flood = asyncio.ensure_future(arrive(20, 5, lambda number: shop.ask(number, 0.5)))
        await asyncio.sleep(1)
        await shop.queue.send((-2, 0.0))
        await asyncio.sleep(1.5)
        assert -2 in shop.started
        await flood
    assert shop.started.count(-1) == 200
    assert shop.running_max == 2


@pytest.mark.parametrize("limit", [{"max_running": 1}, {"max_running": 2}, {"max_running_per_key": 1}])
async def test_jobs_and_requests_share_the_permits_and_neither_starves(valkey: Server, limit: dict[str, int]) -> None:
    shop = Shop(valkey.url, concurrency=2, **limit)
    async with shop.caller, shop.service:
        flood = asyncio.ensure_future(arrive(8, 3, lambda number: shop.ask(number, 0.5, timeout=2, key="ann")))
        await asyncio.sleep(1)
        await asyncio.gather(*(shop.queue.send((-1, 0.2), key="ann") for _ in range(50)))
        await asyncio.sleep(2)
        assert -1 in shop.started
        await flood
        assert await shop.ask(100, 0.0, timeout=0.5, key="ann")
        assert shop.started.count(-1) < 50


async def test_a_process_that_stops_keeps_no_request_that_a_limit_refuses(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = Shop(valkey.url, max_running_per_key=1)
    new = Shop(valkey.url, max_running_per_key=1)
    is_taken = asyncio.Event()
    take_permit = Limiter.take_permit

    async def take_permit_slowly(limiter: Limiter, work: Work) -> Permit | None:
        is_taken.set()
        await asyncio.sleep(0.5)
        return await take_permit(limiter, work)

    async with old.caller, contextlib.AsyncExitStack() as old_service:
        await old_service.enter_async_context(old.service)
        await old.queue.send((-1, 6.0), key="ben")
        first = asyncio.ensure_future(old.ask(0, key="ann"))
        await asyncio.sleep(0.2)
        monkeypatch.setattr(Limiter, "take_permit", take_permit_slowly)
        second = asyncio.ensure_future(old.ask(1, 0.0, key="ann"))
        await is_taken.wait()
        monkeypatch.undo()
        stop = asyncio.ensure_future(old_service.aclose())
        async with new.service:
            assert await asyncio.gather(first, second) == [True, True]
            await stop
    assert new.started == [1]


async def test_a_busy_key_holds_up_no_other_key(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    shop = Shop(valkey.url, concurrency=2, max_running_per_key=1)
    async with shop.caller, shop.service:
        caplog.clear()
        of_ann = asyncio.gather(*(shop.ask(number, 0.2, timeout=2.5, key="ann") for number in range(10)))
        await asyncio.sleep(0.1)
        assert shop.running_max == 1
        assert await shop.ask(-1, 0.0, timeout=0.1, key="ben")
        assert all(await of_ann)
    assert [number for number in shop.started if number >= 0] == list(range(10))
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_a_rate_holds_and_a_withdrawn_request_uses_none_of_it(valkey: Server) -> None:
    shop = Shop(valkey.url, rate="1/s")
    async with shop.caller, shop.service:
        requests = [asyncio.ensure_future(shop.ask(number, 0.0, timeout=1.5)) for number in range(4)]
        await asyncio.sleep(0.5)
        requests[1].cancel()
        await asyncio.wait(requests)
    assert shop.started == [0, 2]


async def test_a_paused_queue_starts_no_request(valkey: Server) -> None:
    shop = Shop(valkey.url)
    async with shop.caller, shop.service:
        configs = shop.service.connection.engine.topics.configs
        await configs.change_group("work", {PAUSED: "true"})
        await asyncio.sleep(1)
        request = asyncio.ensure_future(shop.ask(0, timeout=10))
        await asyncio.sleep(6)
        assert shop.started == []
        await configs.change_group("work", {PAUSED: "false"})
        assert await request


async def test_a_lent_slot_is_only_for_the_awaited_request(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    running = []

    @app.queue("work", concurrency=2).function
    async def count_down(number: int) -> int:
        if number == 2:
            running.append(number)
            assert len(running) <= 2
        await asyncio.sleep(0.1)
        count = number and await count_down.request(number - 1) + 1
        if number == 2:
            running.pop()
        return count

    async with app:
        assert await asyncio.gather(*(count_down.request(2) for _ in range(6))) == [2] * 6


async def test_a_lent_slot_that_no_request_can_use_causes_no_calls(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(valkey.url)
    call_numbers = []
    take_requests = RedisRequests.take_requests

    async def count_call(store: RedisRequests, address: str, number: int, *arguments: Any) -> TakenRequests:
        call_numbers.append(number)
        await asyncio.sleep(0.001)  # so that time passes
        return await take_requests(store, address, number, *arguments)

    @app.queue("work", concurrency=2).function
    async def count_down(number: int) -> None:
        await (count_down.request(number - 1) if number else asyncio.sleep(1))

    monkeypatch.setattr(RedisRequests, "take_requests", count_call)
    async with app:
        outer = asyncio.ensure_future(count_down.request(1))
        await asyncio.sleep(0.2)
        await asyncio.gather(outer, count_down.request(0))
    assert len(call_numbers) < 20
