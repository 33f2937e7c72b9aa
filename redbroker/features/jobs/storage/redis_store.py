"""The `QueueStore` of an app that uses Redis directly. Workers run the calls of other apps with it, too."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.late_module import IMPORT_LOCK
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import Read, gather_results
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.shares.delayed import NewRecord, RecordLocation, make_lookup_key, new_id
from redbroker.engine.shares.shares import EXHAUSTED, REJECTED, Acknowledgement, AcquiredRange, ShareLimits
from redbroker.features.jobs.rules.expiry import may_wait_for_predecessor
from redbroker.features.jobs.rules.records import NO_OFFSET, UNIQUE_PARTITION, parse_function_name, wants_result
from redbroker.features.jobs.rules.timetable import (
    clean_timetable,
    find_last_time_ms,
    find_next_time_ms,
    split_timetable,
)
from redbroker.features.jobs.storage.batches import BYTES_MAX, HEADERS_MAX, has_key
from redbroker.features.jobs.storage.changes import STORE_TIMEOUT_S, QueueChanges
from redbroker.features.jobs.storage.option_rules import check_skipping_name
from redbroker.features.jobs.storage.origin import Origin, encode_no_result
from redbroker.features.jobs.storage.parking import (
    advance_key_lines,
    line_up_jobs,
    list_parked_keys,
    park_jobs,
    wake_parked,
)
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_requests import RedisRequests
from redbroker.features.jobs.storage.redis_sets import RedisSets
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.results import second_id
from redbroker.features.jobs.storage.scheduled_jobs import mark_skip_if_busy, send_scheduled_job, skips_if_busy
from redbroker.features.jobs.storage.schedules import Schedule
from redbroker.features.jobs.storage.store import KEEP_LOCK, split_waiting_jobs
from redbroker.wire.record_set import count_headers
from redbroker.wire.records import HEADER_BYTES, Record, build_batch, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.activity import Part
    from redbroker.engine.rules.share_group import ShareHeartbeat
    from redbroker.engine.shares.reader import ShareReader
    from redbroker.engine.shares.shares import ShareRules
    from redbroker.features.jobs.rules.records import JobDelivery
    from redbroker.features.jobs.storage.results import MayRun, Results, StoredJob
    from redbroker.features.jobs.storage.store import Ending, FirstState, HeldLimit, OnDead, Wait, WaitingJob

log = logging.getLogger(__name__)

SCHEDULES_POLL_S = 60.0
"""How often schedules are read without a notification, because pub/sub may lose messages."""
UNUSABLE_RETRY_MS = 600_000
"""After this time, a schedule that this version cannot read is due again."""
APPENDS_MAX = 100
"""How many calls a sender makes at most to append a job with a key, and the due jobs before it."""


class RedisStore(RedisSets, RedisRequests):
    """The store of one queue in Redis. `Calls` and `QueueStore` describe its methods in full.

    timeout_s   for so long, a failed call to Redis is repeated within a change that has several steps
    results     the results as one client of a worker may see them. Default: those of the engine
    """

    has_only_kafka_apis = False
    may_append_due = True
    """Whether `add` may move due jobs into the log. These include the jobs of other senders."""

    def __init__(
        self, engine: Engine, queue: str, timeout_s: float = STORE_TIMEOUT_S, results: Results | None = None
    ) -> None:
        self._engine = engine
        self._parts = engine.part(JobParts)
        self._queue = queue
        self._timeout_s = timeout_s
        self._delayed = engine.delayed
        self._schedules = self._parts.schedules
        self._results = results or self._parts.results
        self._changes = QueueChanges(engine, queue, timeout_s, results)

    async def create(self, priorities: bool) -> None:
        """Create the share group, unless there is a group with its name."""
        keys = GroupKeys(self._engine.settings.key_prefix, self._queue)
        stored_count = await self._engine.storage.call(keys.head, "EXISTS", keys.head, keys.state)
        if stored_count == 2:  # the usual case, in which a sender need not build groups
            return
        topics = list_priority_topics(self._queue) if priorities else [self._queue]
        await self._engine.share_offsets.create(self._queue, topics)

    async def load_configs(self) -> Mapping[str, str]:
        return self._engine.topics.configs.get_group_configs(self._queue)

    async def set_configs(self, configs: Mapping[str, str]) -> None:
        await self._engine.topics.configs.change_group(self._queue, configs)

    # --- senders -------------------------------------------------------------------------------------------------

    async def add(
        self,
        topic: Topic,
        number: int,
        id: str,
        data: bytes,
        due_ms: int,
        delay_ms: int,
        unique: str,
        findable: bool,
        until_start: tuple[str, ...] = (),
    ) -> str:
        """Store the batch `data` among the delayed records of partition `number`, until its job is due. Return `id`.

        If an unfinished job has the same `unique` key, nothing is stored, and the id of that job is returned instead. A
        job keeps its unique key until it is acknowledged. But if its result is stored already, the new job takes the
        key over.
        """
        if findable and not unique:
            unique = make_lookup_key(id)
        [stored_id] = await self.add_many(topic, number, [(id, due_ms, delay_ms, unique, len(data))], data, until_start)
        return stored_id

    async def add_many(
        self, topic: Topic, number: int, jobs: list[WaitingJob], data: bytes, until_start: tuple[str, ...] = ()
    ) -> list[str]:
        """Store jobs as calls of `add` would, and return their results. `data` has their batches, one after another."""
        records = split_waiting_jobs(jobs, data)
        stored_ids = await self._add_records(topic, number, records, until_start)
        duplicate_indexes = [index for index, record in enumerate(records) if record.id != stored_ids[index]]
        if duplicate_indexes:
            results = await gather_results(
                self._resolve_duplicate(topic, number, records[index], stored_ids[index], until_start)
                for index in duplicate_indexes
            )
            for index, result in zip(duplicate_indexes, results, strict=True):
                stored_ids[index] = value_or_raise(result)
        for record, stored_id in zip(reversed(records), reversed(stored_ids), strict=True):
            if self.may_append_due and record.id == stored_id and must_keep_order(record):
                await self._append_up_to(RecordLocation(topic, number, record.id))
                break
        return stored_ids

    async def _add_records(
        self, topic: Topic, number: int, records: Sequence[NewRecord], until_start: Sequence[str], ended: str = ""
    ) -> list[str]:
        """Store jobs with one script. Return the id of each, or that of the job that has its unique key."""
        followers = [record for record in records if record.id in until_start]
        overlapping = [record.id for record in followers if not may_wait_for_predecessor(record.batch)]
        return await self._delayed.add_many(
            topic, number, self._queue, records, ended=ended, until_start=until_start, overlapping=overlapping
        )

    async def _append_up_to(self, location: RecordLocation) -> None:
        """Append a due job to the log now, with those before it, so that no later job with its key overtakes it."""
        topic = location.topic
        held = self._engine.shares.of(topic, location.partition, self._queue).keys.held
        with contextlib.suppress(KafkaError):  # the job is stored, and a member appends it later
            for _ in range(APPENDS_MAX):
                appended_count = await self._engine.log.append_due(topic, location.partition, held)
                if not appended_count or await self._delayed.load_waiting_batch(location) is None:
                    return

    async def _resolve_duplicate(
        self, topic: Topic, number: int, record: NewRecord, stored_id: str, until_start: Sequence[str]
    ) -> str:
        """Return the result of `add` for a job whose unique key the job `stored_id` has. Store it if that has ended."""
        location = RecordLocation(topic, number, stored_id, NO_OFFSET, record.unique)
        other_job = await self._load_other_job(record.id, stored_id)
        has_ended = other_job is not None and other_job.has_ended
        if not has_ended and await self._changes.cancel_if_expired(location):  # else neither would run
            [stored_id] = await self._add_records(topic, number, [record], until_start)
            other_job = await self._load_other_job(record.id, stored_id)
        if other_job and other_job.has_ended and self._changes.belongs_to_queue(other_job):
            if other_job.cancel:
                # Complete the other job's cancellation first, because that needs the unique key to find the job.
                keep_ms = Origin.from_state(other_job).keep_ms
                await self.cancel(topic, number, stored_id, offset=NO_OFFSET, unique=record.unique, keep_ms=keep_ms)
            [stored_id] = await self._add_records(topic, number, [record], until_start, ended=stored_id)
            other_job = await self._load_other_job(record.id, stored_id)
        if other_job is None and stored_id != record.id:
            await self._ensure_status(RecordLocation(topic, number, stored_id, NO_OFFSET, record.unique), record)
        if self._changes.belongs_to_queue(other_job):
            return stored_id
        # The state under `stored_id` belongs to a job of another queue. This queue's job has its state under a second
        # id, which is derived from the first one and the queue.
        return second_id(stored_id, self._queue)

    async def _ensure_status(self, location: RecordLocation, duplicate: NewRecord) -> None:
        """Store an empty state for the job at `location`, if both that job and its duplicate have `result=`.

        The sender of that job stores the state after the job, and can die in between. The sender of the duplicate gets
        the job's id now, and must find a status under it. The first sender can still add its description.
        """
        duplicate_job = decode_single_job(duplicate.batch)
        if duplicate_job is None or not wants_result(duplicate_job):
            return
        for _ in range(2):  # the job can move into the log between the two reads, but only once
            status, offset = await self._delayed.find(location, self._queue)
            if status not in ("waiting", "unfinished"):
                return
            job = await self._load_unique_job(location, offset)
            if job is not None:
                break
        if job is not None and wants_result(job):
            now_ms = await self._delayed.now_ms(location.topic)
            delay_ms = min(max(0, job.timestamp - now_ms), JOB_WAIT_MS_MAX)  # the timestamp is the due time
            await self._results.note(location.id, self._queue, delay_ms=delay_ms)

    async def _load_other_job(self, new_job_id: str, stored_id: str) -> StoredJob | None:
        """Load the state of the job that has the unique key, `stored_id`, if that is another job than the new one.

        Returns None if it is the new job, or if no state is stored.
        """
        if stored_id == new_job_id:
            return None
        return await self._results.read(stored_id, brief=True)

    async def has_delayed(self, topic: Topic, number: int, ids: tuple[str, ...]) -> bool:
        """Return whether each of these jobs of `add` waits, or was due or cancelled in the last two minutes."""
        return await self._delayed.has_all(topic, number, ids)

    async def now_ms(self, topic: Topic) -> int:
        """Return the time of the Redis server that has the first partition of a topic, in ms since 1970."""
        return await self._delayed.now_ms(topic)

    async def register(
        self,
        topic: Topic | None,
        number: int,
        id: str,
        offset: int,
        unique: str,
        *,
        function: str,
        keep_ms: int,
        due_ms: int,
        delay_ms: int,
        durable: bool,
        data: bytes = b"",
        digest: str = "",
    ) -> None:
        """Store the first state of a job with `result=`: its function, its times and, with `topic`, its location.

        `number` is the partition, and `data` the job's value or empty. With `durable`, this waits until as many Redis
        servers have the state as a write to the topic needs.
        """
        origin = Origin(function, keep_ms, due_ms, call=data.decode(errors="replace"), digest=digest)
        if topic is not None:
            origin = origin.with_location(RecordLocation(topic, number, id, offset, unique))
        await self._results.register(id, self._queue, origin.pack(), delay_ms, topic=origin.topic if durable else "")

    async def register_many(self, topic: Topic | None, states: list[FirstState], durable: bool) -> None:
        """Store the first states of jobs as calls of `register` without `data` would."""
        topic_name = "" if topic is None else topic.name
        topic_id = "" if topic is None else str(topic.id)
        descriptions = []
        for partition, id, offset, unique, function, keep_ms, due_ms, delay_ms, digest in states:
            if topic is None:
                origin = Origin(function, keep_ms, due_ms, digest=digest)
            else:  # no keywords: they are slower, and this runs for each job
                origin = Origin(function, keep_ms, due_ms, topic_name, topic_id, partition, offset, unique, "", digest)
            descriptions.append((id, origin.pack(), delay_ms))
        durable_topic = topic_name if durable else ""
        others = await self._results.register_new(self._queue, descriptions, topic=durable_topic)
        register = partial(self._results.register, topic=durable_topic)
        results = await gather_results(register(id, self._queue, sent, delay_ms) for id, sent, delay_ms in others)
        for result in results:
            value_or_raise(result)

    async def read(self, id: str) -> StoredJob | None:
        return await self._results.read(id)

    async def wait_for_result(
        self, job_id: str, timeout_s: float, find_error: Callable[[], Awaitable[bytes | None]]
    ) -> bytes | None:
        """Return the encoded result of a job, or an error that `find_error` returns first; None after `timeout_s`."""
        return await self._results.wait(job_id, timeout_s, find_error)

    async def find(self, topic: Topic, number: int, id: str, offset: int, unique: str, *, is_known: bool) -> str:
        """Return why a job can get no result, as a key of `REASONS`, or an empty string if a result can still come.

        `number` is the job's partition. `is_known` says that the job was sent with `result=`, so that need not be
        checked.
        """
        location = RecordLocation(topic, number, id, offset, unique)
        status, offset = await self._delayed.find(location, self._queue)
        if status not in ("waiting", "unfinished"):
            return status
        if is_known or await self._stores_result(location, offset):
            return ""
        return "unwanted"

    async def read_unique(self, topic: Topic, id: str, unique: str) -> bytes | None:
        """Return a batch with only the job `id`, which has this unique key. Return None if it has ended."""
        location = RecordLocation(topic, UNIQUE_PARTITION, id, NO_OFFSET, unique)
        status, offset = await self._delayed.find(location, self._queue)
        job = await self._load_unique_job(location, offset) if status in ("waiting", "unfinished") else None
        return None if job is None else build_batch([job._replace(offset=0)])

    async def _stores_result(self, location: RecordLocation, offset: int) -> bool:
        """Return whether a job with a unique key was sent with `result=`. If that is unclear, return True."""
        job = await self._load_unique_job(location, offset)
        return job is None or wants_result(job)

    async def _load_unique_job(self, location: RecordLocation, offset: int) -> Record | None:
        """Return the record of a job with a unique key, or None if it has just ended or moved."""
        if offset < 0:
            batch = await self._delayed.load_waiting_batch(location)
        else:
            one_batch_bytes = 1  # a read returns its first batch, however large it is
            read = Read(location.topic, location.partition, offset, one_batch_bytes)
            [result] = await self._engine.log.read([read], max_bytes=one_batch_bytes)
            batches = value_or_raise(result).batches
            batch = batches[0].batch if batches else None
        return None if batch is None else decode_single_job(batch)

    async def cancel(self, topic: Topic | None, number: int, id: str, offset: int, unique: str, keep_ms: int) -> bool:
        """Cancel a job with `result=`, or notify the process that runs it. Return False if it has ended."""
        location = None if topic is None else RecordLocation(topic, number, id, offset, unique)
        return await self._changes.cancel_by_id(id, keep_ms, location)

    async def cancel_unique(self, topic: Topic, unique: str) -> bool:
        """Cancel the waiting job, or delete the schedule, with a unique key. Return whether there was one."""
        return await self._changes.cancel_unique(unique, [topic])

    # --- schedules -----------------------------------------------------------------------------------------------

    async def schedule(self, topic: Topic, name: str, text: str, data: bytes, skip_if_busy: bool = False) -> bool:
        """Store a schedule that sends the batch `data` at the times `text`, and delete it in the other priorities.

        Returns False if the caller must repeat the call. That is so if another process has changed the schedule
        meanwhile. It is also so after a deletion in another priority, where another process may just be storing it.

        If the schedule exists with the same times, it keeps its next due time, but at most until the second due time
        from now. A later one must have been stored while the clock of Redis was wrong.
        """
        if skip_if_busy:
            check_skipping_name(name)
            data = mark_skip_if_busy(data)
        other_topics = [other for other in self._changes.topics if other.name != topic.name]
        replaced = await self._schedules.find(topic, name)
        every, tz = split_timetable(text)
        due_ms = find_next_time_ms(every, tz, await self._delayed.now_ms(topic))
        earlier_schedules = [replaced]
        for other in other_topics:
            earlier = await self._schedules.find(other, name)
            earlier_schedules.append(earlier)
        kept_times_ms = [
            earlier.next_ms
            for earlier in earlier_schedules
            if earlier is not None and clean_timetable(earlier.text) == text
        ]
        if kept_times_ms:
            second_due_ms = find_next_time_ms(every, tz, due_ms)
            due_ms = min(max(kept_times_ms), second_due_ms)
        if not await self._schedules.store(topic, name, Schedule(text, due_ms, data), replaced):
            return False
        has_deleted = False
        for other in other_topics:
            unschedule = partial(self._schedules.delete, other, name, id=new_id())
            has_deleted |= await call_with_retries(unschedule, self._timeout_s)
        return not has_deleted

    async def count_schedules(self, topic: Topic) -> int:
        """Return how many schedules a topic has."""
        return await self._schedules.count(topic)

    async def scheduled(self, topic: Topic) -> dict[str, str]:
        """Return the names of the schedules that are due first, each with its function or an empty string."""
        schedules = await self._schedules.load_next(topic)
        functions = dict[str, str]()
        for name, schedule in schedules.items():
            functions[name] = ""
            await asyncio.sleep(0)  # batches can be large, so let other tasks run
            with contextlib.suppress(ValueError):
                if len(schedule.batch) <= BYTES_MAX:
                    record = next(iter_records(schedule.batch))
                    functions[name] = parse_function_name(record.value)
        return functions

    async def send_due(self, topic: Topic, sent: list[str]) -> tuple[list[str], int | None]:
        """Send the jobs of the schedules that are due, up to a limit.

        `sent` has the names that the last calls have returned. If all due schedules are among them, nothing is sent.
        Returns the names of the due schedules, and the ms until the next one is due, or None if there is none.
        """
        now_ms, wait_ms, due_schedules = await self._schedules.load_due(topic)
        if due_schedules.keys() - set(sent):
            sends = (
                self._send_scheduled_job(topic, name, schedule, now_ms) for name, schedule in due_schedules.items()
            )
            for result in await gather_results(sends):
                value_or_raise(result)
        return list(due_schedules), wait_ms

    async def _send_scheduled_job(self, topic: Topic, name: str, schedule: Schedule, now_ms: int) -> None:
        """Send the job of a due schedule, and set its next time, unless another process has just done that.

        A schedule whose times this version cannot read is logged, and postponed by `UNUSABLE_RETRY_MS`.
        """
        try:
            due_ms = find_next_time_ms(*split_timetable(schedule.text), now_ms)
        except ValueError as error:  # stored by another version
            log.error("%s: the schedule %r cannot be used: %s", topic.name, name, error)
            await self._schedules.store(topic, name, schedule._replace(next_ms=now_ms + UNUSABLE_RETRY_MS), schedule)
        else:
            # One job stands for all missed times. The first of them may have had its job before Redis went back.
            scheduled_ms = find_last_time_ms(*split_timetable(schedule.text), schedule.next_ms, now_ms)
            if skips_if_busy(schedule.batch):
                await self._cancel_expired_job(topic, name)
            firing = await send_scheduled_job(
                self._schedules, topic, name, schedule, queue=self._queue, due_ms=scheduled_ms, next_ms=due_ms
            )
            if firing == "busy":
                log.info("%s: the schedule %r skips a job, because its last one is unfinished.", topic.name, name)

    async def _cancel_expired_job(self, topic: Topic, schedule_name: str) -> None:
        """Cancel the last job of a schedule if it has expired. It will not run, so the next one must not be skipped."""
        for job_id in await self._delayed.find_unique_owners(topic, UNIQUE_PARTITION, schedule_name):
            await self._changes.cancel_if_expired(RecordLocation(topic, UNIQUE_PARTITION, job_id, unique=schedule_name))

    def watch_schedules(self, topic: Topic) -> Wait:
        """Return a function that waits until the schedules of a topic have changed since now, or for a minute."""
        version = self._schedules.watch(topic)
        return partial(self._schedules.wait_for_change, topic, version, SCHEDULES_POLL_S)

    # --- members -------------------------------------------------------------------------------------------------

    async def heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        """Send a heartbeat. Return the member's epoch, the ids of its topics if new, and the wait for the next one."""
        groups = self._engine.groups
        version = self._engine.groups.version(self._queue)
        response = await groups.share_heartbeat(self._queue, heartbeat)
        interval_s = groups.settings_of(self._queue).group_share_heartbeat_interval_ms / 1000
        wait = partial(groups.wait_for_change, self._queue, version, interval_s)
        assigned = response.assigned or ()
        return response.member_epoch, [topic_id for topic_id, _ in assigned], wait

    def create_reader(
        self, member: str, rules: Callable[[], ShareRules], on_dead: OnDead, now_s: Callable[[], float]
    ) -> ShareReader:
        create_reader = self._engine.reading.create_share_reader
        return create_reader(self._queue, member, rules, on_dead, keep=True, once=True, now_s=now_s)

    async def begin_unique(
        self, topic: Topic, number: int, offset: int, id: str, unique: str, until_start: bool = False
    ) -> bool:
        """Mark a job with a unique key as begun, so that its key cannot cancel it. Return False if it was cancelled."""
        return await self._delayed.begin(topic, number, offset, id, unique, durable=until_start)

    async def release_awaited(
        self, topic: Topic, offset: int, unique: str, id: str, final_id: str | None = None
    ) -> None:
        """Let the job or set `id` start if it waits for the end of the job at `offset`, which waits for its result."""
        if final_id is not None:
            await self._parts.job_sets.release(topic, id, final_id)
            return
        awaited = RecordLocation(topic, UNIQUE_PARTITION, id, NO_OFFSET, unique)
        await self._delayed.release_awaited(awaited, self._queue, offset)

    async def begin(
        self, id: str, attempt: int, lock_ms: int, keep_ms: int, delivery: JobDelivery | None = None
    ) -> MayRun:
        """Store that an attempt at a job runs, for `lock_ms`. Return False if the job was cancelled."""
        error = encode_no_result(id, self._queue, "cancelled")
        return await self._results.begin(
            id, self._queue, attempt, lock_ms=lock_ms, keep_ms=keep_ms, if_cancelled=error, delivery=delivery
        )

    async def note(
        self,
        id: str,
        lock_ms: int = KEEP_LOCK,
        delay_ms: int = 0,
        error: str | None = None,
        data: bytes = b"",
        delivery: JobDelivery | None = None,
    ) -> bool:
        """Update the lock, the error or the progress (`data`) in a job's state. Return if it should be cancelled."""
        fields = {}
        if data:
            fields["progress"] = data
        if error is not None:
            fields["error"] = error.encode()
        is_failing = error is not None and lock_ms == KEEP_LOCK
        return await self._results.note(
            id, self._queue, lock_ms=lock_ms, delay_ms=delay_ms, is_failing=is_failing, delivery=delivery, **fields
        )

    async def wait_for_cancel(self, job_id: str) -> None:
        await self._results.wait_for_cancel(job_id, self._queue)

    async def end(self, id: str, level: str, keep_ms: int, data: bytes, delivery: JobDelivery | None = None) -> None:
        """Store `data` as the result of a job for `keep_ms`. Empty `data` means that the job was cancelled.

        `level` is the name of a topic: this waits until as many Redis servers have the result as a write to it needs.
        """
        error = encode_no_result(id, self._queue, "cancelled")
        await self._results.store(
            id,
            data or error,
            keep_ms,
            cancelled=not data,
            topic=level,
            queue=self._queue,
            delivery=delivery,
            if_cancelled=error,
        )

    async def acknowledge(
        self, topic: Topic, number: int, member: str, limits: tuple[int, int], endings: Sequence[Ending]
    ) -> list[int]:
        """Apply a member's acknowledgements, and return the indexes of those whose jobs it has not locked."""
        share = self._engine.shares.of(topic, number, self._queue)
        acknowledgements = [Acknowledgement(*ending) for ending in endings]
        lock_ms, in_flight_max = limits
        # `attempts_max` is so high that this call never makes a dead letter. Members store dead letters themselves,
        # with their own permissions.
        share_limits = ShareLimits(lock_ms, attempts_max=2**31, in_flight_max=in_flight_max, dead_letters=True)
        return await share.acknowledge(member, share_limits, acknowledgements)

    async def copied(self, topic: Topic, number: int, first: int, last: int, exhausted: bool) -> None:
        """Mark the jobs from offset `first` to `last` in partition `number` as finished: their dead letters are stored.

        With `exhausted`, they had used up all attempts. Otherwise they were rejected.
        """
        owner = EXHAUSTED if exhausted else REJECTED
        dead_range = AcquiredRange(first, last, attempts=0, expired=False, owner=owner)
        await self._engine.shares.of(topic, number, self._queue).finish_copied([dead_range])

    async def take_permits(
        self, member: str, sequence: int, lease_ms: int, held_limits: Sequence[HeldLimit], wanted: Sequence[int]
    ) -> tuple[list[bool], list[tuple[int, int]]]:
        """Store how many jobs a member runs, and let it start more. Raises ValueError for an index without a limit."""
        if max(wanted, default=0) >= len(held_limits):
            raise ValueError("A job names a limit that the call does not have.")
        return await self._parts.limits.take_permits(self._queue, member, sequence, lease_ms, held_limits, wanted)

    async def take_key_permits(
        self,
        member: str,
        sequence: int,
        lease_ms: int,
        held_limits: Sequence[HeldLimit],
        wanted: Sequence[int],
        held_keys: Sequence[tuple[str, int, int]],
        wanted_keys: Sequence[Sequence[int]],
    ) -> tuple[list[bool], list[tuple[int, int]], list[int]]:
        """Take permits for jobs with keys. Raises ValueError for an index without a limit or a key."""
        limit_count = len(held_limits)
        index_lists = []
        for index, key_indexes in zip(wanted, wanted_keys, strict=True):
            if index >= limit_count or max(key_indexes, default=-1) >= len(held_keys):
                raise ValueError("A job names a limit that the call does not have.")
            indexes = [index, *(limit_count + key_index for key_index in key_indexes)]
            index_lists.append(",".join(map(str, indexes)))
        key_limits = [(name, 0, 0, running_max, held_count) for name, running_max, held_count in held_keys]
        limits = [*held_limits, *key_limits]
        take_permits = self._parts.limits.take_permits
        grants, rooms = await take_permits(self._queue, member, sequence, lease_ms, limits, index_lists)
        return grants, rooms[:limit_count], [job_count for job_count, _ in rooms[limit_count:]]

    async def line_up(
        self, topic: Topic, number: int, member: str, lined_jobs: Sequence[tuple[int, str, int]]
    ) -> tuple[bool, list[int]]:
        """Add jobs to the lines of their keys, and park those whose turn it is not."""
        shares = self._engine.shares
        share = shares.of(topic, number, self._queue)
        return await line_up_jobs(self._engine.storage, share, member, lined_jobs, shares.park_ms)

    async def advance_lines(
        self,
        topic: Topic,
        number: int,
        steps: Sequence[tuple[str, int, int, list[int], list[int]]],
        member: str,
        lock_ms: int,
        lock_max: int,
    ) -> tuple[bool, list[tuple[bool, list[int]]]]:
        """Take jobs out of their lines, and wake the next ones."""
        share = self._engine.shares.of(topic, number, self._queue)
        if self._engine.shares.is_paused(self._queue):
            lock_max = 0
        park_ms = self._engine.shares.park_ms
        return await advance_key_lines(
            self._engine.storage, share, steps, park_ms, member=member, lock_ms=lock_ms, lock_max=lock_max
        )

    async def parked_keys(self, topic: Topic, number: int, after: str) -> list[str]:
        """Return the next names of keys under which jobs may be parked."""
        share = self._engine.shares.of(topic, number, self._queue)
        return await list_parked_keys(self._engine.storage, share, after)

    async def has_limits(self) -> bool:
        """Return whether a process has had limits for the queue so lately that jobs can be parked."""
        return await self._parts.limits.are_declared(self._queue)

    async def park(self, topic: Topic, number: int, member: str, function: str, offsets: Sequence[int]) -> int:
        """Let jobs that a member has locked wait for the limit of their function, and return their number."""
        share = self._engine.shares.of(topic, number, self._queue)
        return await park_jobs(self._engine.storage, share, member, function, offsets, self._engine.shares.park_ms)

    async def wake(self, topic: Topic, number: int, counts: Mapping[str, int]) -> list[tuple[int, int]]:
        """Let members lock the oldest parked jobs of each function in `counts`, at most so many."""
        share = self._engine.shares.of(topic, number, self._queue)
        return await wake_parked(self._engine.storage, share, counts)

    async def report(self, part: Part, texts: dict[str, bytes]) -> None:
        """Store reports for operators, such as the running jobs or their errors. `part` says which kind they are.

        `texts` has the reports by name, such as a member id. An empty one deletes the report with its name.
        """
        await self._engine.activity.store(self._queue, part, texts)

    async def swap_stamp(self, database: int, stamp: int) -> int:
        """Return the stamp of the queue's last checkpoint in a database, or 0. Replace it if `stamp` is higher."""
        name = str(database)
        reports = await self._engine.activity.read(self._queue, "stamps", [name])
        stored_stamp = int(reports[name].text) if reports else 0
        if stamp > stored_stamp:  # another process may store a lower one meanwhile, which only proves less
            await self._engine.activity.store(self._queue, "stamps", {name: b"%d" % stamp})
        return stored_stamp

    async def delete_finished(self, topic: Topic, partition: int, keep_ms: int, now_ms: int) -> None:
        with IMPORT_LOCK:  # a mere sender does not need it
            from redbroker.features.jobs.storage.finished import FinishedJobs

        await self._engine.part(FinishedJobs).delete(topic, partition, self._queue, keep_ms, now_ms)


def must_keep_order(record: NewRecord) -> bool:
    """Return whether a job has a `key=` and no delay. Such jobs start in the order of sending."""
    return not record.due_ms and not record.delay_ms and has_key(record.batch)


def decode_single_job(batch: bytes | memoryview) -> Record | None:
    """Return the record in the batch of a job with a unique key, or None if it is another kind of batch.

    Such a job has a small, uncompressed batch of its own. Others are not worth decoding.
    """
    header = read_header(batch)
    if header.count > 1 or header.codec or count_headers(batch[HEADER_BYTES:]) > HEADERS_MAX:
        return None
    return next(iter_records(batch), None)
