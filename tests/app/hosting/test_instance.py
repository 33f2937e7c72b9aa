"""What an app logs at its start."""

import asyncio
import logging

import pytest

from redbroker import RedBroker
from tests.support.closing_proxy import ClosingProxy
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_an_app_that_only_sends_logs_its_storage_and_the_topics_that_it_creates(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "redbroker")
    app = RedBroker(valkey.url)
    app.topic("orders", partitions=2).subscribe(group="billing")(print)

    async def send_and_list_lines() -> list[str]:
        caplog.clear()
        async with app.sending():
            for topic in ("orders", "undeclared", "undeclared"):
                await app.send(topic, b"tea")
        return [line.partition(" with")[0] for line in caplog.messages if line.startswith(("Storage", "Created"))]

    storage_line = f"Storage: {valkey.url}"
    assert await send_and_list_lines() == ["Created topic orders", storage_line, "Created topic undeclared"]
    assert await send_and_list_lines() == [storage_line]


SLOW_STOP = "its storage does not respond"


async def test_a_stop_without_redis_says_why_it_waits(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    async def bring_redis_back() -> None:
        await until(lambda: SLOW_STOP in caplog.text)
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
    assert caplog.text.count(SLOW_STOP) == 1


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
    assert SLOW_STOP not in caplog.text
