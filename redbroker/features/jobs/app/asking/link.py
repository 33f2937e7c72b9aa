"""Sends the requests of this process to one queue, and receives their replies, for as long as the app runs.

One call of `send_requests` is in flight at a time, and has all that has come up since the last one. Replies arrive as
messages. Redis also keeps them, and they are read whenever a message may be missing.
"""

import asyncio
import contextvars
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.sending.app_loop import StoppedError
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import keep_running
from redbroker.features.jobs.app.asking.redis_clock import RedisClock
from redbroker.features.jobs.app.stores import create_queue_store
from redbroker.features.jobs.rules.tickets import TICKET_LENGTH, build_ticket, create_address
from redbroker.features.jobs.storage.store import REQUESTS_PER_CALL_MAX, Stage, pop_batch

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

BACKOFF_S = 0.02
BACKOFF_S_MAX = 0.25
READ_INTERVAL_S = 1.0
"""While requests wait, their replies are also read at this interval: a cut connection may be unnoticed."""
ENDED_BATCH = 50
ENDED_MAX = 10_000
"""Further requests are not removed by this process, but after their time."""

Outcome = bytes | Stage | Exception | None
"""A reply; or how far the request is; or why it was not sent; or None if the time for a wait is over."""


class Link:
    """The requests to one queue, on the engine that the app has now. Create it in the event loop of the app."""

    def __init__(self, sender: Sender, queue: str) -> None:
        self.engine = sender.engine
        self.store = create_queue_store(self.engine, queue, timeout_s=0)
        self.clock = RedisClock(sender.clock)
        self.error: KafkaError | None = None
        """That of the last call, if it has failed."""
        self.outcomes: dict[str, asyncio.Future[Outcome]] = {}
        """By ticket, for each request whose caller waits."""
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._address = create_address()
        self._request_count = 0
        self._call_count = 0
        self._unsent: dict[str, bytes] = {}  # the bodies by ticket
        self._ended: list[str] = []
        self._must_remove = False
        self._late: list[str] = []
        self._clock_waits: list[asyncio.Future[Exception | None]] = []
        self._has_work = asyncio.Event()
        self._may_have_missed = asyncio.Event()
        self._needs_messages = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        # It must not belong to the handler that has made the first request.
        self._context = contextvars.Context()
        self._task = self._context.run(sender.calls.start_call, self._run())

    async def wait_for_clock(self) -> None:
        """Wait until `clock` is set. Raises KafkaError if Redis or a worker rejects the call for good."""
        if self._task.done():
            raise StoppedError
        outcome: asyncio.Future[Exception | None] = self._loop.create_future()
        self._clock_waits = [*(wait for wait in self._clock_waits if not wait.done()), outcome]
        self._has_work.set()
        if error := await outcome:
            raise error

    def send(self, priority: str, left_s: float, body: bytes) -> str:
        """Send a request soon, and return its ticket. Its caller awaits `outcomes[ticket]`, and must call `end`."""
        if self._task.done():
            raise StoppedError
        self._request_count += 1
        now_ms = self.clock.now_ms()
        ticket = build_ticket(priority, now_ms, now_ms + int(left_s * 1000), self._address, self._request_count)
        self.outcomes[ticket] = self._loop.create_future()
        self._unsent[ticket] = body
        self._has_work.set()
        if self._timer is None:
            self._set_timer()
        return ticket

    def is_unsent(self, ticket: str) -> bool:
        """Return whether Redis has surely not got a request."""
        return ticket in self._unsent

    def time_out(self, ticket: str) -> None:
        """Keep a request from starting. Its new outcome is how far it has come, unless its reply arrives before."""
        self.outcomes[ticket] = self._loop.create_future()
        self._late.append(ticket)
        self._has_work.set()

    def resolve(self, ticket: str, outcome: Outcome) -> None:
        """Give a request its outcome, unless it has one."""
        future = self.outcomes.get(ticket)
        if future is not None and not future.done():
            future.set_result(outcome)

    def end(self, ticket: str, *, withdraws: bool) -> None:
        """Forget a request. If its caller `withdraws` it, Redis learns that at once, so that it does not start."""
        del self.outcomes[ticket]
        if self._unsent.pop(ticket, None) is None and withdraws:
            self._remove_later(ticket)
            self._remove_now()

    # --- in the background ---------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Send and receive until the app stops. Then end the waits of all callers."""
        try:
            async with asyncio.TaskGroup() as tasks:
                watch = partial(self.store.watch_requests, self._address, self._receive, self._needs_messages)
                for step in (self._send_when_needed, self._read_missed_replies, watch):
                    tasks.create_task(keep_running(f"The requests to queue {self._queue}", step))
        finally:
            if self._timer is not None:
                self._timer.cancel()
            for ticket in self.outcomes:
                self.resolve(ticket, StoppedError())
            self._end_clock_waits(StoppedError())

    async def _send_when_needed(self) -> None:
        await self._has_work.wait()
        self._has_work.clear()
        await self._send_batch()
        if self._unsent or self._late or self._must_remove or len(self._ended) >= REQUESTS_PER_CALL_MAX:
            self._has_work.set()

    async def _send_batch(self) -> None:
        """Make the next call, and repeat it with the same number while callers wait for it."""
        self._call_count += 1
        new = pop_batch(self._unsent)
        backoff = None
        while True:
            ended = self._pop_ended()
            late = self._late[:REQUESTS_PER_CALL_MAX]
            del self._late[:REQUESTS_PER_CALL_MAX]
            sent_s = self.clock.now_s()
            try:
                redis_ms, stages = await self.store.send_requests(self._address, self._call_count, new, ended, late)
                break
            except KafkaError as error:
                self.error = error
                if not error.retriable:
                    for ticket in new:
                        self.resolve(ticket, error)
                    self._end_clock_waits(error)
                    return
            self._ended += ended
            self._must_remove = bool(self._ended)
            backoff = backoff or Backoff(BACKOFF_S, BACKOFF_S_MAX)
            await backoff.sleep()
            new = {ticket: body for ticket, body in new.items() if ticket in self.outcomes}
            if not self.outcomes and all(wait.done() for wait in self._clock_waits):
                self._must_remove = False
                return
        self.error = None
        self.clock.set(redis_ms, sent_s)
        if self._clock_waits:
            self._end_clock_waits(None)
        for ticket, stage in zip(late, stages, strict=True):
            self.resolve(ticket, stage)

    def _pop_ended(self) -> list[str]:
        """Return the requests that the next call removes. They are collected, so that most calls have less to do."""
        if not self._must_remove and len(self._ended) < ENDED_BATCH:
            return []
        ended = self._ended[-REQUESTS_PER_CALL_MAX:]  # the last ones may be withdrawals
        del self._ended[-REQUESTS_PER_CALL_MAX:]
        self._must_remove &= bool(self._ended)
        return ended

    def _end_clock_waits(self, error: Exception | None) -> None:
        for wait in self._clock_waits:
            if not wait.done():
                wait.set_result(error)
        self._clock_waits.clear()

    def _remove_later(self, ticket: str) -> None:
        """Let a later call remove a request and its reply from Redis."""
        if len(self._ended) < ENDED_MAX:
            self._ended.append(ticket)

    def _remove_now(self) -> None:
        if self._ended:
            self._must_remove = True
            self._has_work.set()

    def _receive(self, message: bytes) -> None:
        """Pass on the replies in a message of `send_replies.lua`. An empty one says that there may be some to read."""
        if not message:
            self._may_have_missed.set()
        start = 0
        while start < len(message):
            size_start = start + TICKET_LENGTH
            reply_start = message.index(b" ", size_start) + 1
            end = reply_start + int(message[size_start:reply_start])
            self._accept(message[start:size_start].decode(), message[reply_start:end])
            start = end

    def _accept(self, ticket: str, reply: bytes) -> None:
        self.resolve(ticket, reply)
        self._remove_later(ticket)

    async def _read_missed_replies(self) -> None:
        """Wait until a message may be missing, and read all replies."""
        self._needs_messages.set()
        await self._may_have_missed.wait()
        self._may_have_missed.clear()
        try:
            replies = await self.store.read_replies(self._address, [])
            while replies:
                for ticket, reply in replies.items():
                    self._accept(ticket, reply)
                replies = await self.store.read_replies(self._address, list(replies))
        except KafkaError:
            await asyncio.sleep(BACKOFF_S_MAX)
            if self.outcomes:
                self._may_have_missed.set()

    def _set_timer(self) -> None:
        self._timer = self._loop.call_later(READ_INTERVAL_S, self._on_timer, context=self._context)

    def _on_timer(self) -> None:
        """Remove the ended requests. If others wait, read their replies, and set the timer again."""
        self._timer = None
        self._remove_now()
        if self.outcomes:
            self._may_have_missed.set()
            self._set_timer()
