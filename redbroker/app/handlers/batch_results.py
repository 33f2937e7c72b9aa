"""What one call of a batch handler sends with `exactly_once`.

A send within `with record:` belongs to that record, and is discarded if the record fails. Any other one belongs to the
batch. It may be the result of any record, so it can be stored only if no record fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.app.handlers.batch_context import BLOCK, BatchRecord
from redbroker.app.sending.result_buffer import DelayedJob, Encoder, ResultBuffer, Results

if TYPE_CHECKING:
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.client.types import Sent


NO_RECORD = (
    "With exactly_once=True, a job with delay=, at= or unique= must belong to one record of the batch: the next attempt"
    " may have other records, and could not recognise it. Fix: send it within `with record:`."
)


class BatchResults(Results):
    """The results of a batch. `records` has only those that belong to no record."""

    def __init__(self, app: Encoder, buffer: ResultBuffer, batch: Sequence[BatchRecord]) -> None:
        super().__init__(app, f"{buffer.source_of(batch[0].record)}/batch")
        self._buffer = buffer
        self._batch = batch
        self._of_records: dict[BatchRecord, Results | None] = dict.fromkeys(batch)

    def of(self, record: BatchRecord) -> Results:
        """The results of one record. Its jobs have the ids that a handler of single records would give them."""
        found = self._of_records[record]
        if found is None:
            at = record.origin if record.attempt > 1 else record.record
            found = self._of_records[record] = Results(self._app, self._buffer.source_of(at))
        return found

    async def add(self, record: EncodedRecord) -> Sent:
        own = self._of_block()
        return await (super().add(record) if own is None else own.add(record))

    def new_job(self) -> str:
        own = self._of_block()
        if own is None:
            return super().new_job()
        self.ids.add(id := own.new_job())
        return id

    def delay(self, job: DelayedJob) -> None:
        own = self._of_block()
        if own is not None:
            own.delay(job)
        elif job.nbytes:
            raise RuntimeError(NO_RECORD)
        else:  # only the status of a job that is part of the transaction
            super().delay(job)

    def keep(self) -> None:
        """Give the buffer the results of the records that have not failed, and those of the batch."""
        kept = self._buffer.of(self._batch[-1].record)
        for each in (*(own for record, own in self._of_records.items() if own and record.error is None), self):
            kept.records += each.records
            kept.jobs += each.jobs

    def _of_block(self) -> Results | None:
        """The results of the record whose `with` runs, if there is one."""
        self._check_open()
        block = BLOCK.get()
        return self.of(block.record) if block is not None and block.record in self._of_records else None
