"""A stop that waits for the storage says so. One that waits for a handler does not."""

from __future__ import annotations

import asyncio

import pytest

from redbroker import RedBroker
from tests.support.closing_proxy import ClosingProxy
from tests.support.servers import Server
from tests.support.waiting import until

WARNING = "its storage does not respond"


async def test_a_stop_without_redis_says_why_it_waits(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    async def bring_redis_back() -> None:
        await until(lambda: WARNING in caplog.text)
        proxy.start()

    with ClosingProxy(valkey.port) as proxy:
        app = RedBroker(f"redis://127.0.0.1:{proxy.port}")
        fees = app.topic("fees", value=int, partitions=1)
        async with app:
            await fees.send(1)
            proxy.stop()
            sending = asyncio.create_task(fees.send(2))
            await asyncio.sleep(0.1)
            returning = asyncio.create_task(bring_redis_back())
        await returning
    assert (await sending).offset == 1
    assert caplog.text.count(WARNING) == 1


@pytest.mark.virtual_time
async def test_a_stop_that_waits_for_a_handler_is_quiet(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(valkey.url)
    has_begun = asyncio.Event()

    @app.topic("fees", value=int).subscribe(group="books")
    async def book(fee: int) -> None:
        has_begun.set()
        await asyncio.sleep(5)

    async with app:
        await app.send("fees", 1)
        await has_begun.wait()
    assert WARNING not in caplog.text
