"""Makes one request: encodes it, waits for its reply within the time limit, and decodes that."""

import asyncio
import logging
import time
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from redbroker.app.sending.app_loop import NotStartedError
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.troubles import LATE_REPLIES, SKIPPED_S, UNREADABLE_REPLIES, Line, Owner, TroubleKey
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.validation import encode_record
from redbroker.client.serializers import describe_error
from redbroker.client.tracing import load_for_sending, make_trace_headers, merge_headers
from redbroker.features.jobs.app.answers import ANSWER_PREFIX, decode_answer
from redbroker.features.jobs.app.asking.link import Link, Outcome
from redbroker.features.jobs.app.job_results import VALUE_PREFIX, JobError, decode_result
from redbroker.features.jobs.app.options import Answers
from redbroker.features.jobs.app.plain import build_unsupported_error
from redbroker.features.jobs.app.request_errors import RequestFailed, RequestTimeout
from redbroker.features.jobs.app.result_waits import report_result_wait
from redbroker.features.jobs.app.seen_errors import note_error_seen
from redbroker.features.jobs.app.stores import has_only_kafka_apis
from redbroker.features.jobs.rules.tickets import ID
from redbroker.features.jobs.rules.timeout_share import WINDOW_S, TimeoutShare
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.wire.record_set import join_records
from redbroker.wire.records import HEADER_BYTES, Record
from redbroker.wire.validation import format_too_large

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.rules.records import Priority

log = logging.getLogger(__name__)

LAST_READ_S = 0.1
"""Time limit of the call that finds out what has become of a request without a reply."""
IN_TRANSACTION = (
    "A handler or job with {option} cannot wait for a reply: what it sends is stored only after it has returned. Fix:"
    " send an event, and give the event that answers it a handler of its own. Or ask in a handler without {option}."
)
NOT_SENT = "It was not sent."
STAGES = {
    "waiting": "No worker had begun it: none runs, or all are busy.",
    "taken": "A worker has begun it, so it may still succeed.",
    "unknown": "Redis does not have it, so it may have run or not.",
}
IN_TEST = " To run the service that replies in a test, pass its app: app.test(pricing.app)."
NO_STAGE = "It may have run or not."
NO_ERROR = "This process is very busy, or Redis is slow."


@dataclass(slots=True)
class Request:
    """One request. `began_s` is by `time.monotonic`, and `ticket` is set when it is sent."""

    topic: str
    priority: Priority
    value: Any
    key: bytes | None
    headers: Any
    reply_type: Any
    answers: Answers
    timeout_ms: int
    began_s: float
    ticket: str = ""

    @property
    def left_s(self) -> float:
        """The time that is left. It is negative afterwards."""
        return self.began_s + self.timeout_ms / 1000 - time.monotonic()


class Caller:
    """Makes the requests of one queue."""

    def __init__(self, sender: Sender, queue: str) -> None:
        self._sender = sender
        self._queue = queue
        self._link: Link | None = None
        self._get_trace_context = load_for_sending()
        self._timeouts = TimeoutShare()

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
            raise self._build_timeout(request, f"{NOT_SENT} The app has not connected to Redis.") from error.__cause__
        return self._decode(request, stored)

    async def _fetch_reply(self, request: Request) -> bytes:
        """Send a request, and return its encoded reply. Raises RequestTimeout."""
        sender = self._sender
        if sender.outbox_sends is not None:
            raise RuntimeError(IN_TRANSACTION.format(option="inbox="))
        if sender.results is not None:
            raise RuntimeError(IN_TRANSACTION.format(option="exactly_once=True"))
        link, topic = self._find_ready_link(request) or await self._prepare(request)
        ticket = link.send(request.priority, request.left_s, self._encode(request, topic))
        request.ticket = ticket
        sender.waiting_job_counts[request.topic] += 1
        is_cancelled = True
        try:
            async with sender.calls.running_jobs_of([self._queue]):
                # A calling job lends its slot meanwhile.
                outcome = await report_result_wait(self._queue, ticket, self._wait(link, ticket, request.left_s))
            if outcome is None and not link.is_unsent(ticket):
                link.time_out(ticket)
                outcome = await self._wait(link, ticket, LAST_READ_S)
            is_cancelled = False
            if not isinstance(outcome, bytes):
                raise self._build_error(request, link, outcome)
        finally:
            link.end(ticket, withdraws=is_cancelled)
        self._timeouts.reply_count += 1
        return outcome

    def _find_ready_link(self, request: Request) -> tuple[Link, Topic] | None:
        """Return what `_prepare` would, if that needs no wait."""
        link = self._link
        instance = self._sender.instance
        if link is None or instance is None or link.engine is not instance.connection.engine:
            return None
        topic = link.engine.topics.get(request.topic)
        return (link, topic) if topic is not None and link.clock.is_current else None

    async def _prepare(self, request: Request) -> tuple[Link, Topic]:
        """Wait until requests can be sent. Return the link of the running app, and the topic with their limits."""
        sender = self._sender
        try:
            async with asyncio.timeout(request.left_s):
                await sender.wait_for_start(inf)
                if has_only_kafka_apis(sender, self._queue):
                    raise build_unsupported_error(self._queue, "requests")
                topic = await call_with_retries(partial(sender.ensure_topic, request.topic))
                if self._link is None or self._link.engine is not sender.engine:
                    self._link = Link(sender, self._queue)
                link = self._link
                await link.wait_for_clock()
        except TimeoutError:
            raise self._build_timeout(request, f"{NOT_SENT} {self._explain_delay()}") from None
        except KafkaError as error:
            raise build_delivery_error(request, error) from None
        return link, topic

    def _encode(self, request: Request, topic: Topic) -> bytes:
        """Return the body of a request: a record as in a batch. Raises `DeliveryError` if the topic would reject it."""
        key, value = self._sender.to_bytes(topic.name, request.key, request.value)
        headers = self._sender.add_headers(request.headers)
        if headers or key is not None or type(value) is not bytes:
            key, value, headers, _ = encode_record(topic.name, key, value, headers, encode_key=None, encode_value=None)
        if self._get_trace_context is not None and (trace_headers := make_trace_headers(self._get_trace_context)):
            headers = merge_headers(headers, trace_headers)
        body, *_ = join_records([Record(0, 0, key, value, headers)], base_offset=0)
        if HEADER_BYTES + len(body) > topic.max_message_bytes:
            message = format_too_large("A request", HEADER_BYTES + len(body), topic.max_message_bytes, topic.name)
            raise build_delivery_error(request, KafkaError(ErrorCode.MESSAGE_TOO_LARGE, message))
        return bytes(body)

    async def _wait(self, link: Link, ticket: str, timeout_s: float) -> Outcome:
        """Return the outcome of a request, or None after `timeout_s`."""
        timer = asyncio.get_running_loop().call_later(timeout_s, link.resolve, ticket, None)
        try:
            return await link.outcomes[ticket]
        finally:
            timer.cancel()

    def _build_error(self, request: Request, link: Link, outcome: str | Exception | None) -> Exception:
        """Return the error for an outcome that is no reply."""
        if isinstance(outcome, KafkaError):
            return build_delivery_error(request, outcome)
        if isinstance(outcome, Exception):
            return outcome
        if outcome is not None:
            return self._build_timeout(request, STAGES[outcome])
        what_is_known = NOT_SENT if link.is_unsent(request.ticket) else NO_STAGE
        return self._build_timeout(request, f"{what_is_known} {self._explain_delay()}")

    def _explain_delay(self) -> str:
        """Return why Redis has not replied in time. Only an error shows that Redis is the cause."""
        if self._sender.late_start is not None:
            return "The app has not connected to Redis."
        if self._link is not None and self._link.error is not None:
            return self._link.error.message
        return NO_ERROR

    def _build_timeout(self, request: Request, what_is_known: str) -> RequestTimeout:
        """Return the error of a request without a reply. If there are many, list that as a problem."""
        if counts := self._timeouts.add_timeout(self._sender.clock.now_s()):
            timeout_count, request_count = counts
            reason = f"{timeout_count:,} of {request_count:,} recent requests of a process had no reply in time"
            self._sender.troubles.note(
                TroubleKey(Owner(self._queue, self._queue), LATE_REPLIES),
                "skipped",
                Line(log, logging.WARNING, "Queue %s: %s. The last one: %s", self._queue, reason, what_is_known),
                reason=f"{reason}. The last one: {what_is_known}",
                remedy="Run more processes that reply, raise their `concurrency`, or give the requests more time.",
                count=timeout_count,
                ends_in_s=WINDOW_S,
            )
        instance = self._sender.instance
        if instance is not None and instance.under_test and what_is_known == STAGES["waiting"]:
            what_is_known += IN_TEST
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
            note_error_seen(self._sender, request.ticket[ID])
            raise RequestFailed(f"A request to queue {self._queue} has failed: {error}") from None
        except ValueError as error:
            problem = describe_error(error)
        else:
            if reply_type not in (str, bytes) or isinstance(reply, reply_type):  # results of these are not validated
                return reply
            problem = f"expected {reply_type.__name__}, got {type(reply).__name__}"
        self._sender.troubles.note(
            TroubleKey(Owner(self._queue, self._queue), UNREADABLE_REPLIES),
            "skipped",
            line=None,  # the caller gets the error
            reason=f"a reply has another type than its caller expects: {problem}",
            remedy="Give the caller and the function the same type. `redbroker check` compares them before a deploy.",
            ends_in_s=SKIPPED_S,
        )
        raise RequestFailed(
            f"A request to queue {self._queue} has succeeded, but its reply has another type: {problem}"
        )


def build_delivery_error(request: Request, error: KafkaError) -> DeliveryError:
    """Return the error of a request that Redis or a worker has rejected."""
    record = ProducerRecord(request.topic, request.value, request.key, request.headers)
    return DeliveryError(error.code, error.message, record)
