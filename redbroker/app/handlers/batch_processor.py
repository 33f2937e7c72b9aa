"""Handles a batch of records with one call of the handler. Each record then has the fate that `processor.py` describes.

    decode each ──► handler(values) ──► send the results to `to` ──► store the failed records again

The handler fails all records if it raises, and single ones with `BatchRecord.fail`. The batch is done as a whole, so no
commit ends within it, unless a record that cannot be decoded stops the app.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
from collections.abc import Coroutine, Iterable
from typing import Any

from redbroker.app.calls.log_fields import LogFields, of_record
from redbroker.app.handlers.batch_context import BatchContext, BatchRecord
from redbroker.app.handlers.batch_results import BatchResults
from redbroker.app.handlers.processor import RecordProcessor
from redbroker.base.types import TopicPartition
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord

SENDS_AT_ONCE = 500

Decoded = tuple[ConsumerRecord, ConsumerRecord]
"""A record as it is stored, and with the types of its topic."""


class BatchProcessor(RecordProcessor):
    """Processes the batches of one subscription."""

    async def process_batch(self, records: list[ConsumerRecord]) -> None:
        """Return when all these records of one partition are done. Raises if the subscription must stop."""
        first = records[0]
        subscription = self._subscription
        if len(records) == 1:  # `delivery_limit` applies only to a record that is alone
            await self.process(first)
            return
        if subscription.topic.has_schemas:
            await subscription.topic.load_schemas(records)
        await self._confirm_session()
        try:
            await self._chain.attempt(self._deliver_marked, records, first, batch=records)
        finally:
            if self._buffer is not None:
                self._buffer.finished.set()

    # --- inside --------------------------------------------------------------------------------------------------

    async def _deliver_marked(self, records: list[ConsumerRecord], span: Any) -> None:
        partition = TopicPartition(records[0].topic, records[0].partition)
        async with self._commits.batch_delivery(partition, records[0].offset, records[-1].offset):
            await self._deliver_all(records, span)

    async def _deliver(self, record: ConsumerRecord, span: Any) -> None:
        await self._deliver_all([record], span)

    async def _deliver_all(self, records: list[ConsumerRecord], span: Any) -> None:
        self._handler.check_threads()
        batch: list[Decoded] = []
        stop: tuple[ConsumerRecord, Exception] | None = None
        for record in records:
            try:
                found = await self._decode(record, span)
            except Exception as error:
                stop = record, error
                break
            if found is not None:
                batch.append((record, found[1]))
        while batch:  # each call that must be repeated has failed a record
            batch = await self._call(batch, span)
        if stop is not None:  # a user who skips this record must not skip those before it
            self.stopped_at[TopicPartition(stop[0].topic, stop[0].partition)] = stop[0].offset
            raise stop[1]

    async def _call(self, batch: list[Decoded], span: Any) -> list[Decoded]:
        """Call the handler once. Returns the records for which the call must be repeated."""
        topic = self._subscription.topic.name
        group = self._subscription.group
        records = tuple(BatchRecord(decoded, topic, group) for _, decoded in batch)
        for record, (stored, _) in zip(records, batch, strict=True):
            record._stored = stored
        results = None if self._buffer is None else BatchResults(self._sender, self._buffer, records)
        context = BatchContext(records, group, (results or self._sender).send, self._sender.app)
        raised = None
        try:
            try:
                returned = await self._handler.run([decoded.value for _, decoded in batch], context, results)
            finally:
                for record in records:
                    record.has_ended = True
                if results is not None:
                    results.close()
            if self._subscription.to is not None and returned is not None:
                await self._send_results(self._subscription.to, records, returned, results)
        except Exception as error:
            raised = error
        failed = [
            (stored, record.attempt, failure)
            for (stored, _), record in zip(batch, records, strict=True)
            if (failure := raised if record.error is None else record.error) is not None
        ]
        if failed:
            await self._retry_all(failed)
            record_error(span, failed[0][2])
        if raised is not None:
            return []
        if results is not None:
            if failed and results.records:  # they may contain results of the failed records
                return [each for each, record in zip(batch, records, strict=True) if record.error is None]
            results.keep()
        self._counts.handled += len(batch) - len(failed)
        return []

    async def _send_results(
        self, to: str, records: tuple[BatchRecord, ...], returned: Any, results: BatchResults | None
    ) -> None:
        """Send each result with the key of its record. If one is rejected, only its record fails."""
        if not isinstance(returned, list | tuple) or len(returned) != len(records):
            found = f"{len(returned)} results" if isinstance(returned, list | tuple) else type(returned).__name__
            raise TypeError(
                f"{self._handler.name} returned {found} for {len(records)} records. Fix: return a list with one result"
                " or None for each record, or send with ctx.send(…)."
            )

        async def send(record: BatchRecord, value: Any) -> None:
            try:
                await (self._sender if results is None else results.of(record)).send(to, value, key=record.key)
            except Exception as error:
                record.error = error

        await self._confirm_session()
        pairs = zip(records, returned, strict=True)
        await together(send(record, value) for record, value in pairs if value is not None and record.error is None)

    async def _retry_all(self, failed: list[tuple[ConsumerRecord, int, Exception]]) -> None:
        """`_retry` each record after its attempt."""

        async def retry(record: ConsumerRecord, attempt: int, error: Exception) -> None:
            with LogFields(of_record, record, self._subscription.topic.name, self._subscription.group):
                await self._retry(record, attempt, error)

        await self._confirm_session()
        if self._subscription.dlq is None:  # if the app stops, each restart would store the other copies again
            for record, attempt, error in failed:
                if not self._subscription.retry.again(attempt, error):
                    await retry(record, attempt, error)
        await together(itertools.starmap(retry, [failed[0], *((*each[:2], _copy(each[2])) for each in failed[1:])]))


def _copy(error: Exception) -> Exception:
    """Trackers count an exception object once, but it can fail many records. Not every class has a true copy."""
    with contextlib.suppress(Exception):
        if str(same := copy.copy(error)) == str(error):
            for name in ("__traceback__", "__context__", "__cause__", "__suppress_context__"):
                setattr(same, name, getattr(error, name))
            return same
    return error


async def together(sends: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Begin the sends in order, without waiting for each reply. Raises the first error."""
    remaining = iter(sends)
    while some := list(itertools.islice(remaining, SENDS_AT_ONCE)):
        for result in await asyncio.gather(*some, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
