"""What an app logs at its start."""

from __future__ import annotations

import logging

import pytest

from redbroker import RedBroker
from tests.support.servers import Server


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
