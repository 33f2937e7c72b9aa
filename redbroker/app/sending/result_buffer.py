"""Exactly-once handlers: stores their results in one transaction with the offsets of the records.

    handler ─► Results of its record ─► ResultBuffer ─► commit: results and offsets together (consumer/transactions.py)
                  └── it fails: they are discarded, and the copy for the retry or dead-letter topic takes their place

Results wait in memory until a commit passes their record, or notes it as done. So a slow handler keeps no transaction
open, and an aborted one is repeated without calling a handler again. If the process dies, neither results nor offsets
are stored, and the next member handles the records again.

Each result is checked against the configs of its topic. But these can change before the commit, and a login may not see
them. If the topic then rejects a result, the transaction is aborted, the record of that result fails after all, and the
transaction is repeated. A delayed job that a worker rejects fails its record in the same way.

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
from redbroker.base.background import cancel_and_wait, wait_for_event
from redbroker.base.durations import Duration, StartTime, parse_event_start
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.errors import DeliveryError
from redbroker.client.failure_headers import History, read_rerun_id
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata, Sent
from redbroker.engine.rules import skipped_events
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


StoreStatus = Callable[[], Awaitable[None]]
"""Stores the first status of a job whose record is in the transaction. If that fails, it only logs a warning."""


class Source(NamedTuple):
    """The handled `records` that some results were made from, in the order of their offsets.

    `fail` replaces the results that a broker has rejected by retries or dead letters, or raises if it cannot.
    """

    records: Sequence[ConsumerRecord]
    fail: Callable[[RejectedRecords], Awaitable[None]]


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
        self.source: Source | None = None
        self._source_bytes = 0
        self._closed_reason = ""

    def keep_source(self, source: Source) -> None:
        """Keep the handled records until the commit, because a topic may still reject one of these results."""
        if self.records or self.jobs:
            self.source = source
            self._source_bytes = sum(len(record.key or b"") + len(record.value or b"") for record in source.records)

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

    async def store(self, topic: str, value: bytes | None, key: bytes | None, headers: Any) -> Sent:
        """Add a record whose key and value are bytes, such as a retry. It is stored when the transaction commits."""
        record = await self._encoder.encode_bytes(topic, value, key, headers)
        return await self.add(record)

    @property
    def nbytes(self) -> int:
        """The memory of the records, jobs and statuses that are not stored yet, and of their `source`."""
        records_bytes = self._source_bytes + sum(record.nbytes for record in self.records)
        jobs_bytes = sum(job.record.nbytes for job in self.jobs)
        object_count = len(self.records) + len(self.jobs) + len(self.statuses)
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

    was_ahead  returns whether records of a partition may have passed one that waited
    is_held    returns whether results cannot be stored while another record waits. `nbytes` leaves them out
    """

    def __init__(
        self,
        encoder: Encoder,
        consumer: Consumer,
        transactions: MemberTransactions,
        buffer_bytes: int,
        *,
        was_ahead: Callable[[TopicPartition], bool],
        is_held: Callable[[TopicPartition, int], bool],
    ) -> None:
        self._encoder = encoder
        self._consumer = consumer
        self._transactions = transactions
        self._buffer_bytes = buffer_bytes
        self._was_ahead = was_ahead
        self._is_held = is_held
        self._results: dict[TopicPartition, dict[int, Results]] = {}
        self._committing: asyncio.Task[None] | None = None
        self._done_after_offset: Mapping[TopicPartition, IsDone] = {}  # as given to that commit
        self._lost_partition_count = 0  # shows `commit` whether a partition was lost during its wait
        # For each partition that must stop: the offset of the record with a rejected result, and its error.
        self._blocking_records: dict[TopicPartition, tuple[int, KafkaError]] = {}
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
        the transaction fails or a partition was lost. After `timeout_ms`, the error is REQUEST_TIMED_OUT: then the
        commit continues, and the next call waits for it.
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
        self._done_after_offset = done_after_offset
        self._committing = asyncio.create_task(self._store(dict(offsets)))
        await self._wait_for_commit(self._committing, timeout_ms)

    async def _store(self, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Store results and offsets. If results are rejected, fail their records, and try again.

        If such a record gets neither a retry nor a dead letter, commit the records before it, and raise its error.
        The loop ends, because each round removes a result, and a rejected retry or dead letter is raised.
        """
        lost_before = self._lost_partition_count
        while True:
            try:
                await self._store_once(self._limit_offsets(offsets))
                break
            except RejectedRecords as rejected:
                await self._fail_sources(self._list_finished(self._limit_offsets(offsets)), rejected)
                if self._lost_partition_count != lost_before:  # an offset would be committed without its results
                    raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, "A partition was lost during a commit.") from None
                remaining = self._list_finished(self._limit_offsets(offsets))
                if any(results.find_error(rejected) for _, _, results in remaining):  # it would fail again
                    raise
        if self._blocking_records:
            _, first_error = next(iter(self._blocking_records.values()))
            raise first_error

    def _limit_offsets(
        self, offsets: Mapping[TopicPartition, OffsetAndMetadata]
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Return these offsets, but none that passes a blocking record.

        That is a record whose result was rejected, and which could get neither a retry nor a dead letter. The offset of
        its partition is lowered to it. If the commit's metadata would then be wrong, the partition is left out, and its
        last commit stays.
        """
        limited = dict(offsets)
        for partition, (stop_offset, _) in self._blocking_records.items():
            commit = offsets.get(partition)
            is_out_of_order = self._was_ahead(partition)
            if commit is None or (commit.offset <= stop_offset and not is_out_of_order):
                continue
            # The metadata lists records that are done out of order, or events that were skipped, for this offset only.
            ledger = skipped_events.parse_ledger(commit.metadata)
            if is_out_of_order or ledger.has_skips:
                del limited[partition]
            else:
                limited[partition] = OffsetAndMetadata(stop_offset, ledger.encode(), commit.leader_epoch)
        return limited

    async def _fail_sources(self, finished: list[Finished], rejected: RejectedRecords) -> None:
        """Replace each rejected result by a retry or dead letter of the handled record that it comes from.

        If that raises, the record blocks its partition: no commit passes it, so later records there are left alone.
        """
        for partition, offset, results in finished:
            error = results.find_error(rejected)
            source = results.source
            if error is None or source is None or not self._is_buffered(partition, offset, results):
                continue
            if partition in self._blocking_records and offset >= self._blocking_records[partition][0]:
                continue
            results_by_offset = self._results[partition]
            try:
                await source.fail(rejected)
            except Exception as failure:
                if failure is not error:
                    error.__cause__ = failure
                if self._results.get(partition) is results_by_offset:  # the partition was not lost meanwhile
                    self._blocking_records[partition] = source.records[0].offset, error

    def _list_finished(self, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> list[Finished]:
        """Return the results of the records before these offsets, or listed as done in their metadata, in order."""
        finished: list[Finished] = []
        for partition, commit in offsets.items():
            is_done = self._done_after_offset[partition]
            for offset, results in sorted(self._results.get(partition, {}).items()):
                if offset < commit.offset or is_done(offset, results.record_key):
                    finished.append((partition, offset, results))
        return finished

    async def _store_once(self, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Store the results of all records before these offsets, commit the offsets, and drop those results.

        Delayed jobs are stored first, because they cannot be part of a transaction. Then records and offsets are
        committed together. Raises `KafkaError` if a partition was lost in between.
        """
        if not offsets and self._blocking_records:  # `_limit_offsets` has left out all partitions
            return
        finished = self._list_finished(offsets)
        for _, _, results in finished:
            await results.store_jobs()
        if not all(self._is_buffered(partition, offset, results) for partition, offset, results in finished):
            message = "A partition was lost while delayed jobs were stored. Its next owner handles the records again."
            raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, message)
        records: list[EncodedRecord] = []
        for _, _, results in finished:
            records += results.records
        if records or self._transactions.must_make_all_commits:
            await self._transactions.commit(records, offsets, before_commit=partial(_store_statuses, finished))
        else:
            await self._consumer.commit(offsets)
        for partition, offset, results in finished:
            if self._is_buffered(partition, offset, results):
                del self._results[partition][offset]
        self._space_freed.set()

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
        self._blocking_records.pop(partition, None)
        self._lost_partition_count += 1
        self._space_freed.set()

    async def close(self) -> None:
        """Stop a running commit."""
        await cancel_and_wait(self._committing)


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
