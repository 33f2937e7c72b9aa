"""The channel for the replies to one process, on a real server."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import pytest
from redbroker.features.jobs.storage.replies import FIRST_READ_S, REPLY_BYTES_MAX

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.features.jobs.storage.keys import build_replies_channel
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.settings.config import Settings
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.fixture
async def caller(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        async with asyncio.timeout(5):
            while not await engine.part(JobParts).results.replies.find_address("prices"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        yield engine


async def test_a_reply_reaches_only_its_own_request(caller: Engine) -> None:
    replies = caller.part(JobParts).results.replies
    address = await replies.find_address("prices")
    with replies.expecting("prices", "j1", partial(caller.part(JobParts).results.wait, "j1")) as wait_for_reply:
        replies.send(address, "stock", "j1", b"=of another queue")
        replies.send(address, "prices", "j2", b"=of another request")
        replies.send(address, "prices", "j1", b"=a b")
        assert await wait_for_reply(1) == b"=a b"


@pytest.mark.parametrize(
    ("result", "delay_s", "is_sent"),
    [(b"=1", 0, False), (b"=1", 2 * FIRST_READ_S, True), (b"=" + b"1" * REPLY_BYTES_MAX, 0, True)],
    ids=["no message", "slow", "large"],
)
async def test_only_a_missing_message_pauses_the_channel(
    caller: Engine, result: bytes, delay_s: float, is_sent: bool
) -> None:
    replies = caller.part(JobParts).results.replies
    address = await replies.find_address("prices")
    with replies.expecting("prices", "j1", partial(caller.part(JobParts).results.wait, "j1")) as wait_for_reply:
        waiting = asyncio.ensure_future(wait_for_reply(5))
        await asyncio.sleep(delay_s)
        if is_sent:
            replies.send(address, "prices", "j1", result)
        await caller.part(JobParts).results.store("j1", result)
        assert await waiting == result
    assert await replies.find_address("prices") == (address if is_sent else "")
    assert await replies.find_address("stock") == address


async def test_an_invalid_address_gets_no_message(caller: Engine) -> None:
    messages = list[bytes]()
    addresses = "another channel", "0123456789abcdef"
    channels = [build_replies_channel("rb", address) for address in addresses]
    for channel in channels:
        await caller.notifications.listen(channel, messages.append)
    await until(lambda: all(map(caller.notifications.get_subscription, channels)))
    messages.clear()
    for address in addresses:
        caller.part(JobParts).results.replies.send(address, "prices", "j1", b"=" + address.encode())
    await until(lambda: messages)
    assert messages == [b"prices j1 =0123456789abcdef"]
