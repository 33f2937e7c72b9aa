"""Handles one record with one call of the handler. `processor.py` says what can become of it.

This code runs for each record. A record that succeeds passes few functions, because each call would slow it down.
"""

from collections.abc import Awaitable
from functools import partial
from typing import Any

from redbroker.app.calls.context import Context
from redbroker.app.calls.fault_rule import Call
from redbroker.app.calls.handler import Handler
from redbroker.app.handlers.call.failed_attempts import FailedRecord
from redbroker.app.handlers.call.processor import CallParts, Processor
from redbroker.app.handlers.call.result_sender import PendingResult, ResultSender
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.order.partition_work import NotDone
from redbroker.app.sending.result_buffer import Results
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import find_earlier_attempts
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord


class RecordProcessor(Processor):
    """Processes the records of a subscription without `batch`.

    may_run_ahead  whether handlers may start while earlier results are on their way: see `ResultSender`
    """

    def __init__(self, parts: CallParts, executor: Executor, *, may_run_ahead: bool) -> None:
        super().__init__(parts)
        self._executor = executor
        self._may_run_ahead = may_run_ahead
        self._result_sender = ResultSender(parts.sender, executor, self._confirm_session)

    async def process(self, records: list[ConsumerRecord]) -> None:
        """Wait until the one record of a call may run, handle it, and return when it is done.

        Raises `NotDone` if it must run again. Any other exception stops the subscription.
        """
        record = records[0]
        topic = self._subscription.topic
        # A record from a retry topic must not run together with another record of its key. Mostly, no retry runs.
        if self._key_guard.retry_keys or record.topic != topic.name:
            await self._key_guard.wait_for_keys(records)
        # Load schemas before the delivery is counted: an outage of the registry must not count against the record.
        if topic.has_schemas:
            await topic.load_schemas(records)
        partition = TopicPartition(record.topic, record.partition)
        if overdue := self._result_sender.find_overdue(partition):  # do not run far ahead of what is not stored
            await overdue.wait_for_end()
        await self._confirm_session()
        # After the partition's previous member has died, deliveries count towards `delivery_limit` for a while.
        is_counted = self._commits.counts_delivery(partition, record.offset)
        deliver = self._deliver_counted if is_counted else self._deliver
        try:
            await self._chain.run_attempt(deliver, record, record)
            if self._send_memory.size:
                self._send_memory.forget(records)
        finally:
            if self._buffer is not None:
                self._buffer.finished.set()  # wakes the task that commits

    async def _deliver(self, record: ConsumerRecord, span: Any) -> None:
        """Decode a record, call its handler, and send the result to the topic `to`. If that fails, retry the record."""
        subscription = self._subscription
        self._functions.first.check_threads()  # raises if too many timed-out calls still run
        handler_and_record = await self._decoder.decode(record, span)
        if handler_and_record is None:  # it is done without a handler
            return
        handler, decoded = handler_and_record

        # Build the context. With `exactly_once`, `results` collects what the handler sends, for the next transaction.
        origin = find_earlier_attempts(record, subscription.topic.name)
        results = None
        if self._buffer is not None:
            is_retry = record.topic != subscription.topic.name
            results = self._buffer.begin(record, origin if is_retry else None)
        sender = results or self._sender
        context = Context(decoded, origin, subscription.group, sender.send, self._sender.app)
        context._stored = record  # an inbox needs these two, and the public constructor does not take them
        context._topic = subscription.topic.name

        # Call the handler.
        call = self._outages.begin_call(handler)
        earlier_inbox_skips = self._counts.inbox_skipped
        sends = self._send_memory.begin((record,))
        try:
            if self._database_watch is None:
                result = await handler.run(decoded.value, context, results, sends)
            else:
                run_handler = partial(handler.run, decoded.value, context, results, sends)
                result = await self._database_watch.call(record, run_handler)
        except Exception as error:
            sends.remember()
            await self._fail_call(FailedRecord(record, context.attempt, error), handler, call, span)
            return
        if result is SKIPPED:  # the option `inbox` has found it to be a duplicate, and has counted it
            return
        if self._counts.inbox_skipped == earlier_inbox_skips:  # skipped work does not show that an outage is over
            self._outages.note_success(handler, record, call)

        # Send its result.
        result_topic = subscription.options["to"]
        pending_result = None
        try:
            if results is not None:
                await self._close_results(record, results, result, decoded.key)
            elif result_topic is not None:
                partition = TopicPartition(record.topic, record.partition)
                pending_result = PendingResult(record, partition, record.key or self._outages.choose_key(record))
                await self._send_result(pending_result, result_topic, result, decoded.key)
        except NotDone:  # it runs again behind an earlier record of its key
            sends.remember()
            raise
        except Exception as error:
            sends.remember()
            await self._fail_result(FailedRecord(record, context.attempt, error), handler, span)
            return
        finally:
            if pending_result is not None:
                self._result_sender.end(pending_result)

        # Count the success, and take earlier failures of the record off the list of problems.
        function_name = self._functions.names[handler]
        self._counts.handled += 1
        self._problems.success_counts[function_name] += 1
        if self._problems.has_any:
            self._problems.forget(function_name, (origin.partition, origin.offset))

    def _send_result(self, pending: PendingResult, topic: str, result: Any, key: Any) -> Awaitable[None]:
        """Return the send of what a handler has returned, without `exactly_once`."""
        if result is None:
            return self._result_sender.skip(pending, topic)
        # After the partition's previous member has died, a record that may kill this process must run alone.
        is_counted = self._commits.counts_delivery(pending.partition, pending.record.offset)
        may_run_ahead = self._may_run_ahead and not is_counted
        return self._result_sender.send(pending, topic, result, key, may_run_ahead=may_run_ahead)

    async def _close_results(self, record: ConsumerRecord, results: Results, result: Any, key: Any) -> None:
        """Add what a handler with `exactly_once` has returned to its `results`. Raises if one is rejected by now."""
        assert self._buffer is not None
        topic = self._subscription.options["to"]
        if topic is not None and result is not None:
            await self._confirm_session()
            await results.send(topic, result, key=key)
        results.close()
        if self._buffer.needs_dry_run(record):
            await self._buffer.dry_run(results)

    async def _fail_result(self, failed: FailedRecord, handler: Handler, span: Any) -> None:
        """Use an attempt of a record whose result is rejected. If it waits, so do the later records of its key."""
        self._discard_results(failed.record)
        try:
            await self._use_attempt(failed, handler, span)
        except NotDone:
            self._executor.take_back_later_calls()
            raise

    async def _fail_call(self, failed: FailedRecord, handler: Handler, call: Call, span: Any) -> None:
        """Deal with a handler's exception. If an outage explains it, raise `NotDone`; otherwise it uses an attempt."""
        self._discard_results(failed.record)
        outage_failure = await self._outages.judge(handler, failed.record, call, failed.error)
        if outage_failure is not None:
            record_error(span, failed.error)
            raise NotDone([outage_failure]) from None
        await self._use_attempt(failed, handler, span)

    async def _use_attempt(self, failed: FailedRecord, handler: Handler, span: Any) -> None:
        """Retry a failed record, or give it up. Raises `NotDone` if it waits in its place for the next attempt."""
        await self._confirm_session()
        if self._executor.is_in_vain():  # it may have failed only because an earlier record of its key is not done
            raise NotDone([], [failed.record]) from None
        failure = await self._failed_attempts.retry_or_give_up(failed, handler=handler)
        record_error(span, failed.error)
        if failure is not None:
            raise NotDone([failure]) from None

    def _discard_results(self, record: ConsumerRecord) -> None:
        """Drop what a failed attempt has sent, with `exactly_once`. Without it, those records are stored already."""
        if self._buffer is not None:
            self._buffer.discard(record)
