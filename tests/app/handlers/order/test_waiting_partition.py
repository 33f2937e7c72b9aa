"""An event group keeps the order of its topic's only partition in an outage. The referee is the order of sending."""

import asyncio
import random
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from redbroker import Context, RedBroker, Retry
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

OUTAGE = Retry(attempts=2, outage_on=(ConnectionError,))
INDEPENDENT_KEYS: dict[str, dict[str, Any]] = {
    "parallel_by_key": {"parallel_by_key": 4},
    "keep_order": {"retry": Retry(keep_order=True, outage_on=(ConnectionError,))},
    "two partitions": {"partitions": 2},
}


@dataclass
class Registered:
    customer: int
    type: Literal["registered"] = "registered"


@dataclass
class Ordered:
    customer: int
    type: Literal["ordered"] = "ordered"


class Shop:
    """Each function calls a server, which is away while its type is in `away`. An order needs its customer.

    The customers in `bad` always fail to register, and those in `free` register without the server.
    """

    def __init__(
        self, url: str, *, partitions: int = 1, bad: Collection[int] = (), free: Collection[int] = (), **options: Any
    ) -> None:
        self.app = RedBroker(url)
        self.topic = self.app.topic("shop", key=str, value=Registered | Ordered, partitions=partitions)
        self.away: set[type] = set()
        self.checks_customer = True
        self.sent: list[Registered | Ordered] = []
        self.handled: list[Registered | Ordered] = []
        self.attempts: set[int] = set()
        self.call_count = 0
        group = self.topic.group("crm", **{"retry": OUTAGE, "dlq": "shop.dlq", **options})

        @group.on(Registered)
        async def register(event: Registered, ctx: Context) -> None:
            is_failing = event.customer in bad or (Registered in self.away and event.customer not in free)
            await self._call(event, ctx, is_failing=is_failing)

        @group.on(Ordered)
        async def add_order(event: Ordered, ctx: Context) -> None:
            if self.checks_customer and Registered(event.customer) not in self.handled:
                raise LookupError("no such customer")
            await self._call(event, ctx, is_failing=Ordered in self.away)

    @property
    def health(self) -> dict[str, Any]:
        return dict(self.app.health()["subscriptions"][0])

    async def send(self, customers: range) -> None:
        for customer in customers:
            for event in (Registered(customer), Ordered(customer)):
                await self.topic.send(event, key=f"{event.type}-{customer}")
                self.sent.append(event)

    async def _call(self, event: Registered | Ordered, ctx: Context, *, is_failing: bool) -> None:
        self.call_count += 1
        self.attempts.add(ctx.attempt)
        await asyncio.sleep(0.01)
        if is_failing:
            raise ConnectionError("the server does not answer")
        self.handled.append(event)


@pytest.mark.parametrize("failing", [Registered, Ordered])
@pytest.mark.parametrize("options", [{}, {"exactly_once": True}], ids=str)
async def test_no_event_passes_one_that_waits(valkey: Server, failing: type, options: dict[str, Any]) -> None:
    shop = Shop(valkey.url, **options)
    shop.away = {failing}
    async with shop.app:
        await shop.send(range(200))
        await asyncio.sleep(90)
        assert shop.call_count < 65
        assert shop.health["outage"]["seconds"] == pytest.approx(90, abs=5)
        shop.away = set()
        await until(lambda: len(shop.handled) == 400, timeout_s=20)
        assert shop.health["outage"] is None
    assert shop.handled == shop.sent
    assert shop.attempts == {1}


@pytest.mark.parametrize("options", INDEPENDENT_KEYS.values(), ids=INDEPENDENT_KEYS)
async def test_independent_keys_go_on(valkey: Server, options: dict[str, Any]) -> None:
    shop = Shop(valkey.url, **options)
    shop.checks_customer = False
    shop.away = {Registered}
    async with shop.app:
        await shop.send(range(3))
        await until(lambda: len(shop.handled) == 3)
    assert all(isinstance(event, Ordered) for event in shop.handled)


async def test_calls_that_need_no_server_let_no_other_function_pass(valkey: Server) -> None:
    shop = Shop(valkey.url, free=range(1, 100, 2))
    shop.away = {Registered}
    async with shop.app:
        await shop.send(range(100))
        await asyncio.sleep(60)
        assert all(isinstance(event, Registered) for event in shop.handled)
        shop.away = set()
        await until(lambda: len(shop.handled) == 200)
    assert [event for event in shop.handled if isinstance(event, Ordered)] == shop.sent[1::2]
    assert shop.attempts == {1}


@pytest.mark.parametrize("bad", [{0}, {0, 1, 2}, {3, 40}], ids=str)
@pytest.mark.parametrize("outage_s", [0, 100])
async def test_a_bad_event_still_becomes_a_dead_letter(valkey: Server, bad: set[int], outage_s: int) -> None:
    shop = Shop(valkey.url, bad=bad)
    shop.checks_customer = False
    shop.away = {Registered}
    async with shop.app:
        await shop.send(range(80))
        await asyncio.sleep(outage_s)
        shop.away = set()
        await until(lambda: shop.health["dead"] == len(bad) and len(shop.handled) == 160 - len(bad), timeout_s=120)
    assert [event for event in shop.handled if isinstance(event, Ordered)] == shop.sent[1::2]


async def test_a_trial_is_found_behind_many_events_of_another_function(valkey: Server) -> None:
    shop = Shop(valkey.url, bad={0})
    shop.checks_customer = False
    async with shop.app:
        await shop.topic.send(Registered(0), key="bad")
        await asyncio.gather(*(shop.topic.send(Ordered(number), key=str(number)) for number in range(1_500)))
        await shop.send(range(2_000, 2_020))
        await until(lambda: shop.health["dead"] == 1 and len(shop.handled) == 1_540, timeout_s=120)


@pytest.mark.parametrize("seed", range(3))
async def test_servers_that_come_and_go_cause_no_dead_letter(valkey: Server, seed: int) -> None:
    dice = random.Random(seed)
    shop = Shop(valkey.url)
    async with shop.app:
        shop.away = {Registered}
        await shop.send(range(150))
        for _ in range(1_000):
            shop.away = set() if shop.away else {dice.choice([Registered, Ordered])}
            await asyncio.sleep(dice.uniform(0.5, 8) if shop.away else dice.uniform(0.1, 0.6))
            if len(shop.handled) == 300:
                break
    assert len(shop.handled) == 300
    assert shop.attempts == {1}


async def test_the_next_process_continues_in_order(valkey: Server) -> None:
    shop = Shop(valkey.url)
    shop.away = {Ordered}
    async with shop.app:
        await shop.send(range(20))
        await asyncio.sleep(20)
    successor = Shop(valkey.url)
    successor.handled = shop.handled
    async with successor.app:
        await until(lambda: len(shop.handled) == 40)
    assert shop.handled == shop.sent


async def test_an_outage_of_events_with_and_without_keys_leaves_no_wait_behind(valkey: Server) -> None:
    free: set[int] = set()
    shop = Shop(valkey.url, free=free)
    async with shop.app:
        shop.away = {Registered}
        await shop.topic.send(Registered(0))
        await shop.topic.send(Registered(1), key="1")
        await asyncio.sleep(20)  # both fail
        free.add(0)
        await asyncio.sleep(20)  # now the one with a key holds up the partition
        shop.away = set()
        await until(lambda: len(shop.handled) == 2, timeout_s=20)
        shop.away = {Registered}
        await shop.topic.send(Registered(2))
        await asyncio.sleep(20)
        shop.away = set()
        await until(lambda: len(shop.handled) == 3, timeout_s=20)
        await asyncio.sleep(1)
        assert shop.health["waiting_key_s"] == 0
