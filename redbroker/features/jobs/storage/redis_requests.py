"""The requests of one queue in Redis. They wait in a line of their own, and not in the log of the queue.

    caller ─ send_requests ─► line ─ take_requests ─► replier ─ send_replies ─► the caller's replies, and its channel

Each call can be repeated after a lost connection. None waits for a replica: a request is of no use without its caller.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import parse_hash
from redbroker.features.jobs import LUA
from redbroker.features.jobs.storage.keys import RequestKeys
from redbroker.features.jobs.storage.store import REQUESTS_PER_CALL_MAX, TakenRequests

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.storage import Argument, PendingReply
    from redbroker.features.jobs.storage.store import Stage


class RedisRequests:
    """The part of `RedisStore` for requests."""

    _engine: Engine
    _queue: str

    @cached_property
    def _request_keys(self) -> RequestKeys:
        return RequestKeys(self._engine.settings.key_prefix, self._queue)

    @cached_property
    def _request_slot(self) -> int:
        return key_slot(self._request_keys.line)

    async def send_requests(
        self, address: str, number: int, new: Mapping[str, bytes], ended: Sequence[str], late: Sequence[str]
    ) -> tuple[int, list[Stage]]:
        keys = self._request_keys
        last_call = keys.last_call(address)
        held = 0
        if new:
            await self._engine.pressure.require_memory(keys.line)
            held = self._track_expiry(last_call)
        used_keys = *keys.shared, keys.replies(address), last_call
        arguments: list[Argument] = [number, "".join(new), "".join(ended), "".join(late), held, *new.values()]
        now_ms, *stages = await self._run_at_once("send_requests", used_keys, arguments)
        return now_ms, [stage.decode() for stage in stages]

    async def take_requests(
        self,
        address: str,
        number: int,
        count: int,
        hurry_ms: int,
        awaited: Sequence[str],
        full: Sequence[str],
        returned: Mapping[str, str],
    ) -> TakenRequests:
        keys = self._request_keys
        is_paused = self._engine.shares.is_paused(self._queue)
        if is_paused:
            count = 0
            awaited = ()
        last_call = keys.last_call(address)
        held = self._track_expiry(last_call)
        arguments: list[Argument] = [number, count, hurry_ms, "".join(awaited), f" {' '.join(full)} ", held]
        for ticket_and_name in returned.items():
            arguments += ticket_and_name
        reply = await self._run_at_once("take_requests", (*keys.shared, last_call), arguments)
        now_ms, waiting_count, dropped_count, hurry_ms, bodies = reply
        return TakenRequests(now_ms, waiting_count, dropped_count, hurry_ms, bodies=parse_hash(count_reply(bodies)))

    async def send_replies(self, address: str, replies: Mapping[str, bytes], keep_ms: int) -> None:
        key = self._request_keys.replies(address)
        arguments: list[Argument] = [keep_ms, self._engine.expiry.track_busy_expiry(key)]
        for ticket_and_reply in replies.items():
            arguments += ticket_and_reply
        await self._run_at_once("send_replies", (key,), arguments)

    async def read_replies(self, address: str, received: Sequence[str]) -> dict[str, bytes]:
        arguments = "".join(received), REQUESTS_PER_CALL_MAX
        reply = await self._run_at_once("read_replies", (self._request_keys.replies(address),), arguments)
        return parse_hash(count_reply(reply))

    async def watch_requests(self, address: str, on_message: Callable[[bytes], None], is_due: asyncio.Event) -> None:
        """Pass on the messages of a channel, until cancelled. A subscription costs nothing, so it ignores `is_due`."""
        channel = self._request_keys.find_watched(address)
        with self._engine.notifications.listening(channel, on_message):
            await asyncio.Future()

    def _track_expiry(self, last_call: bytes) -> int:
        """Return the argument `held` of a script that writes the keys of the queue, and the last call of a process."""
        expiry = self._engine.expiry
        return expiry.track_busy_expiry(self._request_keys.bodies) and expiry.track_busy_expiry(last_call)

    def _run_at_once(self, name: str, keys: tuple[bytes, ...], arguments: Sequence[Argument]) -> PendingReply:
        """Run a script without waiting for other commands of this iteration of the event loop."""
        storage = self._engine.storage
        reply = storage.run(script(name, LUA), keys, arguments)
        storage.flush(self._request_slot)
        return reply
