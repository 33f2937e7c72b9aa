"""A sender with `kafka://` waits for results."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import Brokers
from redbroker.client.remote.channel import ApiOrName
from redbroker.features.jobs.apis import WAIT_FOR_RESULT
from redbroker.features.jobs.remote.result_waits import CONNECTIONS_MAX
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class Shop:
    """Runs jobs that return their argument once `may_end` is set, and counts the requests for results."""

    def __init__(self, url: str) -> None:
        self.app = RedBroker(url)
        self.may_end = asyncio.Event()
        self.requests = Counter[ApiOrName]()
        self.wait_error: KafkaError | None = None

        @self.app.queue("jobs", concurrency=50).function(result=True)
        async def echo(number: int) -> int:
            if number:
                await self.may_end.wait()
            return number

        self.echo = echo

    async def begin_wait(self, number: int) -> asyncio.Task[int]:
        sent = await self.echo.send(number)
        return asyncio.create_task(sent.result())


@pytest.fixture
async def shop(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    redirect(monkeypatch, valkey, None)
    monkeypatch.setattr("redbroker.features.jobs.remote.store.CHECK_S", 20)
    monkeypatch.setattr(
        "redbroker.features.jobs.app.attempt.WATCH_AFTER_S", 60
    )  # a running job would read its state, too
    shop = Shop(valkey.url)
    ask = Brokers.ask

    async def count_and_ask(brokers: Brokers, api: ApiOrName, /, **fields: Any) -> Any:
        shop.requests[api] += 1
        shop.requests.update(call["call"] for call in fields.get("calls", ()))
        if api is WAIT_FOR_RESULT and shop.wait_error is not None:
            raise shop.wait_error
        return await ask(brokers, api, **fields)

    monkeypatch.setattr(Brokers, "ask", count_and_ask)
    async with shop.app:
        yield shop
        shop.may_end.set()


async def test_a_result_needs_one_request_which_holds_up_no_other(shop: Shop) -> None:
    waiting = await shop.begin_wait(1)
    await until(lambda: shop.requests[WAIT_FOR_RESULT] == 1)
    assert await (await shop.begin_wait(0)) == 0
    shop.may_end.set()
    assert await waiting == 1
    assert (shop.requests[WAIT_FOR_RESULT], shop.requests["read"]) == (2, 0)


async def test_callers_beyond_the_connections_poll(shop: Shop) -> None:
    waits = [await shop.begin_wait(number) for number in range(1, 21)]
    await until(lambda: shop.requests["read"] > 20)
    assert shop.requests[WAIT_FOR_RESULT] == CONNECTIONS_MAX
    shop.may_end.set()
    assert await asyncio.gather(*waits) == list(range(1, 21))


async def test_a_cancelled_wait_does_not_delay_the_next_one(shop: Shop) -> None:
    waiting = await shop.begin_wait(1)
    await until(lambda: shop.requests[WAIT_FOR_RESULT] == 1)
    waiting.cancel()
    await asyncio.wait([waiting])
    assert await asyncio.wait_for(await shop.begin_wait(0), 10) == 0


async def test_a_wait_ends_at_its_timeout(shop: Shop) -> None:
    sent = await shop.echo.send(1)
    with pytest.raises(TimeoutError):
        await sent.result(timeout_s=0.05)


async def test_if_a_worker_cannot_wait_the_caller_polls(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.features.jobs.remote.result_waits.PAUSE_S", 60)
    shop.wait_error = KafkaError(ErrorCode.NETWORK_EXCEPTION, "")
    waiting = await shop.begin_wait(1)
    await until(lambda: shop.requests["read"] > 3)
    shop.may_end.set()
    assert await waiting == 1
    assert shop.requests[WAIT_FOR_RESULT] == 1
