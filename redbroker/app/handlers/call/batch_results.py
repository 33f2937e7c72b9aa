"""What one call of a batch handler returns for `to`, and what it sends with `exactly_once`.

Such a send within `with record:` belongs to that record, and is discarded if the record fails. Any other one belongs to
the batch. It may be the result of any record, so it can be stored only if no record fails.
"""

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.handlers.batch_context import CURRENT_BLOCK, BatchRecord
from redbroker.app.sending.delayed_job import StoreJob
from redbroker.app.sending.result_buffer import Encoder, ResultBuffer, Results, StoreStatus
from redbroker.base.folded_log import Reminders

if TYPE_CHECKING:
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.client.types import Sent

log = logging.getLogger(__name__)

RETURNED_NONE = (
    "%s returned None, so its batch is done without results for %s. Fix: return a list with one result or None for each"
    " record."
)
NO_RECORD = (
    "With exactly_once=True, a job with delay=, at= or unique= must belong to one record of the batch: the next attempt"
    " may have other records, and could not recognise it. Fix: send it within `with record:`."
)


class ResultMatcher:
    """Assigns what the handler with this name returns to its records. `topic` is the option `to`."""

    def __init__(self, handler_name: str, topic: str | None) -> None:
        self._handler_name = handler_name
        self._topic = topic
        self._reminders = Reminders(log)

    def match(self, records: Sequence[BatchRecord], returned: Any) -> dict[BatchRecord, Any]:
        """Return the result for `to` of each record that has one. Raises TypeError if the list does not fit."""
        if self._topic is None:
            return {}
        if returned is None:
            if any(record.error is None for record in records):
                self._reminders.warn(RETURNED_NONE, self._handler_name, self._topic)
            return {}
        if not isinstance(returned, list | tuple) or len(returned) != len(records):
            description = f"{len(returned)} results" if isinstance(returned, list | tuple) else type(returned).__name__
            raise TypeError(
                f"{self._handler_name} returned {description} for {len(records)} records. Fix: return a list with one"
                " result or None for each record, or send with ctx.send(…)."
            )
        return {record: value for record, value in zip(records, returned, strict=True) if value is not None}


class BatchResults(Results):
    """Collects what one call of a batch handler sends with `exactly_once`, until the transaction stores it.

    What is sent within `with record:` is kept separately for that record. The attribute `records` has the other sends.
    """

    def __init__(self, encoder: Encoder, buffer: ResultBuffer, batch: Sequence[BatchRecord]) -> None:
        super().__init__(encoder, f"{buffer.identify(batch[0].record)}/batch")
        self._buffer = buffer
        self._results_by_record: dict[BatchRecord, Results | None] = dict.fromkeys(batch)

    @property
    def has_sends_outside_blocks(self) -> bool:
        """Whether the handler has sent something outside of `with record:`, which may stem from any record."""
        return bool(self.records)

    def results_of(self, record: BatchRecord) -> Results:
        """Return the collected sends of one record of the batch. They are created on first use.

        The ids of jobs are derived from the position of the original record, so a retry in another batch gets the same
        ids.
        """
        results = self._results_by_record[record]
        if results is None:
            is_in_retry_topic = record.record.topic != record._topic
            origin = record.origin if record.attempt > 1 or is_in_retry_topic else None
            results = Results(self._encoder, self._buffer.identify(record.record, origin))
            self._results_by_record[record] = results
        return results

    async def add(self, record: EncodedRecord) -> Sent:
        """Add a sent record to the results of the current `with record:` block, or else to those of the batch."""
        block_results = self._results_of_current_block()
        if block_results is None:
            return await super().add(record)
        return await block_results.add(record)

    def new_job_id(self) -> str:
        """Return the id for a new job. Within `with record:`, it is derived from that record, not from the batch."""
        block_results = self._results_of_current_block()
        if block_results is None:
            return super().new_job_id()
        job_id = block_results.new_job_id()
        self.job_ids.add(job_id)
        return job_id

    def add_delayed_job(self, record: EncodedRecord, store: StoreJob) -> None:
        """Add a delayed job to the results of the current `with record:` block. Raises RuntimeError outside of it."""
        block_results = self._results_of_current_block()
        if block_results is None:
            raise RuntimeError(NO_RECORD)
        block_results.add_delayed_job(record, store)

    def add_status(self, store_status: StoreStatus) -> None:
        """Add a job's status to the results of the current `with record:` block, or else to those of the batch."""
        block_results = self._results_of_current_block()
        if block_results is None:
            super().add_status(store_status)
        else:
            block_results.add_status(store_status)

    def move_to_buffer(self, done_records: Sequence[BatchRecord]) -> None:
        """Give the transaction's buffer the sends of the records that are done, then those outside of `with`.

        They are all filed under the last of these records, and stored by the commit that covers them all.
        """
        buffered = self._buffer.results_of(done_records[-1]._stored)
        buffered.first_offset = done_records[0]._stored.offset
        for results in (*map(self._results_by_record.get, done_records), self):
            if results is not None:
                buffered.records += results.records
                buffered.jobs += results.jobs
                buffered.statuses += results.statuses
        buffered.keep_source([record._stored for record in done_records])

    def _results_of_current_block(self) -> Results | None:
        """Return the results of the record whose `with` runs, or None. Raises RuntimeError if the handler has ended."""
        self._check_open()
        block = CURRENT_BLOCK.get()
        if block is None or block.record not in self._results_by_record:
            return None
        return self.results_of(block.record)
