"""Exactly-once handlers: stores their results in one transaction with the offsets of the records.

    handler ─► Results of its record ─► ResultBuffer ─► commit: results and offsets together (consumer/transactions.py)
                  └── it fails: they are discarded, and the copy for the retry or dead-letter topic takes their place

Results wait in memory until all earlier records of their partition are done. So a slow handler keeps no transaction
open, and an aborted one is repeated without calling a handler again. If the process dies, neither results nor offsets
are stored, and the next member handles the records again.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.base.background import stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata, Sent
from redbroker.engine.shares.delayed import ID_CHARACTERS

if TYPE_CHECKING:
    from redbroker.app.retries import History
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.consumer.transactions import MemberTransactions
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.interface import ClientEngine


UNKNOWN = -1
OBJECTS_BYTES = 300
"""The memory of a result besides its key, value and headers."""
RECORDS_AT_ONCE = 100
"""Records that a handler adds before other tasks run. Nothing else interrupts a loop that only sends."""
JOBS_AT_ONCE = 100
LATE = (
    "The handler has ended, so this record cannot be stored in its transaction (exactly_once=True). Fix: await each"
    " task that sends before the handler returns, or start the task before the app handles records."
)


class Encoder(Protocol):
    """The part of `Sender` that this module uses."""

    @property
    def engine(self) -> ClientEngine: ...
    async def encode(self, topic: str, value: Any, *, key: Any, headers: Any) -> EncodedRecord: ...
    async def encode_bytes(self, topic: str, value: bytes | None, key: bytes | None, headers: Any) -> EncodedRecord: ...


class DelayedJob(NamedTuple):
    """A job that waits in Redis for its time, outside of the log. `store` may be repeated."""

    nbytes: int
    store: Callable[[], Awaitable[Any]]


class Results:
    """What the handler of one record sends.

    Jobs that wait for their time cannot be part of a transaction. They are stored right before it, with an id that is
    made from the record. So if the process dies in between, the next attempt stores the same job.
    """

    def __init__(self, app: Encoder, source: str) -> None:
        self._app = app
        self.engine = app.engine
        self._source = source
        self.records: list[EncodedRecord] = []
        self.jobs: list[DelayedJob] = []
        self.ids: set[str] = set()
        """The ids of jobs, which cannot run before the transaction is committed."""
        self._closed = ""

    def close(self, reason: str = LATE) -> None:
        """Accept nothing more. `reason`: the error of later calls."""
        self._closed = reason

    async def add(self, record: EncodedRecord) -> Sent:
        """Add a record. Its partition and offset are unknown until the transaction commits: -1."""
        self._check_open()
        self.records.append(record)
        if len(self.records) % RECORDS_AT_ONCE == 0:
            await asyncio.sleep(0)
        return Sent(record.topic, UNKNOWN, UNKNOWN, record.timestamp_ms or UNKNOWN)

    def new_job(self) -> str:
        """The id for a job. It is the same if the record is handled again."""
        self._check_open()
        id = hashlib.blake2b(f"{self._source}/{len(self.ids)}".encode(), digest_size=ID_CHARACTERS // 2).hexdigest()
        self.ids.add(id)
        return id

    def delay(self, job: DelayedJob) -> None:
        """Add a job that waits for its time."""
        self._check_open()
        self.jobs.append(job)

    async def store_jobs(self) -> None:
        """Store the jobs that wait for their time."""
        while self.jobs:
            await asyncio.gather(*(each.store() for each in self.jobs[:JOBS_AT_ONCE]))
            del self.jobs[:JOBS_AT_ONCE]

    async def send(self, topic: str, value: Any, *, key: Any = None, headers: Any = ()) -> Sent:
        """Add a record, with the arguments of `Context.send`."""
        return await self.add(await self._app.encode(topic, value, key=key, headers=headers))

    async def store(self, topic: str, value: bytes | None, key: bytes | None, headers: Any) -> Sent:
        """Add a record that has the bytes of a failed one."""
        return await self.add(await self._app.encode_bytes(topic, value, key, headers))

    @property
    def nbytes(self) -> int:
        """The memory of all that is not stored yet."""
        stored = sum(each.nbytes for each in self.records) + sum(each.nbytes for each in self.jobs)
        return stored + OBJECTS_BYTES * (len(self.records) + len(self.jobs))

    def _check_open(self) -> None:
        if self._closed:
            raise RuntimeError(self._closed)


class ResultBuffer:
    """The results of one subscription that are not stored yet. `finished` is set when a handler has finished.

    With more than `buffer_bytes`, no new records are polled until some are stored.
    """

    def __init__(self, app: Encoder, consumer: Consumer, transactions: MemberTransactions, buffer_bytes: int) -> None:
        self._app = app
        self._consumer = consumer
        self._transactions = transactions
        self._buffer_bytes = buffer_bytes
        self._results: dict[TopicPartition, dict[int, Results]] = {}
        self._committing: asyncio.Task[None] | None = None
        self._forgotten_count = 0
        self._stored = asyncio.Event()
        self.finished = asyncio.Event()

    def begin(self, record: ConsumerRecord, first: ConsumerRecord | History | None = None) -> Results:
        """New results for an attempt at a record. Those of an earlier attempt are discarded.

        `first`: where the first attempt found the record, if this one is in a retry topic.
        """
        of_partition = self._results.setdefault(TopicPartition(record.topic, record.partition), {})
        if (before := of_partition.get(record.offset)) is not None:
            before.close()
        results = of_partition[record.offset] = Results(self._app, self.source_of(first or record))
        return results

    def source_of(self, at: ConsumerRecord | History) -> str:
        """Return a string that identifies this group and a record.

        It contains the timestamp, because another record can have the same offset after a failover truncated the log.
        """
        topic = self._app.engine.topics.get(at.topic)
        timestamp_ms = max(0, at.timestamp_ms)
        return f"{self._consumer.config.group_id}/{topic and topic.id}/{at.partition}/{at.offset}/{timestamp_ms}"

    def of(self, record: ConsumerRecord) -> Results:
        """The results of the current attempt at a record."""
        found = self._results.get(TopicPartition(record.topic, record.partition), {}).get(record.offset)
        return found or self.begin(record)

    @property
    def nbytes(self) -> int:
        """The memory of all results."""
        return sum(each.nbytes for of_partition in self._results.values() for each in of_partition.values())

    async def wait_for_space(self) -> None:
        """Wait until the results need less than `buffer_bytes`."""
        while self.nbytes >= self._buffer_bytes:
            self._stored.clear()
            await self._stored.wait()

    async def commit(self, offsets: Mapping[TopicPartition, OffsetAndMetadata], timeout_ms: float | None) -> None:
        """Commit offsets with the results of all records before them. Errors as `MemberTransactions.commit`.

        After REQUEST_TIMED_OUT, the commit continues, and the next call waits for it.
        """
        if self._committing is not None:
            forgotten_before = self._forgotten_count
            with contextlib.suppress(KafkaError):  # this commit repeats the failed one
                await self._wait(self._committing, timeout_ms)
            if self._committing is not None:
                raise not_committed()
            if self._forgotten_count != forgotten_before:  # the offsets would be stored without their results
                raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "A partition was lost while a commit was waiting.")
        self._committing = asyncio.create_task(self._store(dict(offsets)))
        await self._wait(self._committing, timeout_ms)

    async def _store(self, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        due = [
            (partition, offset, results)
            for partition, at in offsets.items()
            for offset, results in sorted(self._results.get(partition, {}).items())
            if offset < at.offset
        ]
        for *_, results in due:
            await results.store_jobs()
        if any(self._results.get(partition, {}).get(offset) is not results for partition, offset, results in due):
            message = "A partition was lost while delayed jobs were stored. Its next owner handles the records again."
            raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, message)
        records = [each for *_, results in due for each in results.records]
        if records:
            await self._transactions.commit(records, offsets)
        else:
            await self._consumer.commit(offsets)
        for partition, offset, results in due:
            of_partition = self._results.get(partition, {})
            if of_partition.get(offset) is results:
                del of_partition[offset]
        self._stored.set()

    async def _wait(self, committing: asyncio.Task[None], timeout_ms: float | None) -> None:
        await asyncio.wait({committing}, timeout=None if timeout_ms is None else timeout_ms / 1000)
        if not committing.done():
            raise not_committed()
        self._committing = None
        committing.result()

    def forget(self, partition: TopicPartition) -> None:
        """Discard the results of a partition that another member owns now."""
        self._results.pop(partition, None)
        self._forgotten_count += 1
        self._stored.set()

    async def close(self) -> None:
        """Stop a running commit."""
        await stop(self._committing)


def not_committed() -> KafkaError:
    """The error while a commit is still running."""
    return KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The server has not committed the transaction yet.")


Outbox = ResultBuffer  # its name in 0.7.0
