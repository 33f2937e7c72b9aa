"""A storage in memory, for tests without a server. `Engine.in_memory` uses it.

Everything above the storage is the same code as in production, and so are the scripts, which `server.py` runs. Replies
arrive in the next iteration of the event loop. The caller provides the clock; after moving it, it calls
`MemoryNotifications.moved_clock`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.engine.memory.server import MemoryServer
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.notifications import Channel, Notifications
from redbroker.engine.redis.reply_errors import translate
from redbroker.engine.scripts import Script
from redbroker.engine.storage import Address, Argument, PendingReply
from redbroker.metrics import RedisStats

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic

MEMORY = Address("memory", 0)


class MemoryStorage:
    """The storage's interface over a server inside the process."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.server = MemoryServer(now_ms)
        self.stats = RedisStats()

    def call(self, key: bytes, *command: Argument, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Run one command."""
        return _answer(lambda: self.server.command(*command))

    def run(
        self,
        script: Script,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        once: bool = False,
        fail_fast: bool = False,
    ) -> PendingReply:
        """Run a script."""
        return _answer(lambda: self.server.run(script, keys, args))

    def flush(self, slot: int) -> None:
        """Nothing waits."""

    def run_acked(
        self,
        script: Script,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        replicas: int,
        timeout_ms: int,
        once: bool = False,
    ) -> PendingReply:
        """Run a script; there are no replicas to wait for."""
        return _answer(lambda: (self.server.run(script, keys, args), 0))

    cluster = False
    keeps_in_sync = False
    mixes_slots = False
    database = 0
    quorum = None
    service = None

    def each_master(self, *command: Argument, fail_fast: bool = False) -> dict[str, asyncio.Future[Any]]:
        """There is no master."""
        return {}

    async def rejections(self, timeout_s: float | None = None) -> dict[str, str]:
        """There is no master."""
        return {}

    async def ask_voters(self, timeout_s: float) -> None:
        """There are no voters."""

    def slots(self) -> dict[str, int]:
        """There is no master."""
        return {}

    def master_of(self, key: bytes) -> Address:
        """The same for every key."""
        return MEMORY

    def non_replicas(self, slot: int) -> bytes:
        """There are no replication clients."""
        return b""

    def replication_clients(self, server: str, info: bytes) -> tuple[list[Address], list[Address]]:
        """There are no replication clients."""
        return [], []

    @property
    def last_reply_s(self) -> float:
        """Memory always answers."""
        return asyncio.get_running_loop().time()


def _answer(work: Callable[[], Any]) -> PendingReply:
    """Run `work` at once, which keeps calls in order. Its result arrives in the next iteration of the event loop."""
    loop = asyncio.get_running_loop()
    future = PendingReply(loop=loop)
    try:
        result = work()
    except Exception as error:  # also a fault in a script: a real server replies with an error
        loop.call_soon(_settle, future, None, KafkaError(*translate(str(error))))
    else:
        loop.call_soon(_settle, future, result, None)
    return future


def _settle(future: asyncio.Future[Any], result: Any, error: KafkaError | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


class MemoryDurability(Durability):
    """Accepts any `min.insync.replicas`, as production may; one copy always satisfies it."""

    __slots__ = ()

    def copies(self, topic: Topic | None, slot: int) -> int:
        """One."""
        return 1

    def check(self, configs: Mapping[str, str], before: Mapping[str, str]) -> None:
        """Accept every configuration."""


class MemoryNotifications(Notifications):
    """Notifications without subscriptions: every channel is active from its beginning."""

    def __init__(self, storage: MemoryStorage) -> None:
        super().__init__()
        storage.server.publish = self._publish
        self._freed = 0

    def _publish(self, channel: bytes, text: bytes) -> None:
        if channel.endswith(b":free"):  # its counter is the time, which does not move by itself here
            self._freed += 1
            text = b"0 %d" % self._freed
        self._loop.call_soon(self.received, channel, text)

    def moved_clock(self) -> None:
        """The clock was moved: every waiter reads again."""
        for channel in list(self._channels.values()):
            channel.wake_all()

    def _subscribe(self, channel: Channel) -> None:
        self._begin(channel)
