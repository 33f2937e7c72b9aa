"""Passes the replies to requests on one channel for each calling process, which saves a subscription for each request.

    caller: find_address ─► the request names it ─► worker: send ─► caller: expecting

This is only a shortcut: each reply is also stored as a result. A worker that uses `kafka://` sends nothing here.
The caller then finds the result a little later, and names no address for a while.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING

from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.rules.records import GENERATED_ID
from redbroker.features.jobs.storage.keys import build_replies_channel

if TYPE_CHECKING:
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Storage

FIRST_READ_S = 0.05
"""For how long a caller relies on a message, before it reads the result."""
REPLY_BYTES_MAX = 4096
"""For a larger reply, the message has no result. The caller then reads the stored one."""
PAUSE_S = 60.0
"""For so long after a reply has not come on the channel, the requests to its queue name no address."""
WaitForReply = Callable[[float], Awaitable[bytes | None]]
"""A function that waits for the result of a job for so many seconds, and returns it or None."""


class Replies:
    """Sends replies, and receives those for this process. A message is `<queue> <id> <encoded result>`."""

    def __init__(self, storage: Storage, notifications: Notifications, prefix: str) -> None:
        self._storage = storage
        self._notifications = notifications
        self._prefix = prefix
        self._address = new_id()
        self._channel = build_replies_channel(prefix, self._address)
        self._is_listening = False
        self._expected: dict[tuple[bytes, bytes], asyncio.Future[bytes | None]] = {}  # by queue and id
        self._paused_until_s: dict[str, float] = {}  # by queue

    async def find_address(self, queue: str) -> str:
        """Return the address for the reply to a request, or an empty string if the channel would not help now."""
        if not self._is_listening:
            self._is_listening = True
            await self._notifications.listen(self._channel, self._receive)
        is_paused = asyncio.get_running_loop().time() < self._paused_until_s.get(queue, -math.inf)
        if is_paused or not self._notifications.get_subscription(self._channel):
            return ""
        return self._address

    @contextlib.contextmanager
    def expecting(self, queue: str, job_id: str, wait_for_result: WaitForReply) -> Iterator[WaitForReply]:
        """Yield a function that waits for the reply to a request, which is sent within the block with the address."""
        loop = asyncio.get_running_loop()
        name = queue.encode(), job_id.encode()
        self._expected[name] = loop.create_future()

        async def wait_for_reply(timeout_s: float) -> bytes | None:
            end_s = loop.time() + timeout_s
            reply = self._expected[name]
            timer = loop.call_later(min(FIRST_READ_S, timeout_s), _resolve, reply, None)
            try:
                sent_result = await reply
            finally:
                timer.cancel()
            if sent_result:
                return sent_result
            if sent_result is None:  # the function may only be slow, so note whether its message still comes
                reply = loop.create_future()
                self._expected[name] = reply
            result = await wait_for_result(end_s - loop.time())
            if result is not None and not reply.done():
                self._paused_until_s[queue] = loop.time() + PAUSE_S
            return result

        try:
            yield wait_for_reply
        finally:
            del self._expected[name]

    def send(self, address: str, queue: str, job_id: str, result: bytes) -> None:
        """Publish a reply, and do not wait for Redis. Any producer can write `address`, so it is checked."""
        if not GENERATED_ID.fullmatch(address):
            return
        if len(result) > REPLY_BYTES_MAX:
            result = b""
        channel = build_replies_channel(self._prefix, address)
        message = b" ".join((queue.encode(), job_id.encode(), result))
        published = self._storage.call(channel, "SPUBLISH", channel, message)
        published.add_done_callback(_ignore_error)

    def _receive(self, message: bytes) -> None:
        queue, _, rest = message.partition(b" ")
        job_id, _, result = rest.partition(b" ")
        if reply := self._expected.get((queue, job_id)):
            _resolve(reply, result)


def _resolve(reply: asyncio.Future[bytes | None], result: bytes | None) -> None:
    if not reply.done():
        reply.set_result(result)


def _ignore_error(published: asyncio.Future[object]) -> None:
    """Mark an error as retrieved. The caller of the request reads the stored result instead."""
    if not published.cancelled():
        published.exception()
