"""The line in the log that says how many old records a new group handles."""

import asyncio
import logging

import pytest

from redbroker import RedBroker
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("policy", "count"), [("earliest", "5 old records"), ("by_duration:1m", "2 old records"), ("latest", None)]
)
async def test_only_the_first_start_counts_old_records(
    valkey: Server, caplog: pytest.LogCaptureFixture, policy: str, count: str | None
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int, partitions=2)

    @orders.subscribe(group="mails", auto_offset_reset=policy)
    async def send_mail(order: int) -> None: ...

    async with app.sending():
        for number in range(5):
            await orders.send(number, key=b"%d" % number)
            if number == 2:
                await asyncio.sleep(120)
    caplog.set_level(logging.INFO)
    for _ in range(2):
        async with app:
            await asyncio.sleep(5)
    lines = [message.partition(":")[0] for message in caplog.messages if "is new in" in message]
    assert lines == ([f"Group 'mails' is new in orders, and handles up to {count}"] if count else [])
