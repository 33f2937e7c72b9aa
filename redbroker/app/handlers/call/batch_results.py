"""What one call of a batch handler sends with `exactly_once`.

A send within `with record:` belongs to that record, and is discarded if the record fails. Any other one belongs to the
batch. It may be the result of any record, so it can be stored only if no record fails.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.app.handlers.batch_context import CURRENT_BLOCK, BatchRecord
from redbroker.app.sending.delayed_job import StoreJob
from redbroker.app.sending.result_buffer import Encoder, ResultBuffer, Results, Source, StoreStatus

if TYPE_CHECKING:
    from redbroker.client.consumer.rejected_records import RejectedRecords
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.client.types import Sent


NO_RECORD = (
    "With exactly_once=True, a job with delay=, at= or unique= must belong to one record of the batch: the next attempt"
    " may have other records, and could not recognise it. Fix: send it within `with record:`."
)


class BatchResults(Results):
    """Collects what one call of a batch handler sends with `exactly_once`, until the transaction stores it.

    What is sent within `with record:` is kept separately for that record. The attribute `records` has the other sends.
    """

    def __init__(self, encoder: Encoder, buffer: ResultBuffer, batch: Sequence[BatchRecord]) -> None:
        super().__init__(encoder, f"{buffer.identify(batch[0].record)}/batch")
        self._buffer = buffer
        self._batch = batch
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

    def move_to_buffer(self, done_records: Sequence[BatchRecord], source: Source) -> None:
        """Give the transaction's buffer the sends of the records that are done, then those outside of `with`.

        They are all filed under the last of these records, and stored by the commit that covers them all. `source` is
        what fails the records later, if the broker rejects one of these sends.
        """
        self._batch = done_records
        buffered = self._buffer.results_of(done_records[-1]._stored)
        buffered.first_offset = done_records[0]._stored.offset
        for results in (*map(self._results_by_record.get, done_records), self):
            if results is not None:
                buffered.records += results.records
                buffered.jobs += results.jobs
                buffered.statuses += results.statuses
        buffered.keep_source(source)

    def withdraw(self, rejected: RejectedRecords) -> list[BatchRecord]:
        """Fail the records with a result that the broker has rejected, remove their results, and return them.

        Sends outside of `with record:` may stem from any record. If there are some, one rejection fails all records.
        """
        errors = self._find_errors(rejected)
        withdrawn: list[Results] = []
        batch_error = rejected.find_error(self.records) or next(iter(errors.values()), None)
        if self.has_sends_outside_blocks and batch_error is not None:
            errors = {record: errors.get(record, batch_error) for record in self._batch if record.error is None}
            withdrawn.append(self)  # this object has the sends outside of `with record:`
        for record, error in errors.items():
            record._fail_after_call(error)
            withdrawn.append(self.results_of(record))
        self._remove_from_buffer(withdrawn)
        return list(errors)

    def _find_errors(self, rejected: RejectedRecords) -> dict[BatchRecord, Exception]:
        """Return the broker's error for each record whose `with` block has sent something that was rejected."""
        errors: dict[BatchRecord, Exception] = {}
        for record, results in self._results_by_record.items():
            if results is not None and (error := results.find_error(rejected)):
                errors[record] = error
        return errors

    def _remove_from_buffer(self, withdrawn: list[Results]) -> None:
        """Take these results out of the transaction's buffer. They are found by identity: two sends can be equal."""
        withdrawn_ids: set[int] = set()
        for results in withdrawn:
            withdrawn_ids.update(map(id, results.records), map(id, results.jobs), map(id, results.statuses))
        buffered = self._buffer.results_of(self._batch[-1]._stored)
        buffered.records = [result for result in buffered.records if id(result) not in withdrawn_ids]
        buffered.jobs = [job for job in buffered.jobs if id(job) not in withdrawn_ids]
        buffered.statuses = [status for status in buffered.statuses if id(status) not in withdrawn_ids]

    def _results_of_current_block(self) -> Results | None:
        """Return the results of the record whose `with` runs, or None. Raises RuntimeError if the handler has ended."""
        self._check_open()
        block = CURRENT_BLOCK.get()
        if block is None or block.record not in self._results_by_record:
            return None
        return self.results_of(block.record)
