"""Reads records, sends others, and commits both in one transaction: each record has its effect exactly once.

    async for work in consumer.transactions(producer):
        for record in work:
            work.send("invoices", invoice_of(record.value))

poll ──► Work ──► the body ──► its end: store results and offsets (transactions.py) ──► the next Work
                    └── an exception, or `break`: discard the results, and read the same records again

Partitions that the group revokes wait for the end of the transaction, as for other polled records.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import await_shielded, start_own_task
from redbroker.base.durations import Duration, parse_event_start
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.consumer.transactions import PARTITION_LOST_ERRORS, MemberTransactions
from redbroker.client.producer.transactions import Encode, EncodedRecord
from redbroker.client.types import ConsumerRecord, Headers, OffsetAndMetadata

if TYPE_CHECKING:
    from redbroker.client.consumer.commits import Commits
    from redbroker.client.consumer.fetch_buffer import FetchBuffer
    from redbroker.client.consumer.partition_state import PartitionState


log = logging.getLogger(__name__)


class Work:
    """The records of one transaction of `Consumer.transactions`, and the results that are stored with their offsets.

    Everything it can do:

        async for work in consumer.transactions(producer, max_records=500):
            for record in work:
                work.send("invoices", record.value, key=record.key)
            if len(work) < 500:
                await work.commit()  # needed before `break` and `return`
                break
    """

    def __init__(
        self, records: Sequence[ConsumerRecord], encode: Encode, commit: Callable[[Work], Awaitable[None]]
    ) -> None:
        self.records = records
        self._encode = encode
        self._commit = commit
        self.results: list[EncodedRecord] = []
        self.open = True

    def __len__(self) -> int:
        return len(self.records)

    def __iter__(self) -> Iterator[ConsumerRecord]:
        return iter(self.records)

    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> None:
        """Add a record to the results, which are sent when the transaction commits.

        It has the arguments of `Producer.send`. Raises `SerializationError` if the record cannot be encoded, and
        RuntimeError if the transaction has ended.
        """
        if not self.open:
            raise RuntimeError("This transaction has ended. Fix: send in the body of its loop, before `commit`.")
        start = parse_event_start(delay, at, timestamp_ms)
        self.results.append(self._encode(topic, value, key, headers, partition, timestamp_ms, start))

    async def commit(self) -> None:
        """Commit the results and offsets now, and not at the end of the loop's body.

        Call it before `break` and `return`. Raises `Fenced` if another consumer has the same `group_instance_id`, and
        the `KafkaError` of a record that can never be stored. If the group has moved a partition, nothing is stored:
        this is logged, and the records are read again.
        """
        await self._commit(self)


class PolledRange(NamedTuple):
    """The records of one partition in a `Work`: their first offset, and the offset to commit after them."""

    start_offset: int
    end: OffsetAndMetadata


class WorkSource:
    """Polls a consumer's records into one `Work` at a time, and commits each in a transaction.

    `work` is the most recent one, which may still be open.
    """

    def __init__(
        self,
        partitions: dict[TopicPartition, PartitionState],
        buffer: FetchBuffer,
        commits: Commits,
        poll: Callable[[int], Awaitable[Sequence[ConsumerRecord]]],
        wake: Callable[[], None],
    ) -> None:
        self._partitions = partitions
        self._buffer = buffer
        self._commits = commits
        self._poll = poll
        self._wake = wake
        self._polled: dict[PartitionState, PolledRange] = {}  # the partitions of `work`
        self._committing: asyncio.Task[None] | None = None
        self.work: Work | None = None

    async def next(self, transactions: MemberTransactions, encode: Encode, max_records: int) -> Work:
        """Wait for records, and return a new `Work` with them. An earlier one that is still open is discarded."""
        self.leave()
        records = await self._poll(max_records)
        while not records:
            records = await self._poll(max_records)
        # Reading from the consumer during the transaction must raise an error. But `async for record in consumer` makes
        # that check only when the buffer is empty. So empty it: its records are kept for the next poll.
        self._buffer.set_all_aside()
        self._polled = {
            state: PolledRange(
                state.finished_offset, OffsetAndMetadata(state.position, leader_epoch=state.record_epoch)
            )
            for state in self._partitions.values()
            if state.in_progress
        }
        self._commits.in_transaction = True

        async def commit(work: Work) -> None:
            await self.commit(work, transactions)

        self.work = Work(records, encode, commit)
        return self.work

    async def commit(self, work: Work, transactions: MemberTransactions) -> None:
        """Commit `work` and wait for the result. Does nothing if it is not the current one, or has ended already.

        The commit runs in a task of its own, which continues if the caller is cancelled. Another call then waits for
        that same task.
        """
        if work is not self.work:
            return
        if work.open:
            work.open = False
            self._committing = start_own_task(self._store(work, transactions))
        committing = self._committing
        if committing is not None:
            try:
                await await_shielded(committing)
            finally:
                if committing.done():
                    self._committing = None

    async def _store(self, work: Work, transactions: MemberTransactions) -> None:
        """Store the results and offsets of `work` in one transaction. If that fails, read its records again.

        If it fails because the group has moved a partition to another member, this only logs a warning. Other errors
        are raised.
        """
        try:
            async with self._commits.lock:
                still_assigned = all(self._partitions.get(state.partition) is state for state in self._polled)
                if still_assigned:
                    offsets = {state.partition: polled.end for state, polled in self._polled.items()}
                    await transactions.commit(work.results, offsets)
                    for state, polled in self._polled.items():
                        state.committed = polled.end.offset
                    self._buffer.finish_polled()
                    self._commits.in_transaction = False
                    return
            reason = "Partitions were revoked before its end."
        except RejectedRecords as rejected:
            self._rewind()
            raise rejected.first_error from None  # a `DeliveryError` has the record
        except KafkaError as error:
            if error.code not in PARTITION_LOST_ERRORS:
                self._rewind()
                raise
            reason = str(error)
        except BaseException:
            self._rewind()
            raise
        self._rewind()
        log.warning("A transaction is aborted, and its %d records are read again: %s", len(work), reason)

    def leave(self) -> None:
        """Discard the current `Work` if it is not committed, log a warning, and seek back to read its records again.

        This is for an application that has left the loop over `consumer.transactions` without a commit.
        """
        if self.work is not None and self.work.open:
            self.work.open = False
            self._rewind()
            log.warning(
                "A transaction is aborted, and its %d records are read again, because an exception, `break` or `return`"
                " has ended the loop. To keep them, call `await work.commit()` before.",
                len(self.work),
            )

    def _rewind(self) -> None:
        """Seek back to the records of this work, in the partitions that this consumer still has, and allow polls."""
        for state, (start_offset, end) in self._polled.items():
            if self._partitions.get(state.partition) is state:
                self._buffer.forget(state)
                state.seek(start_offset, end.leader_epoch)
        self._commits.in_transaction = False
        self._buffer.finished.set()  # a revocation may wait for these records
        self._wake()

    async def close(self) -> None:
        """Wait for a running commit, or discard the open work."""
        if self._committing is not None:
            await asyncio.wait({self._committing})
        self.leave()

    def cancel(self) -> None:
        """Stop a running commit."""
        if self._committing is not None:
            self._committing.cancel()


class WorkLoop:
    """The iterator of `Consumer.transactions`. Each step commits the `Work` before, and returns the next one."""

    def __init__(self, source: WorkSource, transactions: MemberTransactions, encode: Encode, max_records: int) -> None:
        self._source = source
        self._transactions = transactions
        self._encode = encode
        self._max_records = max_records
        self._work: Work | None = None
        self._loop = asyncio.get_running_loop()

    def __aiter__(self) -> WorkLoop:
        return self

    async def __anext__(self) -> Work:
        if self._work is not None:
            await self._source.commit(self._work, self._transactions)
        self._work = await self._source.next(self._transactions, self._encode, self._max_records)
        return self._work

    def __del__(self) -> None:
        """Discard the current `Work` if it is not committed, so that its records are read again.

        `async for` does not notify its iterator of a `break` or an exception, but Python then deletes the iterator.
        That can happen in any thread, so outside of the consumer's event loop the call is scheduled there.
        """
        if self._work is None or not self._work.open or self._work is not self._source.work:
            return
        with contextlib.suppress(RuntimeError):  # no event loop runs in this thread
            if asyncio.get_running_loop() is self._loop:
                self._source.leave()
                return
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._source.leave)

    def leave(self) -> None:
        """Discard the open work, if there is any."""
        self._source.leave()
