"""Sends the replies of one queue. Those that arise during a call go with the next one."""

import asyncio
import logging
from typing import TYPE_CHECKING

from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import RateLimitedLog
from redbroker.features.jobs.app.asking.link import BACKOFF_S, BACKOFF_S_MAX
from redbroker.features.jobs.rules.tickets import ADDRESS, DEADLINE_MS
from redbroker.features.jobs.storage.store import pop_batch

if TYPE_CHECKING:
    from redbroker.features.jobs.app.asking.redis_clock import RedisClock
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)


class ReplySender:
    """Sends replies to their callers, and repeats that for as long as these wait."""

    def __init__(self, queue: str, store: QueueStore, clock: RedisClock) -> None:
        self._queue = queue
        self._store = store
        self._clock = clock
        self._unsent: dict[str, dict[str, bytes]] = {}  # by the address of the caller, and the ticket
        self._has_work = asyncio.Event()
        self._rejections_log = RateLimitedLog(log)
        self.is_idle = asyncio.Event()
        self.is_idle.set()

    def add(self, ticket: str, reply: bytes) -> None:
        """Send the reply to a request soon."""
        self._unsent.setdefault(ticket[ADDRESS], {})[ticket] = reply
        self._has_work.set()
        self.is_idle.clear()

    async def run(self) -> None:
        """Send replies until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            unsent = self._unsent
            self._unsent = {}
            if len(unsent) == 1:  # this saves a task
                await self._send(*unsent.popitem())
            else:
                await asyncio.gather(*(self._send(address, replies) for address, replies in unsent.items()))
            if not self._unsent:
                self.is_idle.set()

    async def _send(self, address: str, replies: dict[str, bytes]) -> None:
        """Send the replies for one caller."""
        while replies:
            batch = pop_batch(replies)
            deadline_ms = int(max(ticket[DEADLINE_MS] for ticket in batch))
            backoff = None
            while True:
                left_ms = max(0, deadline_ms - self._clock.now_ms())
                try:
                    await self._store.send_replies(address, batch, left_ms)
                    break
                except KafkaError as error:
                    if not error.retriable:
                        message = "Queue %s: replies are rejected, so their requests time out: %s"
                        self._rejections_log.add("rejected", logging.ERROR, message, self._queue, error)
                    if not error.retriable or not left_ms:
                        break
                backoff = backoff or Backoff(BACKOFF_S, BACKOFF_S_MAX)
                await backoff.sleep()
