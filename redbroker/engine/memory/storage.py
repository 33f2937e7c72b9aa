"""A storage in memory, for tests without a server. `Engine.in_memory` uses it.

Everything above the storage is the same code as in production, and so are the scripts, which `server.py` runs. Replies
arrive in the next iteration of the event loop. The caller provides the clock; after moving it, it calls
`MemoryNotifications.wake_after_clock_change`.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.engine.idleness import Idleness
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
        self.idleness = Idleness()

    def call(self, key: bytes, *command: Argument, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Run one command."""
        return _run_and_reply_soon(lambda: self.server.command(*command))

    def run(
        self,
        script: Script,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        once: bool = False,
        fail_fast: bool = False,
        on_done: Callable[[PendingReply], object] | None = None,
        is_followed: bool = False,
    ) -> PendingReply:
        """Run a script."""
        reply = _run_and_reply_soon(lambda: self.server.run(script, keys, args))
        if on_done is not None:
            reply.add_done_callback(on_done)
        return reply

    def flush(self, slot: int) -> None:
        """Do nothing: calls run at once, so none waits to be sent."""

    def forget_unused_calls(self) -> None:
        """Do nothing: calls are not encoded."""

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
        acked_replicas = 0
        return _run_and_reply_soon(lambda: (self.server.run(script, keys, args), acked_replicas))

    cluster = False
    keeps_in_sync = False
    mixes_slots = False
    database = 0
    quorum = None
    service = None

    def each_master(self, *command: Argument, fail_fast: bool = False) -> dict[str, asyncio.Future[Any]]:
        """Return no calls: memory has no masters to send a command to."""
        return {}

    async def find_stalled_slots(self, wait_s: float) -> dict[int, str]:
        """Return no slots: memory has none."""
        return {}

    async def rejections(self, timeout_s: float | None = None) -> dict[str, str]:
        """Return no rejections: memory accepts all writes."""
        return {}

    def slots(self) -> dict[str, int]:
        """Return no slots: memory has no masters."""
        return {}

    def master_of(self, key: bytes) -> Address:
        """Return the placeholder address `MEMORY`, for every key."""
        return MEMORY

    def non_replicas(self, slot: int) -> bytes:
        """Return an empty list of clients: nothing replicates from memory."""
        return b""

    def replication_clients(self, server: str, info: bytes) -> tuple[list[Address], list[Address]]:
        """Return no replicas and no other clients: nothing replicates from memory."""
        return [], []

    @property
    def last_reply_s(self) -> float:
        """The present time of the event loop, because memory always responds."""
        return asyncio.get_running_loop().time()


def _run_and_reply_soon(work: Callable[[], Any]) -> PendingReply:
    """Run `work` at once, which keeps calls in order. Its result arrives in the next iteration of the event loop."""
    loop = asyncio.get_running_loop()
    future = PendingReply(loop=loop)
    try:
        result = work()
    except Exception as error:  # also a fault in a script: a real server replies with an error
        code, message = translate(str(error))
        loop.call_soon(_settle, future, None, KafkaError(code, message))
    else:
        loop.call_soon(_settle, future, result, None)
    return future


def _settle(future: asyncio.Future[Any], result: Any, error: KafkaError | None) -> None:
    """End a future with `error` if there is one, otherwise with `result`. Do nothing if its caller has cancelled it."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


class MemoryDurability(Durability):
    """The durability rules for tests in memory, where one copy satisfies every write.

    It accepts any `min.insync.replicas`, so that a test can use the same topic configs as production.
    """

    __slots__ = ()

    def required_copies(self, topic: Topic | None, slot: int) -> int:
        """Return 1: a write never needs more than the one copy in memory."""
        return 1

    def check(self, configs: Mapping[str, str], before: Mapping[str, str]) -> None:
        """Accept every configuration."""


class MemoryNotifications(Notifications):
    """Notifications without subscriptions: every channel is active from its beginning."""

    def __init__(self, storage: MemoryStorage) -> None:
        super().__init__()
        storage.server.publish = self._publish
        self._free_counter = 0

    def _publish(self, channel: bytes, message: bytes) -> None:
        """Deliver a message of a script in the next iteration of the event loop."""
        # A `:free` channel reports that a share group can acquire records again. Its counter is the server's time, and
        # waiters wake only if it grows. The clock of a test stands still, so a running number replaces it.
        if channel.endswith(b":free"):
            self._free_counter += 1
            message = b"0 0%d" % self._free_counter  # one zero means database 0
        self._loop.call_soon(self.received, channel, message)

    def wake_after_clock_change(self) -> None:
        """Wake every waiter, so that it reads again. Call it after moving the clock."""
        for channel in list(self._channels.values()):
            channel.wake_all()

    def _subscribe(self, channel: Channel) -> None:
        self._mark_subscribed(channel)
        self._loop.call_soon(self._wake_first_waiters, channel)

    def _wake_first_waiters(self, channel: Channel) -> None:
        """Let the waiters of a new channel read again, because it has dropped the notifications since their read."""
        for waiter in list(channel.waiters):
            waiter.wake(True)
