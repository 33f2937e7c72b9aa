"""Exactly-once handlers: stores their results in one transaction with the offsets of the records.

    handler ─► Results of its record ─► ResultBuffer ─► commit: results and offsets together (consumer/transactions.py)
                  └── it fails: they are discarded, and the copy for the retry or dead-letter topic takes their place

Results wait in memory until a commit passes their record, or notes it as done. So a slow handler keeps no transaction
open, and an aborted one is repeated without calling a handler again. If the process dies, neither results nor offsets
are stored, and the next member handles the records again.

Each result is checked against the configs of its topic. But these can change before the commit, and only the broker
knows the permissions. If it rejects a result or a delayed job, the transaction is aborted, and the record runs again:
see `handlers/commit/rejections.py`. That call ends with a *dry run*: it sends its results in their own transaction,
and aborts it. So a second rejection is an ordinary failure of the call, before the record counts as done.

The status of a job with `result=` cannot be part of a transaction. It is stored as late as possible: when all records
and offsets are accepted, right before the commit. So a rejected job gets none. After the commit would be too late,
because a consumer may then read the id of the job from another result, and ask for its status or cancel it.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.app.sending.delayed_job import DelayedJob, StoreJob
from redbroker.base.background import cancel_and_wait, start_own_task, wait_for_event
from redbroker.base.durations import Duration, StartTime, parse_event_start
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.failure_headers import History, read_rerun_id
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata, Sent
from redbroker.engine.shares.delayed import ID_CHARACTERS

if TYPE_CHECKING:
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.consumer.transactions import MemberTransactions
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.interface import ClientEngine


UNKNOWN = -1
"""The partition, offset or timestamp of a record that is not stored yet."""
OBJECTS_BYTES = 300
"""The memory of a result besides its key, value and headers."""
RECORDS_AT_ONCE = 100
"""Records that a handler adds before other tasks run. Nothing else interrupts a loop that only sends."""
JOBS_AT_ONCE = 100
RECHECK_S = 1.0
"""A wait for space looks again so often, because results stop counting when a record before them begins to wait."""
ERASED = "A record of the call has been erased."
SENT_TOO_LATE = (
    "The handler has ended, so this record cannot be stored in its transaction (exactly_once=True). Fix: await each"
    " task that sends before the handler returns, or start the task before the app handles records."
)


class Encoder(Protocol):
    """The part of `Sender` that this module uses."""

    @property
    def engine(self) -> ClientEngine: ...
    async def encode(
        self, topic: str, value: Any, *, key: Any, headers: Any, start: StartTime | None
    ) -> EncodedRecord: ...
    async def encode_bytes(self, topic: str, value: bytes | None, key: bytes | None, headers: Any) -> EncodedRecord: ...


class ErasedRecords(Protocol):
    """The part of `Erasures` that this module uses."""

    @property
    def has_followed_any(self) -> bool: ...
    async def catch_up(self) -> None: ...
    async def is_erased(self, record: ConsumerRecord) -> bool: ...


StoreStatus = Callable[[], Awaitable[None]]
"""Stores the first status of a job whose record is in the transaction. If that fails, it only logs a warning."""


class Results:
    """Collects what the handler of one record sends with `exactly_once`, until a transaction stores it.

    Delayed jobs cannot be part of a transaction. They are stored right before it, with an id that is derived from the
    record. So if the process dies in between, the next attempt stores the same job, not a second one.
    """

    def __init__(self, encoder: Encoder, record_identity: str) -> None:
        self._encoder = encoder
        self.engine = encoder.engine
        self._record_identity = record_identity
        self.records: list[EncodedRecord] = []
        self.jobs: list[DelayedJob] = []
        self.statuses: list[StoreStatus] = []
        self.job_ids: set[str] = set()
        """The ids of jobs, which cannot run before the transaction is committed."""
        self.record_key: bytes | None = None
        self.first_offset: int | None = None
        """Of the first record of a batch, whose results are all filed under its last record."""
        self.source: Sequence[ConsumerRecord] = ()
        """The handled records that these results come from."""
        self._source_bytes = 0
        self._closed_reason = ""

    def keep_source(self, source: Sequence[ConsumerRecord]) -> None:
        """Keep the handled records until the commit, because they must run again if a broker rejects a result."""
        self.source = source
        self._source_bytes = 0
        for record in source:
            if isinstance(record.value, bytes):
                self._source_bytes += len(record.value)

    def close(self, reason: str = SENT_TOO_LATE) -> None:
        """Accept nothing more. Later calls raise a RuntimeError with `reason` as its message."""
        self._closed_reason = reason

    async def add(self, record: EncodedRecord) -> Sent:
        """Add a record. Its partition and offset are unknown until the transaction commits: -1."""
        self._check_open()
        self.records.append(record)
        if len(self.records) % RECORDS_AT_ONCE == 0:
            await asyncio.sleep(0)  # otherwise a handler that sends in a loop would block the event loop
        return Sent(record.topic, UNKNOWN, UNKNOWN, record.timestamp_ms or UNKNOWN)

    def new_job_id(self) -> str:
        """Return the id for the handler's next job, and add it to `job_ids`.

        The id is a hash of the handled record's identity and the number of jobs so far. So a repeated attempt gets the
        same ids, and does not duplicate its jobs.
        """
        self._check_open()
        seed = f"{self._record_identity}/{len(self.job_ids)}".encode()
        job_id = hashlib.blake2b(seed, digest_size=ID_CHARACTERS // 2).hexdigest()
        self.job_ids.add(job_id)
        return job_id

    def add_delayed_job(self, record: EncodedRecord, store: StoreJob) -> None:
        """Add a job that waits for its time."""
        self._check_open()
        self.jobs.append(DelayedJob(record, store))

    def add_status(self, store_status: StoreStatus) -> None:
        """Add the first status of a job whose record was added with `add`."""
        self._check_open()
        self.statuses.append(store_status)

    async def store_jobs(self) -> None:
        """Store the delayed jobs in Redis, in chunks, and remove those that are stored from `jobs`.

        Raises `RejectedRecords` after the first chunk in which a job is rejected.
        """
        while self.jobs:
            chunk = self.jobs[:JOBS_AT_ONCE]
            outcomes = await asyncio.gather(*(job.try_to_store() for job in chunk))
            rejected_jobs = [job for job, error in zip(chunk, outcomes, strict=True) if error is not None]
            self.jobs[: len(chunk)] = rejected_jobs
            if rejected_jobs:
                errors = [error for error in outcomes if error is not None]
                raise RejectedRecords(errors[0], _list_job_records(rejected_jobs), errors)

    def find_error(self, rejected: RejectedRecords) -> DeliveryError | None:
        """Return the error of the first of these records and delayed jobs that was rejected; None if none was."""
        return rejected.find_error(self.records) or rejected.find_error(_list_job_records(self.jobs))

    async def send(
        self,
        topic: str,
        value: Any,
        *,
        key: Any = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Encode a record with the types of its topic, and add it. It is stored when the transaction commits."""
        record = await self._encoder.encode(topic, value, key=key, headers=headers, start=parse_event_start(delay, at))
        return await self.add(record)

    @property
    def nbytes(self) -> int:
        """The memory of the records, jobs and statuses that are not stored yet, and of their `source`."""
        records_bytes = self._source_bytes + sum(record.nbytes for record in self.records)
        jobs_bytes = sum(job.record.nbytes for job in self.jobs)
        object_count = len(self.source) + len(self.records) + len(self.jobs) + len(self.statuses)
        return records_bytes + jobs_bytes + OBJECTS_BYTES * object_count

    def _check_open(self) -> None:
        if self._closed_reason:
            raise RuntimeError(self._closed_reason)


IsDone = Callable[[int, bytes | None], bool]
"""Takes the offset and the key of a record."""
Finished = tuple[TopicPartition, int, Results]
"""The partition and offset of a record that is done, and its results."""


class ResultBuffer:
    """The results of one subscription that are not stored yet. `finished` is set when a handler has finished.

    With more than `buffer_bytes`, no new records are polled until some are stored.

    is_held       returns whether results cannot be stored while another record waits. `nbytes` leaves them out
    get_erasures  returns what knows which records are erased. Their results are rejected, so that they run again
    """

    def __init__(
        self,
        encoder: Encoder,
        consumer: Consumer,
        transactions: MemberTransactions,
        buffer_bytes: int,
        *,
        is_held: Callable[[TopicPartition, int], bool],
        get_erasures: Callable[[], ErasedRecords],
    ) -> None:
        self._encoder = encoder
        self._consumer = consumer
        self._transactions = transactions
        self._buffer_bytes = buffer_bytes
        self._is_held = is_held
        self._get_erasures = get_erasures
        self._results: dict[TopicPartition, dict[int, Results]] = {}
        self._committing: asyncio.Task[None] | None = None
        self._lost_partition_count = 0  # shows `commit` whether a partition was lost during its wait
        self.last_commits: dict[TopicPartition, OffsetAndMetadata] = {}
        """The last stored commit of each partition, also if its caller had stopped waiting for it."""
        self._rejected_records: set[tuple[TopicPartition, int]] = set()  # by offset, until their results are stored
        self._was_commit_rejected = False
        self._space_freed = asyncio.Event()
        self.finished = asyncio.Event()

    def begin(self, record: ConsumerRecord, origin: ConsumerRecord | History | None = None) -> Results:
        """Return new, empty results for an attempt at a record. Those of an earlier attempt are closed and discarded.

        `origin`: where the first attempt found the record, if this one is in a retry topic.
        """
        results_by_offset = self._results.setdefault(TopicPartition(record.topic, record.partition), {})
        if record.offset in results_by_offset:
            self.discard(record)
        results = Results(self._encoder, self.identify(record, origin))
        results.record_key = record.key
        results.keep_source([record])
        results_by_offset[record.offset] = results
        return results

    def discard(self, record: ConsumerRecord) -> None:
        """Close and drop what an attempt at a record has sent."""
        results_by_offset = self._results.get(TopicPartition(record.topic, record.partition), {})
        if results := results_by_offset.pop(record.offset, None):
            results.close()

    def identify(self, record: ConsumerRecord, origin: ConsumerRecord | History | None = None) -> str:
        """Return a string that identifies this group and a record. Pass `origin` if the record is in a retry topic.

        It contains the timestamp, because another record can have the same offset after a failover truncated the log.
        Each rerun gets another string. Otherwise its jobs would be ignored as repetitions of those of the first run.
        """
        original = origin or record
        topic = self._encoder.engine.topics.get(original.topic)
        timestamp_ms = max(0, original.timestamp_ms)
        topic_id = None if topic is None else topic.id
        identity = f"{self._consumer.config.group_id}/{topic_id}/{original.partition}/{original.offset}/{timestamp_ms}"
        rerun_id = read_rerun_id(record)
        return f"{identity}/{rerun_id}" if rerun_id else identity

    def results_of(self, record: ConsumerRecord) -> Results:
        """Return the results of the current attempt at a record. If it has none yet, begin them."""
        results_by_offset = self._results.get(TopicPartition(record.topic, record.partition), {})
        return results_by_offset.get(record.offset) or self.begin(record)

    def move_before_batches(self, partition: TopicPartition, offset: int) -> int:
        """Return the highest offset up to this one that does not lie within a batch whose results are not stored yet.

        A record that waits can lie between those of a batch. A commit of its offset would cover only the first of them,
        without their results. A note of done records always covers all of them, or none.
        """
        results_by_offset = self._results.get(partition, {})
        for last_offset in sorted(results_by_offset, reverse=True):
            if last_offset < offset:
                break
            first_offset = results_by_offset[last_offset].first_offset
            if first_offset is not None:
                offset = min(offset, first_offset)
        return offset

    def needs_dry_run(self, record: ConsumerRecord) -> bool:
        """Return whether the results of a record must pass `dry_run` before the record counts as done.

        After a rejected commit, that holds for all records until a commit succeeds. Otherwise each new one could spoil
        the next transaction, and no result would be stored as long as they keep coming.
        """
        if self._was_commit_rejected:
            return True
        if not self._rejected_records:
            return False
        return (TopicPartition(record.topic, record.partition), record.offset) in self._rejected_records

    async def dry_run(self, results: Results) -> None:
        """Raise `DeliveryError` if a broker rejects one of these results. Only their delayed jobs are stored."""
        try:
            await self._transactions.dry_run(results.records)
            await results.store_jobs()
        except RejectedRecords as rejected:
            raise rejected.first_error from None

    async def add_copy(
        self, record: ConsumerRecord, topic: str, value: bytes | None, key: bytes | None, headers: Any
    ) -> Sent:
        """Add the retry or dead letter of a record to its results. Raises `DeliveryError` if it is rejected now."""
        copy = await self._encoder.encode_bytes(topic, value, key, headers)
        if self.needs_dry_run(record):
            alone = Results(self._encoder, self.identify(record))
            await alone.add(copy)
            await self.dry_run(alone)
        return await self.results_of(record).add(copy)

    def list_results(self) -> dict[TopicPartition, list[Results]]:
        """Return the results of each partition, in the order of their records."""
        return {
            partition: [results for _, results in sorted(results_by_offset.items())]
            for partition, results_by_offset in self._results.items()
        }

    def note_rejected(self, record: ConsumerRecord) -> None:
        """Note that a broker has rejected a result of this record, so that its next ones need a dry run."""
        self._rejected_records.add((TopicPartition(record.topic, record.partition), record.offset))

    def measure(self, partition: TopicPartition) -> tuple[int, int]:
        """Return how many records of a partition have results here, and the memory of these."""
        results_by_offset = self._results.get(partition, {})
        return len(results_by_offset), sum(results.nbytes for results in results_by_offset.values())

    @property
    def nbytes(self) -> int:
        """The memory of all results, except those that wait for a failed record."""
        total = 0
        for partition, results_by_offset in self._results.items():
            for offset, results in results_by_offset.items():
                if not self._is_held(partition, offset):
                    total += results.nbytes
        return total

    async def wait_for_earlier_commit(self, timeout_ms: float) -> bool:
        """Wait for a commit whose caller has stopped waiting, if there is one. Return whether it has ended."""
        if self._committing is None:
            return True
        ended, _ = await asyncio.wait({self._committing}, timeout=timeout_ms / 1000)
        return bool(ended)

    async def wait_for_space(self) -> None:
        """Wait until the results need less than `buffer_bytes`."""
        while self.nbytes >= self._buffer_bytes:
            self._space_freed.clear()
            await wait_for_event(self._space_freed, RECHECK_S)

    async def commit(
        self,
        offsets: Mapping[TopicPartition, OffsetAndMetadata],
        done_after_offset: Mapping[TopicPartition, IsDone],
        timeout_ms: float | None,
    ) -> None:
        """Commit offsets in one transaction with the results of all records before them, and of later done ones.

        `done_after_offset` returns which later records the metadata of a commit lists as done. Raises `KafkaError` if
        the transaction fails or a partition was lost, and `RejectedRecords` if it may succeed without some results.
        After `timeout_ms`, the error is REQUEST_TIMED_OUT: then the commit continues, and the next call waits for it.
        """
        if self._committing is not None:
            lost_before = self._lost_partition_count
            with contextlib.suppress(KafkaError):  # if the earlier commit fails, this one includes its results
                await self._wait_for_commit(self._committing, timeout_ms)
            if self._committing is not None:  # the wait has timed out
                raise _still_committing_error()
            # The results of a lost partition are discarded, so its offset would be committed without them.
            if self._lost_partition_count != lost_before:
                raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "A partition was lost while a commit was waiting.")
        self._committing = start_own_task(self._store(dict(offsets), done_after_offset))
        await self._wait_for_commit(self._committing, timeout_ms)

    async def _store(
        self, offsets: Mapping[TopicPartition, OffsetAndMetadata], done_after_offset: Mapping[TopicPartition, IsDone]
    ) -> None:
        """Store the results of all records that these commits call done, make the commits, and drop those results."""
        finished = self._list_finished(offsets, done_after_offset)
        results_before = {partition: self._results.setdefault(partition, {}) for partition in offsets}
        try:
            await self._store_finished(finished, offsets)
        except RejectedRecords:
            self._was_commit_rejected = True
            raise
        self._was_commit_rejected = False
        for partition, commit in offsets.items():
            if self._results.get(partition) is results_before[partition]:  # it was not lost meanwhile
                self.last_commits[partition] = commit
        for partition, offset, results in finished:
            if self._is_buffered(partition, offset, results):
                del self._results[partition][offset]
                if self._rejected_records:
                    self._rejected_records -= {(partition, record.offset) for record in results.source}
        self._space_freed.set()

    def _list_finished(
        self, offsets: Mapping[TopicPartition, OffsetAndMetadata], done_after_offset: Mapping[TopicPartition, IsDone]
    ) -> list[Finished]:
        """Return the results of the records before these offsets, or listed as done in their metadata.

        They are in the order of their calls. That of their offsets would mix up a key: a batch is filed under its last
        record, and after failures, the next batch can end before that.
        """
        finished: list[Finished] = []
        for partition, commit in offsets.items():
            is_done = done_after_offset[partition]
            for offset, results in self._results.get(partition, {}).items():
                if offset < commit.offset or is_done(offset, results.record_key):
                    finished.append((partition, offset, results))
        return finished

    async def _store_finished(
        self, finished: list[Finished], offsets: Mapping[TopicPartition, OffsetAndMetadata]
    ) -> None:
        """Store results together with offsets. Raises `KafkaError` if a partition was lost before the transaction.

        Delayed jobs are stored first, because they cannot be part of a transaction.
        """

        async def before_repeat() -> None:
            await self._get_erasures().catch_up()
            await self._reject_erased(finished)

        await self._reject_erased(finished)
        for _, _, results in finished:
            await results.store_jobs()
        if not all(self._is_buffered(partition, offset, results) for partition, offset, results in finished):
            message = "A partition was lost while delayed jobs were stored. Its next owner handles the records again."
            raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, message)
        records: list[EncodedRecord] = []
        for _, _, results in finished:
            records += results.records
        if records or self._transactions.must_make_all_commits:
            await self._transactions.commit(
                records, offsets, before_commit=partial(_store_statuses, finished), before_repeat=before_repeat
            )
        else:
            await self._consumer.commit(offsets)

    async def _reject_erased(self, finished: list[Finished]) -> None:
        """Raise `RejectedRecords` for the results of records that have been erased since their call."""
        erasures = self._get_erasures()
        if not erasures.has_followed_any:
            return
        records: list[EncodedRecord] = []
        for _, _, results in finished:
            for source in results.source:
                if await erasures.is_erased(source):
                    records += [*results.records, *_list_job_records(results.jobs)]
                    break
        if records:
            error = DeliveryError(ErrorCode.POLICY_VIOLATION, ERASED, ProducerRecord(records[0].topic))
            raise RejectedRecords(error, records, [error] * len(records))

    def _is_buffered(self, partition: TopicPartition, offset: int, results: Results) -> bool:
        """Return whether the buffer still has these very results. It does not if the partition was lost meanwhile."""
        return self._results.get(partition, {}).get(offset) is results

    async def _wait_for_commit(self, committing: asyncio.Task[None], timeout_ms: float | None) -> None:
        """Wait for the task of a commit, and raise its error. After `timeout_ms`, raise, but let the task continue."""
        await asyncio.wait({committing}, timeout=None if timeout_ms is None else timeout_ms / 1000)
        if not committing.done():
            raise _still_committing_error()
        self._committing = None
        committing.result()

    def forget(self, partition: TopicPartition) -> None:
        """Discard the results of a partition that another member owns now."""
        self._results.pop(partition, None)
        self.last_commits.pop(partition, None)
        self._rejected_records = {position for position in self._rejected_records if position[0] != partition}
        self._lost_partition_count += 1
        self._space_freed.set()

    async def close(self) -> None:
        """Stop a running commit."""
        await cancel_and_wait(self._committing)


class CopySender(NamedTuple):
    """Sends the retry or dead letter of a failed `record` in the transaction of its offset."""

    buffer: ResultBuffer
    record: ConsumerRecord

    async def store(self, topic: str, value: bytes | None, key: bytes | None, headers: Any) -> Sent:
        return await self.buffer.add_copy(self.record, topic, value, key, headers)


async def _store_statuses(finished: Sequence[Finished]) -> None:
    """Store the statuses of the jobs in these results, in chunks, and remove them from the results.

    So a repeated transaction does not wait for them again. Otherwise it could time out for ever while they fail.
    """
    statuses: list[StoreStatus] = []
    for _, _, results in finished:
        statuses += results.statuses
        results.statuses.clear()
    for start in range(0, len(statuses), JOBS_AT_ONCE):
        chunk = statuses[start : start + JOBS_AT_ONCE]
        await asyncio.gather(*(store_status() for store_status in chunk))


def _list_job_records(jobs: Sequence[DelayedJob]) -> list[EncodedRecord]:
    """Return the records of these delayed jobs."""
    return [job.record for job in jobs]


def _still_committing_error() -> KafkaError:
    """Return the error for a commit that has not ended within its time limit."""
    return KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The server has not committed the transaction yet.")
