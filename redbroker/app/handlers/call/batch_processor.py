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
from collections import defaultdict
from collections.abc import Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from redbroker.app.calls.after_set import read_after_set_ids
from redbroker.app.calls.attempt_errors import find_bound_variables, release_after_attempt
from redbroker.app.calls.log_fields import LogFields, describe_record
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.calls.sentry_scopes import fork_scope
from redbroker.app.handlers.batch_context import BatchContext, BatchRecord
from redbroker.app.handlers.call.batch_parts import BatchParts
from redbroker.app.handlers.call.batch_results import BatchResults
from redbroker.app.handlers.call.processor import RecordProcessor
from redbroker.app.handlers.order.partition_work import NotDone
from redbroker.app.sending.result_buffer import Source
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

Decoded = tuple[ConsumerRecord, ConsumerRecord]
"""A record as it is stored, and with the types of its topic."""


class FailedRecord(NamedTuple):
    """A record of a batch as it is stored, the number of its attempt, and why that has failed."""

    record: ConsumerRecord
    attempt: int
    error: Exception


class BatchProcessor(RecordProcessor):
    """Processes the batches of one subscription."""

    async def process_batch(self, records: list[ConsumerRecord]) -> None:
        """Handle these records of one partition, and return when all are done. Raises if the subscription must stop."""
        first = records[0]
        subscription = self._subscription
        if len(records) == 1:  # `delivery_limit` applies only to a record that is alone
            await self.process(first)
            return
        if self.key_guard.retry_keys or first.topic != subscription.topic.name:
            await self.key_guard.wait_for_keys(records)
        if subscription.topic.has_schemas:
            await subscription.topic.load_schemas(records)
        await self._confirm_session()
        try:
            await self._chain.run_attempt(self._deliver_marked, records, first, batch=records)
        finally:
            if self._buffer is not None:
                self._buffer.finished.set()

    # --- inside --------------------------------------------------------------------------------------------------

    async def _deliver_marked(self, records: list[ConsumerRecord], span: Any) -> None:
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
        """Decode the records, and call the handler with those that can be decoded.

        If an undecodable record must stop the subscription, it first becomes the beginning of a batch. So the records
        before it are committed.
        """
        self._handler.check_threads()
        batch, left_records = await self._decode_all(records, span)
        parts = BatchParts()
        dead_letters: list[FailedRecord] = []
        not_done = None
        try:
            if batch:
                await self._call_handler(batch, parts, dead_letters, span)
            while parts.remaining:
                await self._call_again(parts.remaining.popleft(), parts, dead_letters, span)
        except NotDone as raised:
            not_done = raised
        # Only now, so that they keep their order, and a batch that is cancelled meanwhile does not store them twice.
        if dead_letters:
            await self._retry_all(sorted(dead_letters, key=lambda failure: failure.record.offset))
        if not_done is not None:
            raise NotDone(not_done.failures, [*not_done.others, *itertools.chain(*parts.remaining), *left_records])
        if left_records:
            raise NotDone([], left_records)

    async def _decode_all(self, records: list[ConsumerRecord], span: Any) -> tuple[list[Decoded], list[ConsumerRecord]]:
        """Return the records for the handler, and those from an undecodable one on that must stop the subscription.

        Raises the error of that record if it is the first.
        """
        batch: list[Decoded] = []
        for index, record in enumerate(records):
            try:
                handler_and_record = await self._decode(record, span)
            except Exception:
                if index == 0:
                    raise
                return batch, records[index:]
            if handler_and_record is not None:
                _, decoded = handler_and_record
                batch.append((record, decoded))
        return batch, []

    async def _call_again(
        self, records: list[ConsumerRecord], parts: BatchParts, dead_letters: list[FailedRecord], span: Any
    ) -> None:
        """Call the handler with a part of a batch. Its values are decoded anew, because a call may change them."""
        await self._confirm_session()
        self._restart_call_timer()
        batch, left_records = await self._decode_all(records, span)
        parts.repeat(left_records)
        if batch:
            fields = LogFields(describe_record, records[0], self._subscription.topic.name, self._subscription.group)
            fields.after_set_ids = read_after_set_ids(records)
            with fields:
                await self._call_handler(batch, parts, dead_letters, span)

    async def _call_handler(
        self, batch: list[Decoded], parts: BatchParts, dead_letters: list[FailedRecord], span: Any
    ) -> None:
        """Call the handler once, send its results, and retry the records that have failed.

        Add the records that need another call to `parts`, and those that have failed for good to `dead_letters`.
        Raises `NotDone` if an outage may have failed some.
        """
        topic = self._subscription.topic.name
        group = self._subscription.group
        records = tuple(BatchRecord(decoded, topic, group) for _, decoded in batch)
        for record, (stored, _) in zip(records, batch, strict=True):
            record._stored = stored
        results = None if self._buffer is None else BatchResults(self._sender, self._buffer, records)
        sender = results or self._sender
        context = BatchContext(records, group, sender.send, self._sender.app)
        values = [decoded.value for _, decoded in batch]
        result_topic = self._subscription.options["to"]
        returned = None
        batch_error = None
        call = self.outages.begin_call(self._handler)
        earlier_skips = self._counts.inbox_skipped
        try:
            with fork_scope():  # an attempt has several calls if its batch is split
                returned = await self._handler.run(values, context, results)
        except Exception as error:
            batch_error = error
        finally:
            for record in records:
                record.has_ended = True
            if results is not None:
                results.close()
        has_skipped = self._counts.inbox_skipped != earlier_skips
        not_done = await self.outages.judge_batch(self._handler, records, call, batch_error, has_skipped=has_skipped)
        left_offsets = set() if not_done is None else not_done.offsets
        parts.note_call(has_raised=batch_error is not None)
        suspects = []
        if batch_error is not None and parts.may_split:
            suspects = self._list_suspects(records, batch_error, left_offsets)
            parts.split(suspects)
        if result_topic is not None and batch_error is None:
            try:
                await self._send_results(result_topic, records, returned, results)
            except Exception as error:
                batch_error = error
        suspect_offsets = {record.offset for record in suspects}
        failures = _collect_failures(records, batch_error)
        left_offsets |= suspect_offsets
        counted_failures = [failure for failure in failures if failure.record.offset not in left_offsets]
        await self._retry_or_collect(counted_failures, dead_letters)
        if failures:
            record_error(span, failures[0].error)
        if not_done is not None:
            if results is None:
                self._count_handled(records, failures)
            else:  # discard all results, so that they are stored in the order of their records
                passed_offsets = suspect_offsets | {failure.record.offset for failure in counted_failures}
                not_done.others = [stored for stored, _ in batch if stored.offset not in passed_offsets]
            raise not_done
        if batch_error is not None:
            if suspects:
                log.info(SPLIT, self._handler.name, len(batch), format_reason(batch_error))
            return
        if results is not None:
            # `results.records` were sent outside of `with record:`, so they may stem from a failed record. Discard all
            # results, and repeat the call with the other records.
            if failures and results.records:
                parts.repeat([record._stored for record in records if record.error is None])
                return
            results.move_to_buffer(Source([stored for stored, _ in batch], partial(self._fail_rejected_of, results)))
        self._count_handled(records, failures)

    def _count_handled(self, records: Sequence[BatchRecord], failures: Sequence[FailedRecord]) -> None:
        """Count the records of a call that are not among its failures."""
        count = len(records) - len(failures)
        function = self._names[self._handler]
        self._counts.handled += count
        self._failures.success_counts[function] += count
        if not self._failures.has_any:
            return
        failed_offsets = {failure.record.offset for failure in failures}
        for record in records:
            if record._stored.offset not in failed_offsets:
                origin = find_earlier_attempts(record._stored, self._subscription.topic.name)
                self._failures.forget(function, (origin.partition, origin.offset))

    def _list_suspects(
        self, records: tuple[BatchRecord, ...], error: Exception, excused_offsets: set[int]
    ) -> list[ConsumerRecord]:
        """Return the records that the handler's error would make dead letters, although another may be its cause."""
        # A timeout does not undo the work, which may go on in a thread or in the database. So further calls would do it
        # a second time. Only a program that retries has accepted that, and none should hang in ever more threads.
        is_timeout = isinstance(error, TimeoutError)
        if len(records) == 1 or (is_timeout and self._chain.threads.late_call_count > 0):
            return []
        suspects = []
        for record in records:
            if is_timeout and record.attempt == 1:
                continue
            is_judged = record.error is not None or record._stored.offset in excused_offsets
            if not is_judged and self._is_dead_letter(FailedRecord(record._stored, record.attempt, error)):
                suspects.append(record._stored)
        return suspects

    def _is_dead_letter(self, failure: FailedRecord) -> bool:
        return self._subscription.dlq is not None and not self._has_next_attempt(*failure)

    async def _retry_or_collect(self, failures: list[FailedRecord], dead_letters: list[FailedRecord]) -> None:
        """Add the failed records that become dead letters to `dead_letters`, and retry the others."""
        retries = []
        for failure in failures:
            if self._is_dead_letter(failure):
                dead_letters.append(failure)
            else:
                retries.append(failure)
        if retries:
            await self._retry_all(retries)

    async def _fail_rejected_of(self, results: BatchResults, rejected: RejectedRecords) -> None:
        """Retry those records of a batch that was done whose results a broker has rejected."""
        if failures := _collect_failures(results.withdraw(rejected), batch_error=None):
            await self._retry_all(failures)

    async def _send_results(
        self, topic: str, records: tuple[BatchRecord, ...], returned: Any, results: BatchResults | None
    ) -> None:
        """Send each value that the handler has returned to `topic`, with the key of its record.

        If one is rejected, only its record fails. Raises TypeError unless there is one value for each record.
        """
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
                record.error = error

        await self._confirm_session()
        pairs = zip(records, returned, strict=True)
        await _send_concurrently(
            send(record, value) for record, value in pairs if value is not None and record.error is None
        )

    async def _retry_all(self, failures: list[FailedRecord]) -> None:
        """Send each failed record to its retry or dead-letter topic. Raises the error of one that has neither."""

        # The exception of a whole batch gets one log line for each number of an attempt.
        sharing_offsets = defaultdict[tuple[int, int], list[int]](list)
        for record, attempt, error in failures:
            sharing_offsets[id(error), attempt].append(record.offset)
        logged_counts = {offsets[0]: len(offsets) for offsets in sharing_offsets.values()}

        async def retry(record: ConsumerRecord, attempt: int, error: Exception) -> None:
            with LogFields(describe_record, record, self._subscription.topic.name, self._subscription.group):
                await self._retry(record, attempt, error, logged_count=logged_counts.get(record.offset, 0))

        await self._confirm_session()
        if self._subscription.dlq is None:
            # Without a dead-letter topic, `retry` raises for a record that has no attempt left, which stops the app.
            # Let it raise before any retry is stored. Otherwise each restart would store those retries again.
            for record, attempt, error in failures:
                if not self._subscription.options["retry"].again(attempt, error):
                    await retry(record, attempt, error)
        first, *others = failures
        others = [failure._replace(error=_copy_error(failure.error)) for failure in others]
        await _send_concurrently(itertools.starmap(retry, [first, *others]))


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
