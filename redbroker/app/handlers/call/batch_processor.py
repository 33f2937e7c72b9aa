"""Handles a batch of records with one call of the handler. Each record then has the fate that `processor.py` describes.

    decode each ──► handler(values) ──► send the results to `to` ──► store the failed records again

The handler fails all records if it raises, and single ones with `BatchRecord.fail`. Before its exception makes dead
letters, `batch_parts.py` finds the records that cause it. Records that an outage may have failed are not done, and run
again in other batches.
"""

import asyncio
import contextlib
import copy
import itertools
import logging
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from redbroker.app.calls.after_set import read_after_set_ids
from redbroker.app.calls.attempt_errors import find_bound_variables, release_after_attempt
from redbroker.app.calls.log_fields import LogFields, describe_record
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.calls.sentry_scopes import fork_scope
from redbroker.app.handlers.batch_context import BatchContext, BatchRecord, Decoded, begin_records, end_records
from redbroker.app.handlers.call.batch_parts import BatchParts
from redbroker.app.handlers.call.batch_results import BatchResults
from redbroker.app.handlers.call.failed_attempts import FailedRecord
from redbroker.app.handlers.call.processor import CallParts, Processor
from redbroker.app.handlers.order.partition_work import NotDone
from redbroker.app.sending.result_buffer import Source
from redbroker.base.folded_log import Reminders
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.failure_headers import find_earlier_attempts
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord

log = logging.getLogger(__name__)

SENDS_AT_ONCE = 500
SPLIT = "%s has failed with %d records, and is called with halves of them, to find those that fail: %s"
RETURNED_NONE = (
    "%s returned None, so its batch is done without results for %s. Fix: return a list with one result or None for each"
    " record."
)


@dataclass(frozen=True, slots=True)
class BatchAttempt:
    """One attempt at a batch. It has several calls of the handler if the batch is split to find its bad records."""

    span: Any
    parts: BatchParts = field(default_factory=BatchParts)
    """The records with which the handler must still be called."""
    dead_letters: list[FailedRecord] = field(default_factory=list)
    """The records that have failed for the last time. They are stored after the last call."""


class EndedCall(NamedTuple):
    """One call of a batch handler, which has `returned` something or raised `error`."""

    records: tuple[BatchRecord, ...]
    results: BatchResults | None
    """What the handler has sent, with `exactly_once`."""
    returned: Any
    error: Exception | None
    not_done: NotDone | None
    """The records that an outage may have failed, if there are any. They run again, and use no attempt."""

    @property
    def outage_offsets(self) -> set[int]:
        """The offsets of the records in `not_done`."""
        return set() if self.not_done is None else self.not_done.offsets


class BatchProcessor(Processor):
    """Processes the batches of one subscription.

    restart_call_timer  called before a task calls the handler once more, so that it does not count as stuck
    """

    def __init__(self, parts: CallParts, *, restart_call_timer: Callable[[], None]) -> None:
        super().__init__(parts)
        self._handler = parts.functions.first
        self._restart_call_timer = restart_call_timer
        self._reminders = Reminders(log)

    async def process(self, records: list[ConsumerRecord]) -> None:
        """Wait until these records of one partition may run, handle them, and return when all are done.

        Raises `NotDone` if some must run again. Any other exception stops the subscription.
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
        finally:
            if self._buffer is not None:
                self._buffer.finished.set()  # wakes the task that commits

    # --- one attempt ---------------------------------------------------------------------------------------------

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
        """Call the handler with the records that can be decoded, and again with parts of them as long as needed.

        Raises `NotDone` with the records that must run again: those that wait for an outage to end, and those that the
        handler has not got. If an undecodable record must stop the subscription, the batch ends before it. It then
        raises as the first of the next batch, so that all before it are committed.
        """
        self._handler.check_threads()  # raises if too many timed-out calls still run
        batch, undecoded_records = await self._decode_all(records, span)
        attempt = BatchAttempt(span)
        not_done = None
        try:
            if batch:
                await self._handle_part(batch, attempt)
            while attempt.parts.remaining:
                await self._handle_next_part(attempt)
        except NotDone as raised:
            not_done = raised
        # Store the dead letters only now: so they keep their order, and a cancelled batch does not store them twice.
        if attempt.dead_letters:
            await self._retry_or_give_up_all(sorted(attempt.dead_letters, key=lambda failure: failure.record.offset))
        if not_done is not None:
            uncalled_records = itertools.chain(*attempt.parts.remaining)
            raise NotDone(not_done.failures, [*not_done.others, *uncalled_records, *undecoded_records])
        if undecoded_records:
            raise NotDone([], undecoded_records)

    async def _decode_all(self, records: list[ConsumerRecord], span: Any) -> tuple[list[Decoded], list[ConsumerRecord]]:
        """Decode records until one must stop the subscription. Return those for the handler, and the undecoded rest.

        If that is the first record, raise its error. Records that are done without a handler are in neither list.
        """
        batch: list[Decoded] = []
        for index, record in enumerate(records):
            try:
                handler_and_record = await self._decoder.decode(record, span)
            except Exception:
                if index == 0:
                    raise
                return batch, records[index:]
            if handler_and_record is not None:
                _, decoded = handler_and_record
                batch.append((record, decoded))
        return batch, []

    async def _handle_next_part(self, attempt: BatchAttempt) -> None:
        """Take the next part of a split batch, and handle it. It is decoded anew, because a call may change values."""
        records = attempt.parts.remaining.popleft()
        await self._confirm_session()
        self._restart_call_timer()
        batch, undecoded_records = await self._decode_all(records, attempt.span)
        attempt.parts.repeat(undecoded_records)  # they become the next part, whose first record raises its error
        if batch:
            fields = LogFields(describe_record, records[0], self._subscription.topic.name, self._subscription.group)
            fields.after_set_ids = read_after_set_ids(records)  # a header that the handler's sends must pass on
            with fields:
                await self._handle_part(batch, attempt)

    # --- one call ------------------------------------------------------------------------------------------------

    async def _handle_part(self, batch: list[Decoded], attempt: BatchAttempt) -> None:
        """Call the handler once, send its results, and retry the records that have failed.

        Add the records that need another call to `attempt.parts`, and those that have failed for the last time to
        `attempt.dead_letters`. Raises `NotDone` if an outage may have failed some.
        """
        call = await self._call_handler(batch)
        attempt.parts.note_call(has_raised=call.error is not None)
        batch_error = call.error
        split_records = []
        if batch_error is None:
            batch_error = await self._try_to_send_results(call)
        elif attempt.parts.may_split:
            split_records = self._choose_records_to_split(call, batch_error)
            attempt.parts.split(split_records)

        # A failure uses an attempt, unless its record runs again anyway: in a half of the batch, or after an outage.
        failures = _collect_failures(call.records, batch_error)
        split_offsets = {record.offset for record in split_records}
        repeated_offsets = split_offsets | call.outage_offsets
        counted_failures = [failure for failure in failures if failure.record.offset not in repeated_offsets]
        await self._retry_or_collect(counted_failures, attempt.dead_letters)
        if failures:
            record_error(attempt.span, failures[0].error)

        if call.not_done is None:  # no record waits for an outage to end
            if batch_error is None:
                self._keep_successes(call, failures, attempt.parts)
            elif split_records:
                log.info(SPLIT, self._handler.name, len(batch), format_reason(batch_error))
            return
        if call.results is None:  # without `exactly_once`, the successful records are done
            self._count_handled(call.records, failures)
            raise call.not_done
        # With `exactly_once`, the successful records run again, too, so that all results are stored in their order.
        split_or_failed_offsets = split_offsets | {failure.record.offset for failure in counted_failures}
        repeated_records = [stored for stored, _ in batch if stored.offset not in split_or_failed_offsets]
        raise NotDone(call.not_done.failures, repeated_records)

    async def _call_handler(self, batch: list[Decoded]) -> EndedCall:
        """Call the handler once, catch its exception, and find out which records an outage may have failed."""
        group = self._subscription.group
        records = begin_records(batch, self._subscription.topic.name, group)
        # With `exactly_once`, `results` collects what the handler sends, for the next transaction.
        results = None if self._buffer is None else BatchResults(self._sender, self._buffer, records)
        sender = results or self._sender
        context = BatchContext(records, group, sender.send, self._sender.app)
        values = [decoded.value for _, decoded in batch]
        returned = None
        batch_error = None
        call = self._outages.begin_call(self._handler)
        earlier_inbox_skips = self._counts.inbox_skipped
        try:
            with fork_scope():  # a Sentry scope for each call, because a split batch has several
                returned = await self._handler.run(values, context, results)
        except Exception as error:
            batch_error = error
        finally:
            end_records(records)
            if results is not None:
                results.close()
        # The option `inbox` skips duplicates. A call that has skipped work does not show that an outage is over.
        has_skipped = self._counts.inbox_skipped != earlier_inbox_skips
        not_done = await self._outages.judge_batch(self._handler, records, call, batch_error, has_skipped=has_skipped)
        return EndedCall(records, results, returned, batch_error, not_done)

    def _keep_successes(self, call: EndedCall, failures: Sequence[FailedRecord], parts: BatchParts) -> None:
        """Count the records of a call that have not failed. With `exactly_once`, give their results to the buffer.

        What the handler has sent outside of `with record:` may stem from a failed record. If there are such sends and
        failures, drop all results instead, and let the next call have the records that have not failed.
        """
        results = call.results
        if results is not None:  # with `exactly_once`
            if failures and results.has_sends_outside_blocks:
                parts.repeat([record._stored for record in call.records if record.error is None])
                return
            stored_records = [record._stored for record in call.records]
            results.move_successes_to_buffer(Source(stored_records, partial(self._fail_rejected, results)))
        self._count_handled(call.records, failures)

    def _count_handled(self, records: Sequence[BatchRecord], failures: Sequence[FailedRecord]) -> None:
        """Count the successful records of a call, and take their earlier failures off the list of problems."""
        count = len(records) - len(failures)
        function = self._functions.names[self._handler]
        self._counts.handled += count
        self._problems.success_counts[function] += count
        if not self._problems.has_any:
            return
        failed_offsets = {failure.record.offset for failure in failures}
        for record in records:
            if record._stored.offset not in failed_offsets:
                origin = find_earlier_attempts(record._stored, self._subscription.topic.name)
                self._problems.forget(function, (origin.partition, origin.offset))

    def _choose_records_to_split(self, call: EndedCall, error: Exception) -> list[ConsumerRecord]:
        """Return the records that the handler's `error` would make dead letters, although they may not be its cause.

        The handler is then called with halves of them, to find those that fail.
        """
        # A timeout does not undo the work, which may go on in a thread or in the database. So further calls would do it
        # a second time. Only a record that was retried already may run again, and only while no timed-out call still
        # runs, or ever more threads would hang.
        is_timeout = isinstance(error, TimeoutError)
        if len(call.records) == 1 or (is_timeout and self._chain.threads.late_call_count > 0):
            return []
        outage_offsets = call.outage_offsets
        chosen = []
        for record in call.records:
            if is_timeout and record.attempt == 1:
                continue
            if record.error is not None or record._stored.offset in outage_offsets:  # its own failure is known
                continue
            if self._becomes_dead_letter(FailedRecord(record._stored, record.attempt, error)):
                chosen.append(record._stored)
        return chosen

    # --- results -------------------------------------------------------------------------------------------------

    async def _try_to_send_results(self, call: EndedCall) -> Exception | None:
        """Send what the handler has returned, if the option `to` is set. Return an error that fails the whole batch."""
        topic = self._subscription.options["to"]
        if topic is None:
            return None
        try:
            await self._send_results(topic, call)
        except Exception as error:
            return error
        return None

    async def _send_results(self, topic: str, call: EndedCall) -> None:
        """Send each value that the handler has returned to `topic`, with the key of its record.

        If one is rejected, only its record fails. Raises TypeError unless there is one value for each record.
        """
        records = call.records
        returned = call.returned
        results = call.results
        if returned is None:
            if any(record.error is None for record in records):
                self._reminders.warn(RETURNED_NONE, self._handler.name, topic)
            return
        if not isinstance(returned, list | tuple) or len(returned) != len(records):
            description = f"{len(returned)} results" if isinstance(returned, list | tuple) else type(returned).__name__
            raise TypeError(
                f"{self._handler.name} returned {description} for {len(records)} records. Fix: return a list with one"
                " result or None for each record, or send with ctx.send(…)."
            )

        async def send(record: BatchRecord, value: Any) -> None:
            try:
                sender = self._sender if results is None else results.results_of(record)
                await sender.send(topic, value, key=record.key)
            except Exception as error:
                record._fail_by_result(error)

        await self._confirm_session()
        pairs = zip(records, returned, strict=True)
        await _send_concurrently(
            send(record, value) for record, value in pairs if value is not None and record.error is None
        )

    async def _fail_rejected(self, results: BatchResults, rejected: RejectedRecords) -> None:
        """Fail records after their handler has returned, because the broker has rejected one of their `results`.

        The buffer of `exactly_once` calls this during a transaction.
        """
        if failures := _collect_failures(results.withdraw(rejected), batch_error=None):
            await self._retry_or_give_up_all(failures)

    # --- failures ------------------------------------------------------------------------------------------------

    def _becomes_dead_letter(self, failure: FailedRecord) -> bool:
        """Return whether a failed record has no further attempt, and there is a dead-letter topic for it."""
        return not self._failed_attempts.has_next_attempt(failure)

    async def _retry_or_collect(self, failures: list[FailedRecord], dead_letters: list[FailedRecord]) -> None:
        """Add the failed records that become dead letters to `dead_letters`, and retry the others."""
        retries = []
        for failure in failures:
            if self._becomes_dead_letter(failure):
                dead_letters.append(failure)
            else:
                retries.append(failure)
        if retries:
            await self._retry_or_give_up_all(retries)

    async def _retry_or_give_up_all(self, failures: list[FailedRecord]) -> None:
        """Send each failed record to its retry or dead-letter topic. Raises the error of one that has neither."""
        subscription = self._subscription

        async def retry(failure: FailedRecord) -> None:
            with LogFields(describe_record, failure.record, subscription.topic.name, subscription.group):
                await self._failed_attempts.retry_or_give_up(failure)

        await self._confirm_session()
        # Error trackers report an exception object only once, so each further record gets a copy of its error.
        first, *others = failures
        others = [failure._replace(error=_copy_error(failure.error)) for failure in others]
        await _send_concurrently(map(retry, [first, *others]))


def _collect_failures(records: Iterable[BatchRecord], batch_error: Exception | None) -> list[FailedRecord]:
    """Return the records that have failed: with their own error, or else with that of the whole batch."""
    failures = []
    for record in records:
        error = batch_error if record.error is None else record.error
        if error is not None:
            failures.append(FailedRecord(record._stored, record.attempt, error))
    return failures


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
