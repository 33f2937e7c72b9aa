"""Takes the requests of one queue from Redis whenever this process has a free slot, and runs each in a task.

It takes no more than it can start at once. So a request that waits is always in Redis, where any process can get it,
and where its caller can withdraw it. One that a limit refuses goes back there.

Requests start in their order. Under overload, that would be always the one whose time is nearly over, so that no reply
arrives. Therefore the newest come first once waiting has made a request too late, until none waits any more. This
passes over only requests that have less time left than that one had in all: `hurry_ms`.

Requests and jobs share the slots of their queue. If both wait, a slot that the one has used goes to the other.
A job needs more round trips to get a permit. So at a limit, requests step aside for a moment in each `TURN_S`.
"""

import asyncio
import contextvars
import logging
import math
import zlib
from types import MethodType
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import START_PERMIT
from redbroker.app.calls.threads import HELD_BY_THREADS
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.troubles import Line
from redbroker.client.types import ConsumerRecord
from redbroker.features.jobs.app.asking.link import BACKOFF_S, BACKOFF_S_MAX
from redbroker.features.jobs.app.failed_calls import note_failed_call
from redbroker.features.jobs.app.job_results import encode_error
from redbroker.features.jobs.app.membership import PERMISSION_DENIED_CODES
from redbroker.features.jobs.app.replying.reply_sender import ReplySender
from redbroker.features.jobs.app.result_waits import IN_LENT_SLOT, ON_RESULT_WAIT
from redbroker.features.jobs.app.work import Work
from redbroker.features.jobs.rules.records import ID_HEADER, NO_OFFSET, RESULT_HEADER
from redbroker.features.jobs.rules.tickets import DEADLINE_MS, ID, PRIORITY, SENT_MS, TICKET_LENGTH, create_address
from redbroker.features.jobs.storage.store import FULL_LIMITS_MAX, REQUESTS_PER_CALL_MAX, TakenRequests
from redbroker.wire.record_set import decode_records
from redbroker.wire.records import Record

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Chain
    from redbroker.app.calls.supervisor import Supervisor
    from redbroker.base.troubles import Troubles
    from redbroker.features.jobs.app.dispatcher import Dispatcher
    from redbroker.features.jobs.app.limits.limiter import Limiter
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.permit import Permit
    from redbroker.features.jobs.app.replying.request_calls import RequestCalls
    from redbroker.features.jobs.app.reporter import Reporter
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)

RETRY_S = 0.05
"""After this time, it asks again for requests that wait because of a limit, or because their queue is paused."""
SMALL_BATCH = 16
TURN_S = 1.0
POLL_S = 30.0
"""How often it looks without a message, which may be lost."""
INTERRUPTED = "Its process has stopped while it ran, so it may have succeeded. It does not run again."
PUT_BACK = b"back"
"""The message of `take_requests.lua`."""
NO_PARTITION = -1
RECORD_SHAPE = (Record, (), ())


class TakenRequest(Work):
    """A request that has a slot in this process."""

    __slots__ = ("deadline_ms", "ticket")

    def __init__(self, ticket: str, record: ConsumerRecord, since_s: float) -> None:
        self.ticket = ticket
        self.deadline_ms = int(ticket[DEADLINE_MS])
        self.record = record
        self.since_s = since_s
        self.task = None


def choose_count(slot_count: int) -> int:
    """Return how many requests to take for these slots. Many need two calls, so that callers get replies meanwhile."""
    return min(slot_count, max(SMALL_BATCH, slot_count // 2), REQUESTS_PER_CALL_MAX)


class Replier:
    """Replies to the requests of one queue, in the slots of its `dispatcher`."""

    def __init__(
        self,
        queue: QueueOptions,
        store: QueueStore,
        dispatcher: Dispatcher,
        calls: RequestCalls,
        *,
        chain: Chain,
        limiter: Limiter | None,
        reporter: Reporter,
        supervisor: Supervisor,
        troubles: Troubles,
    ) -> None:
        self._queue = queue
        self._store = store
        self._dispatcher = dispatcher
        self._jobs = dispatcher.jobs
        self._lent_slots = dispatcher.lent_slots
        self._calls = calls
        self._clock = calls.clock
        self._chain = chain
        self._limiter = limiter
        self._reporter = reporter
        self._supervisor = supervisor
        self._troubles = troubles
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._address = create_address()
        self._call_count = 0
        self._hurry_ms = 0
        self._returned: dict[str, str] = {}  # by ticket, the name of the limit that has refused it
        self._full_limits: dict[str, None] = {}  # their names, since the last retry
        self._without_permit_count = 0  # the requests that wait for the limiter's answer
        self._stepped_aside_s = -math.inf
        self._is_stepping_aside = False
        self._may_find_requests = False
        self._is_calling = False
        self._is_paused = False
        self._is_stopping = False
        self._needs_call = asyncio.Event()
        self._needs_messages = asyncio.Event()
        self._retry_timer: asyncio.TimerHandle | None = None
        self.replies = ReplySender(queue.name, store, calls.clock)
        self.waiting_count = 0
        """How many requests have waited in Redis at the last call."""

    @property
    def is_idle(self) -> bool:
        """Whether no request is about to start."""
        return not (self._is_calling or self._needs_call.is_set())

    def set_paused(self, is_paused: bool) -> None:
        """Take no requests, or continue."""
        self._is_paused = is_paused
        self.claim_slots()

    def claim_slots(self) -> None:
        """Keep the free slots from jobs if requests may wait, and take those soon."""
        if not self._may_find_requests or self._is_paused or self._is_stopping or self._is_stepping_aside:
            return
        jobs = self._jobs
        jobs.claimed_count = max(jobs.claimed_count, self._dispatcher.concurrency - len(jobs.running))
        if jobs.claimed_count or (self._lent_slots.waits and self._list_awaited()):
            self._needs_call.set()

    def note_job_ended(self) -> None:
        """Claim the slot of a job, also for the requests that may have waited for its permit."""
        if self._full_limits:
            self._retry()
        elif self._may_find_requests:
            self.claim_slots()

    # --- taking --------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Take requests until `stop`. Raises KafkaError if a permission is missing."""
        self._needs_call.set()
        while not self._is_stopping or self._without_permit_count or self._returned:
            await self._needs_call.wait()
            self._needs_call.clear()
            await self._take()

    async def watch(self) -> None:
        """Notice new requests, until cancelled."""
        await self._store.watch_requests("", self._on_message, self._needs_messages)

    async def poll(self) -> None:
        """Look for requests regularly, until cancelled. That also sets the clock, and counts those that wait."""
        while True:
            await asyncio.sleep(POLL_S)
            self._needs_call.set()

    def stop(self) -> None:
        """Let `run` return as soon as each request that it has taken has started, or is back in Redis."""
        self._is_stopping = True
        self._needs_call.set()

    async def flush(self) -> None:
        """Put back the refused requests, and wait until all replies are sent. Call it after `run` has ended."""
        if self._returned:
            await self._take()
        await self.replies.is_idle.wait()

    def _on_message(self, message: bytes) -> None:
        if message == PUT_BACK:  # the process that has tried it may stop, or get busy
            self._retry_soon()
        elif message:
            self._may_find_requests = True
            self.claim_slots()
        else:  # messages may be missing. That is no reason to keep slots from jobs
            self._needs_call.set()

    async def _take(self) -> None:
        """Make one call: put back the refused requests, and fill the claimed and the lent slots."""
        count = 0 if self._is_stopping else choose_count(self._jobs.claimed_count)
        awaited = self._list_awaited() if self._lent_slots.waits else []
        if self._is_stopping and not self._returned:
            return
        if count or awaited:
            self._may_find_requests = False  # a message during the call sets it again
        self._is_calling = True
        try:
            taken = await self._call_store(count, awaited)
        finally:
            self._is_calling = False
            self._jobs.claimed_count = 0
        if taken is None:
            return
        self.waiting_count = taken.waiting_count
        self._hurry_ms = max(self._hurry_ms, taken.hurry_ms) if taken.waiting_count else 0
        if taken.dropped_count:
            self._calls.note_late(count=taken.dropped_count)
        if taken.bodies or taken.dropped_count:
            self._reporter.has_activity.set()
        if not taken.waiting_count:
            self._needs_messages.set()
        elif taken.bodies or taken.dropped_count or not (count or awaited or self._retry_timer):
            self._may_find_requests = True
        else:
            self._retry_soon()
        self._start_all(taken.bodies, awaited)
        self.claim_slots()
        self._dispatcher.note_slots_changed()

    def _list_awaited(self) -> list[str]:
        """Return the tickets for the lent slots: those of requests for which running jobs or requests wait."""
        if not self._may_find_requests or self._is_paused or self._is_stopping or not self._lent_slots.count_free():
            return []
        running = {work.ticket for work in self._jobs.running if isinstance(work, TakenRequest)}
        tickets = [name for name in self._lent_slots.awaited_ids if len(name) == TICKET_LENGTH and name not in running]
        return tickets[: min(self._lent_slots.count_free(), REQUESTS_PER_CALL_MAX)]

    async def _call_store(self, count: int, awaited: list[str]) -> TakenRequests | None:
        """Call `take_requests` until that succeeds, because it may have taken some. Return None if it is rejected."""
        self._call_count += 1
        returned = dict(self._returned.popitem() for _ in range(min(len(self._returned), REQUESTS_PER_CALL_MAX)))
        if self._returned:
            self._needs_call.set()
        full = list(self._full_limits)[-FULL_LIMITS_MAX:]
        backoff = None
        while True:
            sent_s = self._clock.now_s()
            try:
                taken = await self._store.take_requests(
                    self._address, self._call_count, count, self._hurry_ms, awaited, full, returned
                )
            except KafkaError as error:
                if not error.retriable:
                    self._report_rejection(error)
                    return None
            else:
                self._clock.set(taken.now_ms, sent_s)
                return taken
            backoff = backoff or Backoff(BACKOFF_S, BACKOFF_S_MAX)
            await backoff.sleep()

    def _report_rejection(self, error: KafkaError) -> None:
        """List an error that does not pass by itself. Raise it instead if a permission is missing."""
        if error.code in PERMISSION_DENIED_CODES:
            raise error
        self._dispatcher.note_slots_changed()
        if error.code is ErrorCode.UNSUPPORTED_VERSION:  # then the worker accepts no requests, either
            return
        message = "Queue %s: taking requests failed, and is repeated: %s"
        line = Line(log, logging.WARNING, message, self._queue.name, error)
        note_failed_call(self._troubles, self._queue.name, line, cause="requests cannot be taken", error=error)

    def _retry_soon(self) -> None:
        if self._retry_timer is None:
            self._retry_timer = self._loop.call_later(RETRY_S, self._retry, context=self._context)

    def _retry(self) -> None:
        """Ask for all requests that wait, also for those whose limit was full."""
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        self._retry_timer = None
        self._full_limits.clear()
        self._may_find_requests = True
        self.claim_slots()

    def _step_aside_if_due(self, limiter: Limiter) -> None:
        """Take no requests for a moment, so that a job can get the permit that one has given back."""
        is_at_limit = self._retry_timer is not None or (limiter.is_at_limit and self.waiting_count > 0)
        now_s = self._loop.time()
        if is_at_limit and now_s >= self._stepped_aside_s + TURN_S:
            self._stepped_aside_s = now_s
            self._is_stepping_aside = True
            self._loop.call_later(RETRY_S, self._step_in, context=self._context)

    def _step_in(self) -> None:
        self._is_stepping_aside = False
        self._retry()

    # --- running -------------------------------------------------------------------------------------------------

    def _start_all(self, bodies: dict[str, bytes], awaited: list[str]) -> None:
        """Start the requests of a call. Each runs at once, until it first waits."""
        now_s = self._loop.time()
        requests = []
        for ticket, body in bodies.items():
            try:
                requests.append(TakenRequest(ticket, self._decode(ticket, body), now_s))
            except KafkaError as error:
                self.replies.add(ticket, encode_error(error))
        self._jobs.running.update(requests)  # all before the first one ends, whose slot goes to a job
        self._jobs.request_count += len(requests)
        for request in requests:
            context = self._context.copy()
            if request.ticket in awaited:
                context.run(IN_LENT_SLOT.set, True)
            task = asyncio.Task(self._run_request(request), loop=self._loop, context=context, eager_start=True)
            if not task.done():
                request.task = task

    def _decode(self, ticket: str, body: bytes) -> ConsumerRecord:
        """Return a request as the record that its function sees. Raises KafkaError if the body is malformed."""
        [sent] = decode_records(body, count=1, base_offset=0, first_ms=0, append_time_ms=None, shape=RECORD_SHAPE)
        topics = self._queue.topics
        topic = topics[int(ticket[PRIORITY]) - 1] if len(topics) > 1 else topics[0]
        headers = [(ID_HEADER, ticket[ID].encode()), (RESULT_HEADER, b""), *sent.headers]
        return ConsumerRecord(topic, NO_PARTITION, NO_OFFSET, int(ticket[SENT_MS]), sent.key, sent.value, headers)

    async def _run_request(self, request: TakenRequest) -> None:
        """Reply to a request, unless a limit refuses it or its time is over. An unexpected error stops the runner."""
        ON_RESULT_WAIT.set(MethodType(self._lent_slots.report, request))  # a cheaper `partial`
        permit = None
        try:
            if self._limiter is not None:
                permit = await self._take_permit(request, self._limiter)
                if permit is None:
                    self._put_back(request, self._limiter)
                    return
                HELD_BY_THREADS.set(permit)
                START_PERMIT.set(permit)
            if self._clock.now_ms() >= request.deadline_ms:
                self._calls.note_late()
            else:
                await self._chain.run_attempt(self._reply, request, request.record, job_attempt=1)
        except asyncio.CancelledError:
            if self._limiter is not None and permit is None:
                self._put_back(request, self._limiter)
        except Exception as error:
            self._supervisor.fail(error)
        finally:
            request.task = None  # its context has the request, so the two would keep each other
            self._jobs.request_count -= 1
            if permit is not None and self._limiter is not None:
                permit.release()
                self._step_aside_if_due(self._limiter)
            self._dispatcher.note_ended(request)
            if permit is not None and self._retry_timer is not None:
                self._retry()

    async def _take_permit(self, request: TakenRequest, limiter: Limiter) -> Permit | None:
        """Ask for a permit. At a stop, `run` waits for the answer: another process can run a refused request."""
        self._without_permit_count += 1
        try:
            return await limiter.take_permit(request)
        finally:
            self._without_permit_count -= 1
            if self._is_stopping:
                self._needs_call.set()

    async def _reply(self, request: TakenRequest, span: Any) -> None:
        """Call the function of a request, and send the reply."""
        ticket = request.ticket
        began_ms = self._clock.now_ms()
        try:
            reply, error = await self._calls.call(request.record, request.deadline_ms, span)
        except asyncio.CancelledError:
            self.replies.add(ticket, self._calls.fail(request.record, RuntimeError(INTERRUPTED)))
            raise
        except Exception as runner_error:
            self.replies.add(ticket, encode_error(runner_error))
            raise
        self.replies.add(ticket, reply)
        now_ms = self._clock.now_ms()
        if now_ms >= request.deadline_ms:
            limit_ms = request.deadline_ms - request.record.timestamp_ms
            if now_ms - began_ms < limit_ms:  # it would have been in time if it had not waited
                self._hurry_ms = max(self._hurry_ms, limit_ms)
        if error is not None:
            await self._calls.call_on_failure(request.record, error)

    def _put_back(self, request: TakenRequest, limiter: Limiter) -> None:
        """Return a request that has got no permit to Redis. Others under its limit are not taken until the retry."""
        limit_name = f"{zlib.crc32(limiter.name_limits(request).encode()):08x}"
        self._returned[request.ticket] = limit_name
        self._full_limits[limit_name] = None
        self._needs_call.set()
        self._retry_soon()
