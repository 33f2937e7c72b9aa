"""What a test with the marker `virtual_time` gets as `valkey`: a server in memory on the clock of `VirtualLoop`.

Such a test sleeps through sessions, locks and retries in no time, and a busy machine changes nothing in it. All engines
and apps that it opens share the server. It cannot use sockets, threads or processes.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.engine import Engine
from redbroker.engine.assembly import assemble
from redbroker.engine.extensions import Extensions
from redbroker.engine.lifetime import Lifetime
from redbroker.engine.memory.server import MemoryServer
from redbroker.engine.memory.storage import MemoryDurability, MemoryNotifications, MemoryStorage
from redbroker.settings.config import Settings
from tests.support.virtual_time import VirtualLoop


class VirtualRedis:
    """It has `url` and `command` of `Server`."""

    url = "redis://127.0.0.1:1"
    unix_url = "redis://127.0.0.1:1"

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self._server = MemoryServer(lambda: time.time_ns() // 1_000_000)
        self._server.publish = self._publish
        self.command = self._server.command
        self._subscribers: list[Any] = []
        patch.setattr(Engine, "open", self._open)

    @contextlib.asynccontextmanager
    async def _open(self, settings: Settings, extensions: Extensions, *, reads: bool = True) -> AsyncIterator[Engine]:
        assert settings.storage_url == self.url, "virtual time does not wait for a real server"
        storage = MemoryStorage(lambda: 0)
        notifications = MemoryNotifications(storage)
        subscriber = storage.server.publish
        storage.server = self._server
        self._subscribers.append(subscriber)
        try:
            async with Lifetime() as lifetime:
                lifetime.at_end(notifications.close)
                engine = await assemble(
                    settings, extensions, storage, notifications, MemoryDurability(settings, 0), lifetime
                )
                if reads:
                    engine.start_reading()
                yield engine
        finally:
            self._subscribers.remove(subscriber)

    def _publish(self, channel: bytes, text: bytes) -> None:
        for subscriber in self._subscribers:
            subscriber(channel, text)


def block_loop(seconds: float) -> None:
    """What `time.sleep` does to an event loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    loop.now_s += seconds
