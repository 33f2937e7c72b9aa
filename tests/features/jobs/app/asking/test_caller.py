"""One service asks another, on a real server."""

import asyncio
import logging
import re
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import DeliveryError, RedBroker, RequestFailed, RequestTimeout
from redbroker.client.clock import Clock
from redbroker.engine.redis.neighbours import REDBROKER_KEY
from tests.support.clusters import Cluster
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Price:
    cents: int


class UnknownProduct(Exception):
    pass


class ShiftedClock(Clock):
    def __init__(self, shift_ms: int) -> None:
        self._shift_ms = shift_ms

    def now_ms(self) -> int:
        return super().now_ms() + self._shift_ms


class Services:
    """Two apps with default options. `asked` has each product for which the function has begun."""

    def __init__(self, url: str, **worker_options: Any) -> None:
        self.shop = RedBroker(url)
        self.prices = self.shop.queue("prices", value=str, answers=(UnknownProduct,))
        self.pricing = RedBroker(url)
        self.asked: list[str] = []
        self.ended: list[str] = []
        self.may_end = asyncio.Event()

        @self.pricing.queue("prices", value=str, answers=(UnknownProduct,)).worker(**worker_options)
        async def find_price(product: str) -> Price:
            self.asked.append(product)
            if product.startswith("slow"):
                await self.may_end.wait()
            self.ended.append(product)
            if product == "stone":
                raise UnknownProduct(product, 7)
            if product.endswith("bug"):
                raise ConnectionError("the database is away")
            return Price(50)

    def count(self, name: str) -> int:
        [queue] = self.pricing.health()["queues"]
        return int(queue[name])


@pytest.fixture(params=["redis", "kafka"])
def url(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "kafka":
        redirect(monkeypatch, valkey, None)
    return valkey.url


@pytest.fixture
async def services(url: str) -> AsyncIterator[Services]:
    services = Services(url, concurrency=1)
    async with services.shop, services.pricing:
        yield services
        services.may_end.set()


def list_ttls_s(valkey: Server) -> list[int]:
    return [valkey.command("TTL", key) for key in valkey.command("KEYS", "*{r:requests:prices}*")]


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def test_replies_and_answers(services: Services, valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.clear()
    assert await services.prices.request("apple", reply=Price, timeout="5s") == Price(50)
    assert await services.prices.request("apple", timeout="5s") == {"cents": 50}
    with pytest.raises(UnknownProduct) as answer:
        await services.prices.request("stone", timeout="5s")
    assert answer.value.args == ("stone", 7)
    for wrong_type in (str, list[int]):
        with pytest.raises(RequestFailed, match="has succeeded, but its reply has another type"):
            await services.prices.request("apple", reply=wrong_type, timeout="5s")
    assert list_warnings(caplog) == []
    await until(lambda: services.count("handled") == 5)
    assert all(map(REDBROKER_KEY.fullmatch, valkey.command("KEYS", "*")))  # else Redis counts as shared
    assert {0 < ttl_s <= 40 for ttl_s in list_ttls_s(valkey)} == {True}
    await until(lambda: not valkey.command("KEYS", "*{r:requests:prices}:[br]*"))  # neither bodies nor replies


async def test_requests_share_a_subscription(valkey: Server) -> None:
    def count_subscriptions() -> int:
        return int(re.findall(r"cmdstat_ssubscribe:calls=(\d+)", str(valkey.command("INFO", "commandstats")))[0])

    services = Services(valkey.url)
    async with services.shop, services.pricing:
        await services.prices.request("apple", timeout="5s")
        count_before = count_subscriptions()
        for _ in range(30):
            assert await services.prices.request("apple", reply=Price, timeout="5s") == Price(50)
        assert count_subscriptions() - count_before < 15  # the start needs some


async def test_an_error_is_logged_and_neither_retried_nor_buried(
    services: Services, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.clear()
    with pytest.raises(RequestFailed, match="ConnectionError: the database is away"):
        await services.prices.request("bug", timeout="5s")
    [line] = list_warnings(caplog)
    assert line.startswith("A request to queue prices has failed: ConnectionError")
    assert services.count("retried") == 0
    assert not valkey.command("KEYS", "*prices.dlq:*:log")


async def test_a_request_does_not_start_once_its_caller_has_given_up(services: Services, valkey: Server) -> None:
    await services.prices.request("apple")
    with pytest.raises(RequestTimeout, match=r"no reply after 0\.5 s\. A worker has begun it"):
        await services.prices.request("slow", timeout=0.5)
    with pytest.raises(RequestTimeout, match="No worker had begun it"):
        await services.prices.request("late", timeout=0.2)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(services.prices.request("cancelled"), 0.3)
    await asyncio.sleep(0.3)
    services.may_end.set()
    await services.prices.request("pear")
    assert services.asked == services.ended == ["apple", "slow", "pear"]
    assert services.count("expired") == 2
    assert services.count("handled") == 2


async def test_an_error_after_the_timeout_is_still_logged(services: Services, caplog: pytest.LogCaptureFixture) -> None:
    await services.prices.request("apple")
    with pytest.raises(RequestTimeout):
        await services.prices.request("slow bug", timeout=0.3)
    await asyncio.sleep(0.2)
    services.may_end.set()
    await until(lambda: "has failed: ConnectionError" in caplog.text)


@pytest.mark.parametrize("shift_ms", [-3_600_000, 3_600_000])
async def test_the_clocks_need_not_agree(url: str, valkey: Server, shift_ms: int) -> None:
    services = Services(url)
    services.shop._sender.clock = ShiftedClock(shift_ms)
    services.pricing._sender.clock = ShiftedClock(-shift_ms)
    async with services.shop:
        with pytest.raises(RequestTimeout):
            await services.prices.request("late", timeout=0.3)
        async with services.pricing:
            assert await services.prices.request("apple", reply=Price) == Price(50)
    assert services.asked == ["apple"]


async def test_an_interrupted_request_does_not_run_again(valkey: Server) -> None:
    first = Services(valkey.url, drain_s=0.1)
    second = Services(valkey.url)
    async with first.shop:
        async with first.pricing:
            asking = asyncio.create_task(first.prices.request("slow"))
            await until(lambda: first.asked)
        async with second.pricing:
            with pytest.raises(RequestFailed, match="Its process has stopped"):
                await asking
    assert second.asked == []


async def test_the_time_limit_holds_while_redis_is_away() -> None:
    with Server() as server:
        services = Services(server.url)
        async with services.shop, services.pricing:
            await services.prices.request("apple")
            server.stop()
            began_s = time.monotonic()
            try:
                with pytest.raises(RequestTimeout, match="Redis"):
                    await services.prices.request("late", timeout=0.3)
                assert time.monotonic() - began_s < 1.0
                await asyncio.sleep(0.2)
            finally:
                server.cont()
            await services.prices.request("pear")
        assert services.asked == ["apple", "pear"]


async def test_a_blocked_event_loop_does_not_blame_redis(services: Services) -> None:
    await services.prices.request("apple")
    loop = asyncio.get_running_loop()
    for delay_s in (0.05, 0.21, 0.32, 0.43):
        loop.call_later(delay_s, time.sleep, 0.15)
    with pytest.raises(RequestTimeout, match=r"A worker has begun it|This process is very busy"):
        await services.prices.request("slow", timeout=0.2)


async def test_a_request_that_is_too_large_is_rejected_alone(services: Services) -> None:
    requests = [services.prices.request(product, reply=Price) for product in ("x" * 2**21, "x" * 900_000)]
    error, reply = await asyncio.gather(*requests, return_exceptions=True)
    assert isinstance(error, DeliveryError) and "max.message.bytes" in str(error)
    assert reply == Price(50)


def test_the_time_limit_of_a_blocking_request_covers_the_start() -> None:
    with Server() as server:
        server.kill()
        prices = RedBroker(server.url).queue("prices", value=str)
        began_s = time.monotonic()
        with pytest.raises(RequestTimeout, match="It was not sent"):
            prices.blocking.request("apple", timeout=0.3)
        assert time.monotonic() - began_s < 1.5


async def test_a_job_can_ask_its_own_queue(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    work = app.queue("work", concurrency=2)

    @work.function
    def find_price(product: str) -> Price:
        return Price(len(product))

    @work.function
    async def add_up(products: list[str]) -> int:
        prices = [await find_price.request(product) for product in products]
        return sum(price.cents for price in prices)

    async with app:
        assert await asyncio.gather(add_up.request(["apple", "pear"]), add_up.request(["fig"])) == [9, 3]
        assert await asyncio.to_thread(find_price.options(timeout="5s").blocking.request, "fig") == Price(3)


async def test_an_unknown_function_fails_at_once(valkey: Server) -> None:
    caller = RedBroker(valkey.url)
    newer = caller.queue("work").function(name="newer")(lambda: 1)
    worker = RedBroker(valkey.url)
    worker.queue("work").function(name="older")(lambda: 1)
    async with caller.sending(), worker:
        with pytest.raises(RequestFailed, match="has no function 'newer'"):
            await newer.options(timeout="3s").request()


async def test_an_answer_comes_from_a_child_process(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("work").function(own_process=True, answers=(UnknownProduct,))
    def find_price(product: str) -> Price:
        if product == "stone":
            raise UnknownProduct(product)
        return Price(50)

    async with app:
        assert await find_price.request("apple") == Price(50)
        with pytest.raises(UnknownProduct, match="stone"):
            await find_price.request("stone")


@pytest.mark.long
async def test_requests_on_a_redis_cluster(cluster: Cluster) -> None:
    services = Services(cluster.url)
    async with services.shop, services.pricing:
        replies = await asyncio.gather(*(services.prices.request("apple", reply=Price, timeout=30) for _ in range(30)))
        assert replies == [Price(50)] * 30
        with pytest.raises(UnknownProduct):
            await services.prices.request("stone")
        with pytest.raises(RequestTimeout, match="has begun"):
            await services.prices.request("slow", timeout=1)
        services.may_end.set()
