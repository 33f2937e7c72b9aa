"""Lists the single jobs of a queue by state. A page has a bounded cost, however many jobs there are.

    in the log      by priority, partition and offset    the cursor is the next record, `mails:0:42`
    beside the log  by their time                        the cursor is the last job, `<due ms>-<id>`

Jobs that wait can be in both: one with a delay or a unique key is appended when a process has room for it.

    row  {name, id, unique, function, arguments, priority, record, state, sent_ms, due_ms, attempt, process,
          running_s, error}

`name` is for `QueueChanges`. `attempt` is the last one that has begun. What is unknown, or does not apply, is None.
"""

import asyncio
import contextlib
import re
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic_core import from_json, to_json

from redbroker.base.errors import ErrorCode, KafkaError, UsageError, value_or_raise
from redbroker.base.types import ConsumerRecord, format_record_position, split_into_chunks
from redbroker.engine.loads import counting_loads, limit_page_bytes
from redbroker.engine.log.log import Read
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.shares.delayed import APPENDED, RecordLocation
from redbroker.engine.shares.shares import HeldRange
from redbroker.engine.shares.spans import is_hidden
from redbroker.features.jobs.rules.records import (
    GENERATED_ID,
    ID_HEADER,
    NO_OFFSET,
    PRIORITIES,
    read_job_id,
    read_unique_key,
)
from redbroker.features.jobs.storage.activity import build_record_key, load_running_jobs
from redbroker.features.jobs.storage.batches import BYTES_MAX, decode_job_batches
from redbroker.features.jobs.storage.changes import RECORD_NAME, QueueChanges
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import SharePartition

STATES = ("waiting", "running", "retrying", "delayed")
LIMIT_MAX = 1_000
ARGUMENTS_CHARACTERS_MAX = 1_000
NAME_CHARACTERS_MAX = 200
READ_BYTES = 65_536
RANGES_AT_ONCE = 1_000
PARTITIONS_AT_ONCE = 10
PAGE_BYTES = 64 << 20
"""A page ends early when so many bytes were read for it."""
SEARCHES_MAX = 50
"""A page ends early after so many calls that find no job."""
DELAYED_CURSOR = re.compile(r"(\d{1,16})-([0-9a-f]*)", re.ASCII)
get_offset = attrgetter("offset")
NEVER_LOCKED = HeldRange(first_offset=0, last_offset=0, attempts=0, due_ms=0, member=None)
"""The state of jobs that no process has locked yet."""

Row = dict[str, Any]


class Entry(NamedTuple):
    """One step in a listing of jobs. The listing can be continued after it with `cursor`.

    Usually it is a job, described by `row`. If `row` is None, a search has found no job, and only the cursor advances.
    `key` identifies the job in activity reports (`build_record_key`), and `member` is the id of the member that runs
    it. Both can be empty.
    """

    cursor: str
    row: Row | None = None
    key: str = ""
    member: str = ""


class DecodedRange(NamedTuple):
    """The records at some `offsets` of a partition, sorted by offset."""

    share: SharePartition
    offsets: range
    records: list[ConsumerRecord]


class DelayedJob(NamedTuple):
    """A job among the delayed records, not yet in the log. Such jobs are listed in the sort order of these tuples."""

    due_ms: int
    id: str
    partition_index: int  # in the partitions of all priorities


async def list_jobs(
    engine: Engine, queue: str, state: str, *, after: str = "", limit: int = 50, bytes_max: int | None = None
) -> dict[str, Any]:
    """Return one page of the jobs in a state, as `{"jobs": rows, "next": cursor}`. Raises KafkaError and UsageError.

    Pass the cursor as `after` for the next page. It is None on the last one. If jobs are large, or very many in another
    state come first, a page can be short or empty, and still have a next one. `bytes_max` replaces `PAGE_BYTES`.
    """
    if state not in STATES:
        raise UsageError(f"there is no state {state}; a job is {', '.join(STATES[:-1])} or {STATES[-1]}")
    if not 1 <= limit <= LIMIT_MAX:
        raise UsageError(f"a page has 1 to {LIMIT_MAX:,} jobs, not {limit:,}")
    listing = Listing(engine, queue, state, limit)
    jobs = list[Entry]()
    empty_searches = 0
    cursor: str | None = after
    page_bytes = limit_page_bytes(bytes_max or PAGE_BYTES)
    with counting_loads() as loads:
        async with contextlib.aclosing(listing.iter_after(after)) as entries:
            async for entry in entries:
                has_read_enough = cursor != after and loads.nbytes > page_bytes  # each page must advance the cursor
                if len(jobs) == limit or empty_searches == SEARCHES_MAX or has_read_enough:
                    break
                cursor = entry.cursor
                if entry.row is None:
                    empty_searches += 1
                else:
                    jobs.append(entry)
            else:
                cursor = None  # the list has ended
    rows = await add_activity(engine, queue, jobs)
    return {"jobs": rows, "next": cursor}


class Listing:
    """Finds the jobs of a queue that are in one state, for a page of up to `limit` jobs."""

    def __init__(self, engine: Engine, queue: str, state: str, limit: int) -> None:
        self._engine = engine
        self._queue = queue
        self._state = state
        self._limit = limit
        self._priority_topics = list_priority_topics(queue)
        self._partitions: list[tuple[Topic, int]] = []
        for topic in QueueChanges(engine, queue).topics:
            self._partitions += [(topic, partition) for partition in range(topic.partitions)]
        self._last_decoded: DecodedRange | None = None

    async def iter_after(self, cursor: str) -> AsyncGenerator[Entry]:
        """Yield the entries after a cursor: first the jobs in the log, then the delayed jobs that are not in it yet.

        A cursor is a record such as `mails:0:42`, or `<due ms>-<id>` for a delayed job, or empty for the beginning.
        Raises UsageError for one that is not from this queue.
        """
        log_cursor = RECORD_NAME.fullmatch(cursor)
        delayed_cursor = DELAYED_CURSOR.fullmatch(cursor)
        start_priority = 0
        start_partition = 0
        start_offset = 0
        if log_cursor and log_cursor[1] in self._priority_topics:
            start_priority = self._priority_topics.index(log_cursor[1])
            start_partition = int(log_cursor[2])
            start_offset = int(log_cursor[3])
        elif cursor and not delayed_cursor:
            raise UsageError(f"{cursor} is no position in the jobs of queue {self._queue}; begin at the first page")

        if not delayed_cursor and self._state != "delayed":
            start = (start_priority, start_partition)
            for topic, partition in self._partitions:
                position = (self._priority_topics.index(topic.name), partition)
                if position < start:
                    continue
                share = self._engine.shares.of(topic, partition, self._queue)
                async for entry in self._iter_log(share, offset=start_offset if position == start else 0):
                    yield entry

        if self._state in ("waiting", "delayed") and self._partitions:
            after_ms = int(delayed_cursor[1]) if delayed_cursor else 0
            after_id = delayed_cursor[2] if delayed_cursor else ""
            async for entry in self._iter_beside_log(after_ms, after_id):
                yield entry

    async def _iter_log(self, share: SharePartition, offset: int) -> AsyncIterator[Entry]:
        """Yield the jobs in the log of a partition from `offset` on: first those in flight, then the new ones.

        A job is in flight if a process has locked it before, and it is not finished.
        """
        topic, partition = share.topic_partition
        progress = await share.describe()
        locked_count = sum(progress.locked.values())
        in_flight_counts = {
            "waiting": progress.unbegun,
            "running": locked_count,
            "retrying": progress.in_flight - locked_count,
        }
        offset = max(offset, progress.first_offset)
        if in_flight_counts[self._state]:
            now_ms = await self._engine.delayed.now_ms(topic)
            while ranges := await share.load_held_ranges(offset, RANGES_AT_ONCE):
                for held in ranges:
                    if classify_in_flight(held, now_ms) == self._state:
                        first_offset = max(offset, held.first_offset)
                        async for entry in self._iter_range(share, first_offset, held.last_offset + 1, held):
                            yield entry
                if len(ranges) < RANGES_AT_ONCE:
                    break
                offset = ranges[-1].last_offset + 1
                # An entry without a job lets the caller end its page here.
                yield Entry(format_record_position(topic.name, partition, offset))
        if self._state == "waiting":
            [bounds_or_error] = await self._engine.log.bounds([(topic, partition)])
            bounds = value_or_raise(bounds_or_error)
            first_offset = max(offset, progress.next_offset, bounds.log_start_offset)
            async for entry in self._iter_range(
                share, first_offset, bounds.high_watermark, NEVER_LOCKED, has_cancelled=progress.cancelled > 0
            ):
                yield entry

    async def _iter_range(
        self, share: SharePartition, offset: int, end_offset: int, held: HeldRange, *, has_cancelled: bool = False
    ) -> AsyncIterator[Entry]:
        """Yield the jobs from `offset` to before `end_offset`. For a chunk without jobs, yield an entry without a row.

        `held` has the delivery state that these jobs share: their attempts, their due time, and the member that has
        locked them. With `has_cancelled`, some of them may be cancelled, and those are left out.
        """
        topic, partition = share.topic_partition
        due_ms = held.due_ms if self._state == "retrying" else 0
        member_id = held.member if self._state == "running" else None
        while offset < end_offset:
            decoded = await self._load_records(share, offset)
            if decoded is None:
                return
            chunk_end = min(end_offset, decoded.offsets.stop)
            cancelled_offsets = await share.load_cancelled(offset, chunk_end - 1) if has_cancelled else ()
            start_index = bisect_left(decoded.records, offset, key=get_offset)
            end_index = bisect_left(decoded.records, chunk_end, key=get_offset)
            chunk = decoded.records[start_index:end_index]
            records = [record for record in chunk if record.offset not in cancelled_offsets]
            for record in records:
                yield Entry(
                    cursor=format_record_position(topic.name, partition, record.offset + 1),
                    row=self._build_row(record, held.attempts, due_ms),
                    key=build_record_key(topic, partition, record.offset),
                    member=member_id or "",
                )
            if not records:
                yield Entry(format_record_position(topic.name, partition, chunk_end))
            offset = chunk_end

    async def _load_records(self, share: SharePartition, offset: int) -> DecodedRange | None:
        """Return the records of a range that contains `offset`, or None if the log does not have it.

        The last range is reused if it has the offset. Jobs of aborted transactions are left out. Those of a batch that
        cannot be decoded get the error as their value.
        """
        cached = self._last_decoded
        if cached is not None and cached.share is share and offset in cached.offsets:
            return cached
        topic, partition = share.topic_partition
        read = Read(topic, partition, offset, READ_BYTES, committed=True)
        [result_or_error] = await self._engine.log.read([read], max_bytes=READ_BYTES)
        if isinstance(result_or_error, KafkaError) and result_or_error.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            return None
        result = value_or_raise(result_or_error)
        if not result.batches:
            return None
        records_by_offset = dict[int, ConsumerRecord]()
        for stored, jobs in decode_job_batches(self._engine, read, result.batches):
            end_offset = stored.next_offset
            if is_hidden(stored, result.aborted):
                continue
            if isinstance(jobs, KafkaError):
                first_offset = max(offset, stored.base_offset)
                end_offset = min(end_offset, first_offset + LIMIT_MAX)
                message = f"Its batch cannot be read: {jobs}".encode()
                for broken_offset in range(first_offset, end_offset):
                    records_by_offset[broken_offset] = ConsumerRecord(
                        topic.name, partition, broken_offset, timestamp_ms=-1, key=None, value=message
                    )
            else:
                records_by_offset |= {job.offset: job for job in jobs}
        records = sorted(records_by_offset.values(), key=get_offset)
        self._last_decoded = DecodedRange(share, range(offset, end_offset), records)
        return self._last_decoded

    async def _iter_beside_log(self, after_ms: int, after_id: str) -> AsyncIterator[Entry]:
        """Yield the jobs among the delayed records, which are not in the log yet, that follow this due time and id.

        Those that are due are listed in the state "waiting", and the others in the state "delayed".
        """
        delayed = self._engine.delayed
        first_topic, _ = self._partitions[0]
        now_ms = await delayed.now_ms(first_topic)
        if self._state == "delayed" and after_ms <= now_ms:
            after_ms = now_ms + 1
            after_id = ""
        until_ms = now_ms if self._state == "waiting" else APPENDED  # `APPENDED` is above all real due times
        jobs = await self._find_first_delayed(after_ms, after_id, until_ms)
        for job in jobs:  # one by one, because jobs can be large
            topic, partition = self._partitions[job.partition_index]
            batch = await delayed.load_waiting_batch(RecordLocation(topic, partition, job.id))
            row = None
            if batch:  # otherwise, it was appended or cancelled meanwhile
                for _, timestamp_ms, key, value, headers in iter_records(batch):
                    record = ConsumerRecord(
                        topic.name, partition, NO_OFFSET, timestamp_ms, key=key, value=value, headers=headers
                    )
                    row = self._build_row(record, attempt=0, due_ms=job.due_ms, delayed_id=job.id)
                    if job.due_ms > now_ms:
                        row["sent_ms"] = None  # its timestamp is the time when it is due
            yield Entry(f"{job.due_ms}-{job.id}", row)
        # The caller stops iterating when its page is full. So if this is reached after more than `limit` jobs, some of
        # them were gone, and more are needed.
        if len(jobs) > self._limit:
            async for entry in self._iter_beside_log(jobs[-1].due_ms, jobs[-1].id):
                yield entry

    async def _find_first_delayed(self, after_ms: int, after_id: str, until_ms: int) -> list[DelayedJob]:
        """Return the first `limit` + 1 delayed jobs of all partitions, sorted by due time and id.

        Only jobs that follow (`after_ms`, `after_id`) and are due by `until_ms` count. The extra job shows whether
        there is a next page.
        """
        delayed = self._engine.delayed
        count = self._limit + 1
        jobs = list[DelayedJob]()
        for indexes in split_into_chunks(list(range(len(self._partitions))), PARTITIONS_AT_ONCE):
            reads = [
                delayed.list_waiting_after(*self._partitions[index], after_ms, after_id, count) for index in indexes
            ]
            results = await asyncio.gather(*reads)
            for index, times_and_ids in zip(indexes, results, strict=True):
                jobs += [DelayedJob(due_ms, job_id, index) for due_ms, job_id in times_and_ids if due_ms <= until_ms]
            jobs = sorted(jobs)[:count]
        return jobs

    def _build_row(self, record: ConsumerRecord, attempt: int, due_ms: int, delayed_id: str = "") -> Row:
        """Return the dict that describes a job in the list. `add_activity` later fills in its last three fields.

        `due_ms` is 0 if the job has no due time. A delayed job has no offset yet, so it is named by `delayed_id`.
        """
        function, arguments = describe_call(record.value)
        position = format_record_position(record.topic, record.partition, record.offset) if record.offset >= 0 else None
        name = position or delayed_id
        has_id_header = any(header_name == ID_HEADER for header_name, _ in record.headers)
        job_id = read_job_id(record) if has_id_header else name
        return {
            "name": name,
            "id": job_id if GENERATED_ID.fullmatch(job_id) else name,
            "unique": read_unique_key(record)[:ARGUMENTS_CHARACTERS_MAX] or None,
            "function": function,
            "arguments": arguments,
            "priority": PRIORITIES[self._priority_topics.index(record.topic)],
            "record": position,
            "state": self._state,
            "sent_ms": record.timestamp_ms if record.timestamp_ms >= 0 else None,
            "due_ms": due_ms or None,
            "attempt": attempt,
            "process": None,
            "running_s": None,
            "error": None,
        }


def classify_in_flight(held: HeldRange, now_ms: int) -> str:
    """Return the state of a range of jobs that were delivered and are not finished.

    They are "running" while a member's lock on them lasts, and "retrying" after an attempt. They are "waiting" if a
    member has given them back before any attempt.
    """
    if held.member is not None and held.due_ms > now_ms:
        return "running"
    return "retrying" if held.attempts else "waiting"


def describe_call(value: bytes | None) -> tuple[str | None, str | None]:
    """Return the name of a job's function and its arguments as JSON, both shortened for display.

    If the job's value is not JSON with `function` and `arguments`, return None and the value as a string.
    """
    if value is None:
        return None, None
    function = None
    arguments = value
    with contextlib.suppress(ValueError, TypeError, KeyError):
        if len(value) <= BYTES_MAX and value.lstrip()[:1] == b"{":
            call = from_json(value)
            if isinstance(call["function"], str):
                arguments = to_json(call["arguments"])
                function = call["function"][:NAME_CHARACTERS_MAX]
    # A character has up to 4 bytes. One more character shows whether the string must be cut.
    shortened = arguments[: 4 * (ARGUMENTS_CHARACTERS_MAX + 1)].decode(errors="backslashreplace")
    if len(shortened) > ARGUMENTS_CHARACTERS_MAX:
        shortened = shortened[: ARGUMENTS_CHARACTERS_MAX - 1] + "…"
    return function, shortened


async def add_activity(engine: Engine, queue: str, jobs: list[Entry]) -> list[Row]:
    """Fill in `error`, `process` and `running_s` from the reports of the processes, and return the rows of the jobs."""
    errors = await engine.activity.read(queue, "errors", [job.key for job in jobs if job.key])
    member_ids = {job.member for job in jobs if job.member}
    running = await load_running_jobs(engine, queue, member_ids)
    group = await engine.groups.get(queue) if member_ids else None
    rows = []
    for _, row, key, member_id in jobs:
        assert row is not None
        if key in errors:
            row["error"] = errors[key].text.decode(errors="replace")
        if member_id in running:
            row["process"] = running[member_id].process
            row["running_s"] = running[member_id].jobs.get(key)
        elif member_id:  # it has reported nothing, as with Kafka's clients
            member = None if group is None else group.members.get(member_id)
            row["process"] = member_id if member is None else f"{member.client_id}@{member.client_host}"
        rows.append(row)
    return rows
