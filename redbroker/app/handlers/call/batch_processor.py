"""Handles a batch of records with one call of the handler. Each record then has the fate that `processor.py` describes.

    decode each ──► handler(values) ──► send the results to `to` ──► retry the failed records, or give them up

A record fails by `BatchRecord.fail`, by its result, or by an exception of a call in which it is alone. After any other
exception, the records run again in halves: see `batch_parts.py`. If a record waits, the later ones of its key are not
done either, although the handler has had them.

With `inbox=`, a call is one transaction, which any failure rolls back. A record can fail there because of another one:
that has aborted the transaction, or its changes were flushed late. So a failure counts only if the record was alone.
"""

import asyncio
import contextlib
import copy
import itertools
import logging
from collections.abc import Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from redbroker.app.calls.attempt_errors import find_bound_variables, release_after_attempt
from redbroker.app.calls.fault_rule import Call
from redbroker.app.calls.log_fields import LogFields, describe_record
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.calls.sentry_scopes import fork_scope
from redbroker.app.handlers.batch_context import (
    BatchContext,
    BatchRecord,
    Decoded,
    FailedKeys,
    begin_records,
    end_records,
)
from redbroker.app.handlers.call.batch_parts import LeftRecords
from redbroker.app.handlers.call.batch_results import BatchResults, ResultMatcher
from redbroker.app.handlers.call.failed_attempts import FailedRecord
from redbroker.app.handlers.call.processor import CallParts, Processor
from redbroker.app.handlers.call.send_memory import CallSends
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.handlers.order.item import Key
from redbroker.app.handlers.order.partition_work import Failure, NotDone
from redbroker.app.sending.queued_result import QueuedResult
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import find_earlier_attempts
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord

log = logging.getLogger(__name__)

SENDS_AT_ONCE = 500
SPLIT = "%s has failed with %d records, and is called with halves of them, to find those that fail: %s"
ISOLATED = "%s is rolled back with %d records, because one has failed, which now runs alone: %s"


class NoteCall(Protocol):
    """Reports to the executor whether the handler of the current task has raised or returned."""

    def __call__(self, *, has_raised: bool) -> None: ...


class EndedCall(NamedTuple):
    """One call of a batch handler, which has returned or has raised `error`."""

    records: tuple[BatchRecord, ...]
    results: BatchResults | None
    """What the handler has sent, with `exactly_once`."""
    returned: dict[BatchRecord, Any]
    """The results for the option `to` that are not sent yet."""
    error: Exception | None
    began: Call
    shows_success: bool
    """Whether its records that have not failed show that an outage is over."""

    @property
    def is_void(self) -> bool:
        """Whether the records that have not failed must run again, too.

        They must if the handler has raised, or if a failed record may have caused a send that belongs to no record.
        """
        if self.error is not None:
            return True
        has_shared_sends = self.results is not None and self.results.has_sends_outside_blocks
        return has_shared_sends and any(record.error is not None for record in self.records)


class BatchProcessor(Processor):
    """Processes the batches of one subscription."""

    def __init__(self, parts: CallParts, *, note_call: NoteCall) -> None:
        super().__init__(parts)
        self._handler = parts.functions.first
        self._note_call = note_call
        self._choose_key = parts.outages.choose_key
        self._result_matcher = ResultMatcher(self._handler.name, parts.subscription.options["to"])
        self._has_inbox = parts.subscription.options["inbox"] is not None

    async def process(self, records: list[ConsumerRecord]) -> None:
        """Wait until these records of one partition may run, handle them, and return when all are done.

        Raises `NotDone` if some must run again.
        """
        first = records[0]
        topic = self._subscription.topic
        # A record from a retry topic must not run together with another record of its key.
        if self._key_guard.retry_keys or first.topic != topic.name:
            await self._key_guard.wait_for_keys(records)
        if topic.has_schemas:
            await topic.load_schemas(records)
        await self._confirm_session()
        try:
            if len(records) > 1:
                await self._chain.run_attempt(self._deliver_with_crash_guard, records, first, batch=records)
            elif self._commits.counts_delivery(TopicPartition(first.topic, first.partition), first.offset):
                # The partition's previous member died, maybe of this record. Only a record that is alone can be blamed,
                # so only its deliveries count towards `delivery_limit`.
                await self._chain.run_attempt(self._deliver_counted, first, first)
            else:
                await self._chain.run_attempt(self._deliver, first, first)
            if self._send_memory.size:  # also those that are done without a call
                self._send_memory.forget(records)
        finally:
            if self._buffer is not None:
                self._buffer.finished.set()  # wakes the task that commits

    # --- one call ------------------------------------------------------------------------------------------------

    async def _deliver_with_crash_guard(self, records: list[ConsumerRecord], span: Any) -> None:
        """Call the handler with a batch. If the partition's previous member died, first commit where this batch ends.

        The batch may kill this process, too. The next member then finds its last offset in the metadata of the commit,
        and handles the records up to there one at a time, to find the faulty one.
        """
        partition = TopicPartition(records[0].topic, records[0].partition)
        async with self._commits.note_running_batch(partition, records[0].offset, records[-1].offset):
            await self._deliver_all(records, span)

    async def _deliver(self, record: ConsumerRecord, span: Any) -> None:
        """Deliver a single record as a batch of one."""
        await self._deliver_all([record], span)

    async def _deliver_all(self, records: list[ConsumerRecord], span: Any) -> None:
        """Call the handler with the records that can be decoded. Raises `NotDone` with those that must run again."""
        self._handler.check_threads()  # raises if too many timed-out calls still run
        left = LeftRecords(self._choose_key)
        batch = await self._decode_all(records, span, left)
        if batch:
            sends = self._send_memory.begin([stored for stored, _ in batch])
            call = await self._call_handler(batch, sends)
            await self._plan_repetition(call, left)
            succeeded = await self._settle_records(call, left)
            self._keep_successes(call, succeeded, left)
            sends.end_batch(left.offsets)
            if error := call.error or next((record.error for record in call.records if record.error), None):
                record_error(span, error)
        left.raise_if_any()

    async def _decode_all(self, records: list[ConsumerRecord], span: Any, left: LeftRecords) -> list[Decoded]:
        """Return the records for the handler. Add an undecodable one that waits to `left`, with the rest of its key."""
        batch: list[Decoded] = []
        for record in records:
            if left.is_held_back(record):
                left.add(record)
                continue
            try:
                handler_and_record = await self._decoder.decode(record, span)
            except NotDone as not_done:
                left.add_wait(not_done.failures[0])
                continue
            if handler_and_record is not None:  # otherwise it is done without a handler
                _, decoded = handler_and_record
                batch.append((record, decoded))
        return batch

    async def _call_handler(self, batch: list[Decoded], sends: CallSends) -> EndedCall:
        """Call the handler once, and catch its exception."""
        group = self._subscription.group
        records = begin_records(batch, self._subscription.topic.name, group, FailedKeys(self._choose_key))
        # With `exactly_once`, `results` collects what the handler sends, for the next transaction.
        results = None if self._buffer is None else BatchResults(self._sender, self._buffer, records)
        sender = results or self._sender
        context = BatchContext(records, group, sender.send, self._sender.app)
        values = [decoded.value for _, decoded in batch]
        returned: dict[BatchRecord, Any] = {}
        handled = records
        batch_error = None
        began = self._outages.begin_call(self._handler)
        earlier_inbox_skips = self._counts.inbox_skipped
        try:
            with fork_scope():  # what the handler gives Sentry about one record must not stick to the others
                if self._database_watch is None:
                    outcome = await self._handler.run(values, context, results, sends)
                else:
                    run_handler = partial(self._handler.run, values, context, results, sends)
                    outcome = await self._database_watch.call(records[0]._stored, run_handler)
            if self._has_inbox:  # it has stored the results, and returns the records that it has not skipped
                handled = () if outcome is SKIPPED else outcome
            else:
                returned = self._result_matcher.match(records, outcome)
            if results is not None:
                results.close()
                await self._dry_run_shared_sends(results, records)
        except Exception as error:
            batch_error = error
            returned = {}
        finally:
            end_records(records)
            if results is not None:
                results.close()
        if batch_error is not None or any(record.error is not None for record in records):
            sends.remember()  # before a record leaves for a retry topic
        # An inbox skips duplicates. A call that has skipped work does not show that an outage is over.
        shows_success = batch_error is None and self._counts.inbox_skipped == earlier_inbox_skips
        return EndedCall(handled, results, returned, batch_error, began, shows_success)

    # --- an exception of the handler -----------------------------------------------------------------------------

    async def _plan_repetition(self, call: EndedCall, left: LeftRecords) -> None:
        """If the handler has raised, decide whether that fails its records, and in which parts they run again."""
        error = call.error
        if error is None:
            self._note_call(has_raised=False)
            return
        if self._has_inbox and any(record.error is not None for record in call.records):
            self._note_call(has_raised=False)  # only to roll back
            self._isolate_failure(call.records, left)
            return
        is_outage = await self._outages.may_be_outage(error)
        if not is_outage:
            self._note_call(has_raised=True)
        suspects = [record for record in call.records if record.error is None]  # the others have errors of their own
        if len(call.records) == 1:
            _fail_all(suspects, error)
        elif suspects and not is_outage:  # in an outage, the executor goes on with single records
            left.split([record._stored for record in suspects])
            if self._must_wait_together(suspects, error):
                _fail_all(suspects, error)
            else:
                arguments = (self._handler.name, len(call.records), format_reason(error))
                self._chain.failure_log.add(log, logging.INFO, error, SPLIT, *arguments)

    def _isolate_failure(self, records: Sequence[BatchRecord], left: LeftRecords) -> None:
        """Take back the failures in a transaction with several records, and let the first failed one run alone."""
        if len(records) == 1:
            return
        errors = {index: record.error for index, record in enumerate(records) if record.error is not None}
        first_index = min(errors)
        left.isolate([record._stored for record in records], first_index, splits_rest=len(errors) > 1)
        for record in records:
            record.error = None
        arguments = (self._handler.name, len(records), format_reason(errors[first_index]))
        self._chain.failure_log.add(log, logging.INFO, errors[first_index], ISOLATED, *arguments)

    def _must_wait_together(self, records: Sequence[BatchRecord], error: Exception) -> bool:
        """Return whether all records of a call use an attempt, because its halves must not run at once.

        A timeout does not undo the work, which may go on in a thread or in the database. So further calls would do it a
        second time. Only records that are being retried anyway run again at once, and only while no timed-out call
        still runs, or ever more threads would hang. With an inbox, the work of a call that has ended is rolled back.
        """
        if not isinstance(error, TimeoutError):
            return False
        if self._chain.threads.late_call_count > 0:
            return True
        return not self._has_inbox and all(record.attempt == 1 for record in records)

    # --- the fate of each record ---------------------------------------------------------------------------------

    async def _settle_records(self, call: EndedCall, left: LeftRecords) -> list[BatchRecord]:
        """Send the results, deal with the failed records, and return those that have succeeded, in their order.

        Each round takes the records of each key up to its first failure. The later ones follow in the next round if
        that record has left for a retry or dead-letter topic. If it waits, they are added to `left`, too.
        """
        succeeded: list[BatchRecord] = []
        unsettled: Sequence[BatchRecord] = call.records
        while unsettled:
            await self._send_results(call, unsettled)
            if call.results is not None and call.error is None:
                await self._dry_run_own_sends(call.results, unsettled)
            current, later = self._cut_after_failures(unsettled)
            succeeded += [record for record in current if record.error is None]
            await self._settle_failures(call, current, left)
            unsettled = []
            for record in later:
                if left.is_held_back(record._stored):
                    left.add(record._stored)
                elif record._is_put_off:  # an inbox has kept the handler from doing its work
                    left.add_failed(record._stored)
                else:
                    unsettled.append(record)
        return sorted(succeeded, key=lambda record: record._stored.offset)

    def _cut_after_failures(self, records: Sequence[BatchRecord]) -> tuple[Sequence[BatchRecord], list[BatchRecord]]:
        """Return the records of each key up to and including its first failed one, and all the others."""
        if all(record.error is None for record in records):
            return records, []
        current = []
        later = []
        failed_keys: set[Key] = set()
        for record in records:
            key = self._choose_key(record._stored)
            if key in failed_keys:
                later.append(record)
                continue
            current.append(record)
            if record.error is not None:
                failed_keys.add(key)
        return current, later

    async def _settle_failures(self, call: EndedCall, records: Sequence[BatchRecord], left: LeftRecords) -> None:
        """Let each failed one of these records wait, or send it away. No key has more than one, which is its last."""
        is_void = call.is_void
        judged = []
        for record in records:
            if record.error is None and is_void:
                left.add(record._stored)
            elif record.error is not None and left.has_earlier(record._stored) and self._would_wait(record):
                left.add_failed(record._stored)  # it cannot wait in front of its key yet, so its failure does not count
            else:
                judged.append(record)
        waits = await self._outages.judge_batch(self._handler, judged, call.began, shows_success=call.shows_success)
        outage_offsets = {wait.record.offset for wait in waits}
        failed = [record for record in judged if record.error is not None]
        waits += await self._retry_or_give_up_all(
            [record for record in failed if record._stored.offset not in outage_offsets]
        )
        for wait in waits:
            left.add_wait(wait)

    def _would_wait(self, record: BatchRecord) -> bool:
        """Return whether a failed record has another attempt, for which it waits in its place."""
        return bool(self._subscription.retry.keep_order) and self._failed_attempts.has_next_attempt(_describe(record))

    async def _retry_or_give_up_all(self, records: Sequence[BatchRecord]) -> list[Failure]:
        """Give each failed record its next attempt, or make it a dead letter. Return how those must wait that stay."""
        if not records:
            return []
        subscription = self._subscription
        waits = []

        async def retry(failed: FailedRecord) -> None:
            with LogFields(describe_record, failed.record, subscription.topic.name, subscription.group):
                if wait := await self._failed_attempts.retry_or_give_up(failed):
                    waits.append(wait)

        await self._confirm_session()
        # Error trackers report an exception object only once, so each further record gets a copy of its error.
        first, *others = map(_describe, records)
        others = [failed._replace(error=_copy_error(failed.error)) for failed in others]
        await _send_concurrently(map(retry, [first, *others]))
        return waits

    def _keep_successes(self, call: EndedCall, records: Sequence[BatchRecord], left: LeftRecords) -> None:
        """Count the records of a call that have not failed. With `exactly_once`, give their results to the buffer.

        If the call is void, they run again instead.
        """
        if not records or call.error is not None:
            return
        if call.is_void:
            for record in records:
                left.add(record._stored)
            left.keep_together([record._stored for record in records])
            return
        if call.results is not None:
            call.results.move_to_buffer(records)
        function = self._functions.names[self._handler]
        self._counts.handled += len(records)
        self._problems.success_counts[function] += len(records)
        if self._problems.has_any:  # take their earlier failures off the list of problems
            for record in records:
                origin = find_earlier_attempts(record._stored, self._subscription.topic.name)
                self._problems.forget(function, (origin.partition, origin.offset))

    # --- results -------------------------------------------------------------------------------------------------

    async def _send_results(self, call: EndedCall, records: Sequence[BatchRecord]) -> None:
        """Send what the handler has returned for these records to the topic `to`, each result with its record's key.

        A result that is rejected fails its record. The results of a key are sent only up to its first failed record.
        """
        topic = self._subscription.options["to"]
        if topic is None or not call.returned:
            return
        await self._confirm_session()
        failed_keys: set[Key] = set()
        for chunk in itertools.batched(records, SENDS_AT_ONCE, strict=False):
            queued = {} if call.results is not None else await self._queue_results(call, chunk, topic, failed_keys)
            try:
                for record in chunk:
                    key = self._choose_key(record._stored)
                    if key not in failed_keys and record.error is None and record in call.returned:
                        await self._send_result(call, record, topic, queued.pop(record, None))
                    if record.error is not None:
                        failed_keys.add(key)
            finally:
                for result in queued.values():  # they have failed with an earlier one, or this task is cancelled
                    result.forget()

    async def _queue_results(
        self, call: EndedCall, records: Sequence[BatchRecord], topic: str, failed_keys: set[Key]
    ) -> dict[BatchRecord, QueuedResult]:
        """Give the producer as many results as it takes at once, so that they travel together. Return these."""
        queued = {}
        newest: dict[Key, QueuedResult] = {}
        stopped_keys = set(failed_keys)
        for record in records:
            key = self._choose_key(record._stored)
            if record.error is not None:
                stopped_keys.add(key)
            if key in stopped_keys or record not in call.returned:
                continue
            result = None
            with contextlib.suppress(Exception):  # it is raised again when the result is sent alone
                result = await self._sender.queue_result(topic, call.returned[record], record.key, newest.get(key))
            if result is None:
                stopped_keys.add(key)
            else:
                queued[record] = result
                newest[key] = result
        self._sender.stop_gathering(topic)
        return queued

    async def _send_result(self, call: EndedCall, record: BatchRecord, topic: str, queued: QueuedResult | None) -> None:
        """Wait until the result of a record is stored, or fail the record. Unless it is `queued`, send it first."""
        value = call.returned.pop(record)
        sender = self._sender if call.results is None else call.results.results_of(record)
        try:
            if queued is None or not await queued.wait():
                await sender.send(topic, value, key=record.key)
        except Exception as error:
            record._fail_after_call(error)

    async def _dry_run_shared_sends(self, results: BatchResults, records: Sequence[BatchRecord]) -> None:
        """Raise `DeliveryError` if a dry run is needed, and the broker rejects a send outside of `with record:`."""
        assert self._buffer is not None
        if results.has_sends_outside_blocks and any(self._buffer.needs_dry_run(record._stored) for record in records):
            await self._buffer.dry_run(results)

    async def _dry_run_own_sends(self, results: BatchResults, records: Sequence[BatchRecord]) -> None:
        """Fail the first record of each key that needs a dry run, and has a result that the broker rejects."""
        assert self._buffer is not None
        if not any(self._buffer.needs_dry_run(record._stored) for record in records):
            return
        failed_keys: set[Key] = set()
        for record in records:
            key = self._choose_key(record._stored)
            if record.error is None and key not in failed_keys and self._buffer.needs_dry_run(record._stored):
                try:
                    await self._buffer.dry_run(results.results_of(record))
                except KafkaError as error:
                    record._fail_after_call(error)
            if record.error is not None:
                failed_keys.add(key)


def _describe(record: BatchRecord) -> FailedRecord:
    """Return a record that has failed as `FailedAttempts` takes it."""
    assert record.error is not None
    return FailedRecord(record._stored, record.attempt, record.error)


def _fail_all(records: Iterable[BatchRecord], error: Exception) -> None:
    """Fail records with the exception of their call."""
    for record in records:
        record._fail_after_call(error)


def _copy_error(error: Exception) -> Exception:
    """Return a copy of an exception with its traceback, or the exception itself if copying fails or changes it.

    One exception can fail all records of a batch. Error trackers report each exception object only once, so each record
    needs an object of its own.
    """
    with contextlib.suppress(Exception):
        duplicate = copy.copy(error)
        if str(duplicate) == str(error):
            for name in ("__traceback__", "__context__", "__cause__", "__suppress_context__"):
                setattr(duplicate, name, getattr(error, name))
            # Like the original, it is logged with its context variables, and its frames are freed after the attempt.
            release_after_attempt(duplicate, find_bound_variables(error))
            return duplicate
    return error


async def _send_concurrently(sends: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the sends in chunks of `SENDS_AT_ONCE`, beginning them in order. After a chunk, raise its first error."""
    remaining = iter(sends)
    while chunk := list(itertools.islice(remaining, SENDS_AT_ONCE)):
        for result in await asyncio.gather(*chunk, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
