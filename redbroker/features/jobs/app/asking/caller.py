"""Sends the requests of one queue, and waits for their replies.

    append the job ─► wait for its result ─► reply, answer or RequestFailed
          └───────────────┴─ the time is over, or the caller is cancelled ─► withdraw it

Unlike `send`, it stores no first state: no other process knows the id, and the state would outlast the request.
"""

import asyncio
import contextlib
import contextvars
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Literal

from redbroker.app.sending.app_loop import NotStartedError
from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.client.serializers import describe_error
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.app.answers import ANSWER_PREFIX, decode_answer
from redbroker.features.jobs.app.asking.redis_clock import RedisClock
from redbroker.features.jobs.app.checked_options import CheckedOptions, join_headers
from redbroker.features.jobs.app.job_results import VALUE_PREFIX, JobError, decode_result
from redbroker.features.jobs.app.options import Answers
from redbroker.features.jobs.app.plain import build_unsupported_error
from redbroker.features.jobs.app.request_errors import RequestFailed, RequestTimeout
from redbroker.features.jobs.app.result_waits import report_result_wait
from redbroker.features.jobs.app.seen_errors import note_error_seen
from redbroker.features.jobs.app.stores import get_queue_store, has_only_kafka_apis
from redbroker.features.jobs.rules.expiry import EXPIRED_RESULT
from redbroker.features.jobs.rules.records import EXPIRES_HEADER, ID_HEADER, REQUEST_HEADER, RESULT_HEADER
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.features.jobs.storage.replies import WaitForReply

KEEP_MS = 10_000
"""Redis keeps a reply for the time limit of its request, and for so much longer."""
LAST_READ_S = 0.1
"""Time limit of the read that finds out what has become of a request without a reply."""
WITHDRAW_S = 5.0
IN_TRANSACTION = (
    "A handler or job with {option} cannot wait for a reply: what it sends is stored only after it has returned. Fix:"
    " send an event, and give the event that answers it a handler of its own. Or ask in a handler without {option}."
)
NOT_SENT = "It was not sent, because Redis does not respond."
UNCONFIRMED = "Redis has not confirmed that it is stored, so it may have run or not."
UNREACHABLE = "It was sent, but Redis does not respond now, so it may have run or not."
NOT_BEGUN = "No worker had begun it: none runs, or all are busy."
BEGUN = "A worker has begun it, so it may still succeed."


@dataclass(slots=True)
class Request:
    """One request. Its time begins when this object is created.

    `state` says how far it has come: it is "unconfirmed" from its append until Redis has confirmed that.
    """

    value: Any
    options: CheckedOptions
    reply_type: Any
    answers: Answers
    timeout_ms: int
    id: str = field(default_factory=new_id)
    began_s: float = field(default_factory=time.monotonic)
    state: Literal["not_sent", "unconfirmed", "stored"] = "not_sent"

    @property
    def left_s(self) -> float:
        """The time that is left. It is negative afterwards."""
        return self.began_s + self.timeout_ms / 1000 - time.monotonic()

    @property
    def keep_ms(self) -> int:
        """For how long Redis keeps the reply."""
        return self.timeout_ms + KEEP_MS


class Caller:
    """Makes the requests of one queue. `append` is called with the topic, the value, the key and the headers."""

    def __init__(self, sender: Sender, queue: str, append: Callable[[str, Any, Any, Any], Awaitable[object]]) -> None:
        self._sender = sender
        self._queue = queue
        self._append = append
        self._clock = RedisClock(sender, queue)
        self._withdrawals = TaskSet()

    async def ask(self, request: Request) -> Any:
        """Send a request, and return its reply. Any event loop can await this. `Queue.request` lists the errors."""
        stored = await self._sender.calls.run_async(partial(self._fetch_reply, request))
        return self._decode(request, stored)

    def ask_blocking(self, request: Request) -> Any:
        """Send a request, block until its reply has come, and return that. If the app does not run, start it."""
        try:
            stored = self._sender.calls.run(
                partial(self._fetch_reply, request), needs_jobs=True, start_limit_s=request.left_s
            )
        except NotStartedError as error:
            raise self._build_timeout(request, NOT_SENT) from error.__cause__
        return self._decode(request, stored)

    async def _fetch_reply(self, request: Request) -> bytes:
        """Send a request, and return its encoded reply. Raises RequestTimeout."""
        if self._sender.outbox_sends is not None:
            raise RuntimeError(IN_TRANSACTION.format(option="inbox="))
        if self._sender.results is not None:
            raise RuntimeError(IN_TRANSACTION.format(option="exactly_once=True"))
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(request.left_s):
                    await self._prepare()
                    store = get_queue_store(self._sender, self._queue)
                    address = await store.find_reply_address()
                    with store.expecting_result(request.id, address) as wait_for_reply:
                        await self._send(request, address)
                        if stored := await self._wait(request, wait_for_reply):
                            return stored
            return await self._read_late_reply(request)
        except RequestTimeout, asyncio.CancelledError:
            if request.state != "not_sent":
                # It must not belong to the caller's handler, whose calls have no time limit.
                contextvars.Context().run(self._withdrawals.start, self._withdraw(request))
            raise

    async def _prepare(self) -> None:
        """Wait until requests can be sent."""
        await self._sender.wait_for_start(inf)
        if has_only_kafka_apis(self._sender, self._queue):
            raise build_unsupported_error(self._queue, "requests")
        await self._clock.update()

    async def _send(self, request: Request, reply_address: str) -> None:
        """Append a request to its topic."""
        job_headers = [
            (ID_HEADER, request.id),
            (RESULT_HEADER, str(request.keep_ms)),
            (EXPIRES_HEADER, str(self._clock.now_ms() + round(request.left_s * 1000))),
            (REQUEST_HEADER, reply_address),
        ]
        options = request.options
        request.state = "unconfirmed"
        await self._append(options.topic, request.value, options.key, join_headers(options, job_headers))
        request.state = "stored"

    async def _wait(self, request: Request, wait_for_reply: WaitForReply) -> bytes | None:
        """Wait for the encoded reply. Return None if the request has expired. A calling job lends its slot."""
        longer_s = request.left_s + LAST_READ_S  # the caller's time limit ends the wait
        async with self._sender.calls.running_jobs_of([self._queue]):
            stored = await report_result_wait(self._queue, request.id, wait_for_reply(longer_s))
        return None if stored == EXPIRED_RESULT else stored

    async def _read_late_reply(self, request: Request) -> bytes:
        """Return a reply that has come at the last moment. Otherwise raise RequestTimeout with what is known."""
        if request.state == "not_sent":
            raise self._build_timeout(request, NOT_SENT)
        if request.state == "unconfirmed":
            raise self._build_timeout(request, UNCONFIRMED)
        try:
            async with asyncio.timeout(LAST_READ_S):
                state = await get_queue_store(self._sender, self._queue).read(request.id)
        except KafkaError, TimeoutError:
            raise self._build_timeout(request, UNREACHABLE) from None
        if state is None or state.value == EXPIRED_RESULT:
            raise self._build_timeout(request, NOT_BEGUN)
        if state.value is None:
            raise self._build_timeout(request, BEGUN)
        return state.value

    async def _withdraw(self, request: Request) -> None:
        """Store that a request is cancelled, so that it does not start. If that fails, it still expires."""
        with contextlib.suppress(KafkaError, RuntimeError):  # the app may have stopped
            store = get_queue_store(self._sender, self._queue)
            cancel = partial(store.end, request.id, request.options.topic, request.keep_ms, data=b"")
            await call_with_retries(cancel, WITHDRAW_S)

    def _build_timeout(self, request: Request, what_is_known: str) -> RequestTimeout:
        seconds = request.timeout_ms / 1000
        return RequestTimeout(f"A request to queue {self._queue} has no reply after {seconds:g} s. {what_is_known}")

    def _decode(self, request: Request, stored: bytes) -> Any:
        """Return the value of a reply. Raises its answer, or RequestFailed."""
        if stored.startswith(ANSWER_PREFIX):
            raise decode_answer(stored, request.answers)
        if stored == VALUE_PREFIX:
            stored += b"null"  # None, too, must fit the type
        reply_type = request.reply_type
        try:
            reply = decode_result(stored, reply_type)
        except JobError as error:
            note_error_seen(self._sender, request.id)
            raise RequestFailed(f"A request to queue {self._queue} has failed: {error}") from None
        except ValueError as error:
            problem = describe_error(error)
        else:
            if reply_type not in (str, bytes) or isinstance(reply, reply_type):  # results of these are not validated
                return reply
            problem = f"expected {reply_type.__name__}, got {type(reply).__name__}"
        raise RequestFailed(
            f"A request to queue {self._queue} has succeeded, but its reply has another type: {problem}"
        )
