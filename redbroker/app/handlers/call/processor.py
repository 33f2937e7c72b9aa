"""Handles one record: decode it, call the handler, and store it again if that fails.

    decode ──► handler returns ──► send the result to `to`
       │          └── raises ──► retry topic, or dead-letter topic, or stop the app
       └── fails ──► `undecodable`: dead-letter topic, skip, or stop the app

A record is done when its handler has returned, or when its copy is stored in a retry or dead-letter topic. If neither
is configured, or the copy cannot be stored, `process` raises: the subscription stops and does not commit the record.
If the record must wait in its place, for an outage or with `keep_order`, `process` raises `NotDone`.
"""

import logging
from collections.abc import Callable, Hashable, Iterable
from functools import lru_cache, partial
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.context import Context
from redbroker.app.calls.error_context import ErrorLog
from redbroker.app.calls.failed_records import ByteSender, send_copy, send_to_dlq
from redbroker.app.calls.failures import REPORTED_ATTEMPT, Failures
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.labels import format_function_names
from redbroker.app.calls.log_fields import LogFields, describe_record
from redbroker.app.calls.outage_watch import FailureOutcome, format_reason
from redbroker.app.handlers.call.record_outages import RecordOutages
from redbroker.app.handlers.call.result_sender import PendingResult, ResultSender
from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.event_group import EventGroup
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.handlers.order.key_guard import KeyGuard
from redbroker.app.handlers.order.partition_work import Failure, NotDone
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import UNLIMITED_ATTEMPTS
from redbroker.app.sending.result_buffer import ResultBuffer, Results, Source
from redbroker.app.sending.sender import Sender
from redbroker.app.values.value_types import format_type
from redbroker.base.command_lines import format_command
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.folded_log import Reminders
from redbroker.base.retry_topics import choose_retry_topic
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.errors import BrokenBatchError, DeserializationError
from redbroker.client.failure_headers import (
    AT_FAULT_HEADER,
    History,
    RetriedRecord,
    build_failure_headers,
    find_earlier_attempts,
    parse_history,
)
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.skipped_events import format_resend_command

log = logging.getLogger(__name__)

LOGGED_TYPES_MAX = 100


class DeliveryLimitError(Exception):
    """No member that began this record has a stored commit for it."""

    def __init__(self, limit: int) -> None:
        super().__init__(
            f"{limit} members in a row began this record, and Redis has no commit for it (delivery_limit). Possible"
            " causes: their processes were dead or blocked, or could not reach Redis, for longer than their session; or"
            " Redis lost the commit in a restart or failover."
        )


class RecordProcessor:
    """Processes the records of one subscription. With a `buffer`, results wait there for a transaction.

    start_next_handler  see `ResultSender`
    restart_call_timer  called before a task calls the handler once more, so that it does not count as stuck
    find_failed_before  returns the offset of an earlier record for which the commit of a record waits, but not its dead
                        letter
    """

    def __init__(
        self,
        subscription: Subscription,
        consumer: Consumer,
        commits: SubscriptionCommits,
        sender: Sender,
        chain: Chain,
        buffer: ResultBuffer | None,
        outages: RecordOutages,
        *,
        failures: Failures,
        key_guard: KeyGuard,
        start_next_handler: Callable[[], bool] | None,
        restart_call_timer: Callable[[], None],
        find_failed_before: Callable[[ConsumerRecord], int | None],
    ) -> None:
        self._subscription = subscription
        self._consumer = consumer
        self._commits = commits
        self._sender = sender
        self._chain = chain
        self._buffer = buffer
        self._counts = chain.counts
        self.outages = outages
        self._failures = failures
        self._names: dict[Hashable, str] = {}  # of the handlers
        # Types that share a function share its handler, because an outage concerns the function.
        handlers = {id(function): self._create_handler(function) for function in subscription.functions.values()}
        self._handlers = {event_type: handlers[id(function)] for event_type, function in subscription.functions.items()}
        self._handler = next(iter(self._handlers.values()))  # for `check_threads`, any will do: they share one pool
        self._logged_types: set[str] = set()
        self._reminders = Reminders(log)
        self.result_sender = ResultSender(sender, self._confirm_session, start_next_handler)
        self.key_guard = key_guard
        self._restart_call_timer = restart_call_timer
        self._find_failed_before = find_failed_before

    async def process(self, record: ConsumerRecord) -> None:
        """Handle one record, and return when it is done. Raises if the subscription must stop."""
        topic = self._subscription.topic
        if self.key_guard.retry_keys or record.topic != topic.name:  # the check saves a call for most records
            await self.key_guard.wait_for_keys([record])
        # Load schemas before the delivery is counted: an outage of the registry must not count against the record.
        if topic.has_schemas:
            await topic.load_schemas([record])
        partition = TopicPartition(record.topic, record.partition)
        await self.result_sender.wait_if_overdue(partition)
        await self._confirm_session()
        is_counted = self._commits.counts_delivery(partition, record.offset)
        deliver = self._deliver_counted if is_counted else self._deliver
        try:
            await self._chain.run_attempt(deliver, record, record)
        finally:
            if self._buffer is not None:
                self._buffer.finished.set()  # wakes the task that commits

    def is_of_another_group(self, history: History) -> bool:
        """Return whether a retry's headers name another group. Groups share a retry topic if its name is ambiguous.

        A record whose headers name no group counts as one of this group.
        """
        return history.group not in ("", self._subscription.group)

    def find_handler(self, record: ConsumerRecord) -> Handler | None:
        """Return the handler for a record. In an event group, that is None if it has none, or cannot be decoded now."""
        if not isinstance(self._subscription.handler, EventGroup):
            return self._handler
        try:
            event_type, _ = decode_with_type(self._subscription, record)
        except Exception:
            return None
        return self._handlers.get(event_type)

    def name_handlers(self, handlers: Iterable[Hashable]) -> str:
        """Return the names of the functions of these handlers, with commas."""
        return ", ".join(dict.fromkeys(self._names[handler] for handler in handlers))

    # --- inside --------------------------------------------------------------------------------------------------

    def _create_handler(self, function: Callable[..., Any]) -> Handler:
        """Return the `Handler` for a function. With an inbox, it sends the function's result itself."""
        subscription = self._subscription
        name = format_function_names([function])
        inbox = subscription.options["inbox"]
        if inbox is not None:
            function = inbox._wrap_handler(function, subscription.options["to"])
        handler = self._chain.create_handler(function, subscription.timeout_s, subscription.context_class)
        handler.may_run_again = True
        self._names[handler] = name
        return handler

    async def _deliver_counted(self, record: ConsumerRecord, span: Any) -> None:
        """Count this delivery in a commit, and deliver the record. After `delivery_limit`, make it a dead letter."""
        partition = TopicPartition(record.topic, record.partition)
        limit = self._subscription.options["delivery_limit"]
        async with self._commits.count_delivery(partition, record.offset, limit) as may_deliver:
            if may_deliver:
                await self._deliver(record, span)
            else:
                await self._send_to_dlq(record, DeliveryLimitError(limit))

    async def _deliver(self, record: ConsumerRecord, span: Any) -> None:
        """Decode a record, call its handler, and send the result to the topic `to`. If that fails, retry the record."""
        subscription = self._subscription
        self._handler.check_threads()
        handler_and_record = await self._decode(record, span)
        if handler_and_record is None:
            return
        handler, decoded = handler_and_record
        origin = find_earlier_attempts(record, subscription.topic.name)
        results = None
        if self._buffer is not None:
            is_retry = record.topic != subscription.topic.name
            results = self._buffer.begin(record, origin if is_retry else None)
        sender = results or self._sender
        context = Context(decoded, origin, subscription.group, sender.send, self._sender.app)
        context._stored = record
        context._topic = subscription.topic.name
        result_topic = subscription.options["to"]
        pending_result = None
        call = self.outages.begin_call(handler)
        earlier_skips = self._counts.inbox_skipped
        has_returned = False
        try:
            result = await handler.run(decoded.value, context, results)
            has_returned = True
            if result is SKIPPED:  # the inbox has counted it
                return
            if self._counts.inbox_skipped == earlier_skips:  # otherwise `is_new` may have skipped the work
                self.outages.note_success(handler, record, call)
            if result_topic is not None and result is not None:
                partition = TopicPartition(record.topic, record.partition)
                if results is None and not self._commits.counts_delivery(partition, record.offset):
                    pending_result = PendingResult(partition)
                    await self.result_sender.send(pending_result, result_topic, result, decoded.key)
                else:
                    await self._confirm_session()
                    await context.send(result_topic, result, key=decoded.key)
            if results is not None:
                results.close()
                results.keep_source(Source([record], partial(self._fail_rejected, record, context.attempt, results)))
        except Exception as error:
            if self._buffer is not None:
                self._buffer.discard(record)
            failure = None if has_returned else await self.outages.judge(handler, record, call, error)
            if failure is None:
                await self._confirm_session()
                failure = await self._retry(record, context.attempt, error, handler=handler)
            record_error(span, error)
            if failure is not None:
                raise NotDone([failure]) from None
            return
        finally:
            if pending_result is not None:
                self.result_sender.end(pending_result)
        self._counts.handled += 1
        self._failures.success_counts[self._names[handler]] += 1
        if self._failures.has_any:
            self._failures.forget(self._names[handler], (origin.partition, origin.offset))

    def _note_failure(
        self, handler: Handler | None, record: ConsumerRecord, attempt: int, error: Exception, *, has_next_attempt: bool
    ) -> None:
        """Note a failed attempt for the list of problems. Without a handler, it is one of all functions."""
        retry = self._subscription.options["retry"]
        function = self.name_handlers(self._names if handler is None else [handler])
        origin = find_earlier_attempts(record, self._subscription.topic.name)
        work = (origin.partition, origin.offset)
        self._failures.note(
            function, work, error, attempt=attempt, delay_s=retry.pause_s(attempt) if has_next_attempt else None
        )
        if has_next_attempt and not retry.keep_order:  # otherwise it is listed as a waiting key
            self._failures.note_retry(function, work, error, retry, attempt)

    async def _fail_rejected(
        self, record: ConsumerRecord, attempt: int, results: Results, rejected: RejectedRecords
    ) -> None:
        """Replace the results of a record that was done by its retry or dead letter, because one was rejected.

        With `keep_order` it has no further attempt, because later records of its key may have run.
        """
        assert self._buffer is not None
        error = results.find_error(rejected)
        assert error is not None
        subscription = self._subscription
        self._buffer.begin(record)
        with LogFields(describe_record, record, subscription.topic.name, subscription.group):
            await self._retry(record, attempt, error, is_last=subscription.options["retry"].keep_order)

    async def _decode(self, record: ConsumerRecord, span: Any) -> tuple[Handler, ConsumerRecord] | None:
        """Return the handler for a record, and the record with the types of its topic.

        Return None if the record is done without a handler: it is undecodable and was skipped or made a dead letter,
        it is a retry of another group, or its type has no handler. With `undecodable="raise"`, raise instead.
        """
        topic = self._subscription.topic
        if isinstance(record.value, BrokenBatchError):
            await self._handle_undecodable(record._replace(value=record.value.batch), record.value)
            return None
        if record.topic != topic.name and self.is_of_another_group(parse_history(record)):
            return None
        try:
            event_type, decoded = decode_with_type(self._subscription, record)
        except Exception as error:
            if self._subscription.retries_undecodable:
                await self._retry_undecodable(record, error)
            else:
                await self._handle_undecodable(record, error)
            record_error(span, error)
            return None
        if event_type in self._handlers:
            return self._handlers[event_type], decoded
        self._counts.unhandled += 1
        self._note_unhandled(event_type, record)
        return None

    def _note_unhandled(self, event_type: Any, record: ConsumerRecord) -> None:
        """Count a skipped event for the commits, and log its type: at once, and then as a reminder with their number.

        `event_type` is a string if the record names a type that the topic does not declare. That is logged as a
        warning.
        """
        subscription = self._subscription
        assert isinstance(subscription.handler, EventGroup)
        types = subscription.handler._types
        stored_name = types.read_stored_name(event_type, record)
        is_retry = record.topic != subscription.topic.name
        if not is_retry and self._commits.skipped_events:
            self._commits.skipped_events.note(record, stored_name)
        if len(self._logged_types) < LOGGED_TYPES_MAX:
            self._logged_types.add(stored_name)
        if stored_name not in self._logged_types:  # records can name any number of types
            return
        is_undeclared = isinstance(event_type, str)
        name = self._name(record)
        if is_retry:  # only the records of the topic itself are in the commits
            original = find_earlier_attempts(record, subscription.topic.name)
            position = f"{original.partition}:{original.offset}"
            command = format_command("group rerun", subscription.group, original.topic, position)
            advice = f"give it this retry: {command}"
        else:
            command = _format_command(subscription.group, stored_name, is_declared=not is_undeclared)
            advice = f"give it the skipped events: {command}"
        self._reminders.add(
            (stored_name, is_retry),
            logging.WARNING if is_undeclared or is_retry else logging.INFO,
            "Group %r has no handler for the type %s of %s, and skips such events. Once it has one, %s",
            subscription.group,
            repr(event_type[:100]) if is_undeclared else format_type(event_type),
            name,
            advice,
        )

    async def _confirm_session(self) -> None:
        """If the event loop was blocked for longer than the session, wait for the group's next response.

        If the group has given the partition to another member meanwhile, this task is cancelled here. Otherwise both
        members would store the result.
        """
        membership = self._consumer.membership
        if membership is not None and membership.is_session_overdue:
            await membership.confirm_session()

    async def _retry(
        self,
        record: ConsumerRecord,
        attempt: int,
        error: Exception,
        *,
        is_last: bool = False,
        logged_count: int = 1,
        handler: Handler | None = None,
    ) -> Failure | None:
        """Send a failed record to the next retry topic, or to the dead-letter topic, or raise its error.

        If it has another attempt with `keep_order`, send nothing, and return how it must wait.

        `logged_count` is for how many records of a batch the log line about the retry stands. With 0, there is none.
        """
        subscription = self._subscription
        retry = subscription.options["retry"]
        self._chain.note_failure(record, error)
        failure = None
        has_next_attempt = not is_last and self._has_next_attempt(record, attempt, error)
        self._note_failure(handler, record, attempt, error, has_next_attempt=has_next_attempt)
        if has_next_attempt:
            due_ms = self._sender.clock.now_ms() + round(retry.pause_s(attempt) * 1000)
            history = find_earlier_attempts(record, subscription.topic.name)
            headers = build_failure_headers(record, error, subscription.group, due_ms, history)
            if self.outages.is_at_fault(record):  # so its next attempt counts, also if no other record comes by then
                headers.append((AT_FAULT_HEADER, b"1"))
            if retry.keep_order:
                retried_record = RetriedRecord(*record._replace(headers=headers))
                failure = Failure(
                    retried_record, FailureOutcome.COUNTS, format_reason(error), attempt, retry.pause_s(attempt)
                )
            else:
                topic = choose_retry_topic(
                    subscription.topic.name, subscription.group, attempt, self._sender.engine.topics.all()
                )
                await send_copy(self._sender_of(record), topic, record, headers, self._name(record))
                self.outages.note_sent_away(record, "failed")
            self._counts.retried += 1
            if logged_count:
                self._log_retry(record, attempt, error, logged_count)
        elif subscription.dlq is not None:
            await self._send_to_dlq(record, error)
        else:
            log.warning(
                "%s has failed for the last time, so its subscription stops at it. To continue after such failures, set"
                " dlq.",
                self._name(record),
            )
            raise error
        return failure

    def _has_next_attempt(self, record: ConsumerRecord, attempt: int, error: Exception) -> bool:
        return self._subscription.options["retry"].again(attempt, error) and not self.outages.is_given_up(record)

    def _log_retry(self, record: ConsumerRecord, attempt: int, error: Exception, record_count: int) -> None:
        """Log a failed attempt. Without a limit of attempts, log an error when it lasts, and then be quiet."""
        retry = self._subscription.options["retry"]
        is_unlimited = retry.attempts == UNLIMITED_ATTEMPTS
        name = self._name(record)
        ErrorLog(log, error).log(
            logging.DEBUG if is_unlimited and attempt >= REPORTED_ATTEMPT else logging.INFO,
            "%s: attempt %s failed, the next one is in %s s: %s%s",
            name if record_count == 1 else f"{name} and {record_count - 1:,} more of its batch",
            attempt if is_unlimited else f"{attempt} of {retry.attempts}",
            retry.pause_s(attempt),
            format_error(error),
            format_error_location(error),
            exc_info=self._chain.tracebacks.return_if_new(error),
        )
        if is_unlimited and attempt == REPORTED_ATTEMPT:
            ErrorLog(log, error).error(
                "%s has failed %d times, and its key waits until it succeeds: %s. To see such keys: %s",
                name,
                attempt,
                format_reason(error).rstrip("."),
                format_command("group describe", self._subscription.group),
                exc_info=self._chain.tracebacks.share(error, name),
            )

    async def _retry_undecodable(self, record: ConsumerRecord, error: Exception) -> None:
        """Treat a record that cannot be decoded as one whose handler has failed."""
        attempt = find_earlier_attempts(record, self._subscription.topic.name).attempts + 1
        if failure := await self._retry(record, attempt, error):
            raise NotDone([failure]) from None

    async def _handle_undecodable(self, record: ConsumerRecord, error: Exception) -> None:
        """Do what the option `undecodable` says: raise the error, make the record a dead letter, or skip it."""
        policy = self._subscription.undecodable_policy
        if policy == "raise":
            error.add_note("To skip such records or send them to a dead-letter topic, set subscribe(undecodable=...).")
            raise error
        error.__traceback__ = None  # it contains none of the user's code
        self._chain.note_failure(record, error)
        if policy == "dead-letter":
            await self._send_to_dlq(record, error)
        else:
            self._counts.skipped += 1
            if self._commits.skipped_events:
                self._commits.skipped_events.note_undecodable(record)
            name = self._name(record)
            exc_info = self._chain.tracebacks.share(error, name)
            log.error("%s cannot be decoded and is skipped: %s", name, error, exc_info=exc_info)

    async def _send_to_dlq(self, record: ConsumerRecord, error: Exception) -> None:
        """Store the record in the dead-letter topic, with the error in its headers."""
        assert self._subscription.dlq is not None
        source = self._subscription.topic.name
        history = find_earlier_attempts(record, source)
        group = self._subscription.group
        await send_to_dlq(
            self._sender_of(record),
            self._subscription.dlq,
            record,
            error,
            group=group,
            before=history,
            tracebacks=self._chain.tracebacks,
            source=source,
            behind_offset=self._find_failed_before(record),
            hint=self.outages.format_hint(error, self._subscription.options["retry"]),
        )
        self._counts.dead += 1
        self.outages.note_sent_away(record, "dead")

    def _sender_of(self, record: ConsumerRecord) -> ByteSender:
        """Return what sends the copies of a failed record. With `exactly_once`, they are stored with its offset."""
        return self._sender if self._buffer is None else self._buffer.results_of(record)

    def _name(self, record: ConsumerRecord) -> str:
        """Return the name of a record for log lines. In a retry topic, it is still that of the original record."""
        original = find_earlier_attempts(record, self._subscription.topic.name)
        return format_record_position(original.topic, original.partition, original.offset)


@lru_cache(maxsize=1_000)
def _format_command(group: str, type_name: str, *, is_declared: bool) -> str:
    """Return the command that resends skipped events. It is cached, because a group may skip most of its records."""
    return format_resend_command(group, [type_name] if is_declared else [])


def decode_with_type(subscription: Subscription, record: ConsumerRecord) -> tuple[Any, ConsumerRecord]:
    """Return the type of event, which is `Any` outside of an `EventGroup`, and the record, decoded if it is handled.

    `sys.exit()` or a `CancelledError` in a deserializer becomes a `DeserializationError`, so it fails only the record.
    """
    try:
        if isinstance(subscription.handler, EventGroup):
            keeps_undecodable = subscription.undecodable_policy == "dead-letter"
            return subscription.handler._types.read(record, subscription.functions, keeps_undecodable=keeps_undecodable)
        return Any, subscription.topic.decode(record)
    except Exception, KeyboardInterrupt:  # only keeps these out of the next clause
        raise
    except BaseException as error:
        name = format_record_position(record.topic, record.partition, record.offset)
        raise DeserializationError(f"A deserializer raised {error!r}, so {name} cannot be decoded.", record) from error
