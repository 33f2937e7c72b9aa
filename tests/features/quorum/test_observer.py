"""A voter does not count a server without a free connection as stopped."""

import asyncio
import socket

import pytest

from redbroker.base.background import cancel_and_wait
from redbroker.engine.redis.target import Access
from redbroker.features.quorum.observer import Observer
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_a_full_server_does_not_count_as_stopped(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server, socket.create_connection(("127.0.0.1", server.port)):
        server.command("CONFIG", "SET", "maxclients", 1)
        observer = Observer(
            server.address, Access(), b"key", copy_timeout_s=600, changed=asyncio.Event(), get_copies=None
        )
        task = asyncio.create_task(observer.run())
        try:
            await until(lambda: "raise maxclients" in caplog.text)
            assert not observer.is_ready
            server.kill()
            await until(lambda: observer.is_ready)
        finally:
            await cancel_and_wait(task)
