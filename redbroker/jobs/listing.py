"""Lists the single jobs of a queue by state. A page has a bounded cost, however many jobs there are.

    in the log      by priority, partition and offset    the cursor is the next record, `mails:0:42`
    beside the log  by their time                        the cursor is the last job, `<due ms>-<id>`

Jobs that wait can be in both places: one with a delay or a unique text is appended when a process has room for it.

    row  {name, id, unique, function, arguments, priority, record, state, sent_ms, due_ms, attempt, process,
          running_s, error}

`name` is for `QueueChanges`. `attempt` is the last one that has begun. What is unknown, or does not apply, is None.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from bisect import bisect_left
from collections.abc import AsyncGenerator, AsyncIterator
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic_core import from_json, to_json

from redbroker.base.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.base.types import ConsumerRecord, record_name, split_into_chunks
from redbroker.engine.loads import counting_loads
from redbroker.engine.log.log import Read
from redbroker.engine.shares.delayed import APPENDED, Place
from redbroker.engine.shares.reader import is_hidden
from redbroker.engine.shares.shares import HeldRange
from redbroker.jobs.activity import record_key, running_of
from redbroker.jobs.batches import BYTES_MAX, jobs_in
from redbroker.jobs.changes import RECORD, QueueChanges
from redbroker.jobs.records import ID, OWN_ID, PRIORITIES, id_of, level_names, unique_of
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.shares.shares import SharePartition

STATES = ("waiting", "running", "retrying", "delayed")
LIMIT_MAX = 1_000
ARGUMENTS_SHOWN = 1_000
NAME_SHOWN = 200
READ_BYTES = 65_536
RANGES_AT_ONCE = 1_000
AT_ONCE = 10
PAGE_BYTES = 64 << 20
"""A page ends early when so many bytes were read for it."""
SEARCHES_MAX = 50
"""A page ends early after so many calls that find no job."""
DELAYED = re.compile(r"(\d{1,16})-([0-9a-f]*)", re.ASCII)
OFFSET = attrgetter("offset")
NEW = HeldRange(0, 0, 0, 0, None)

Row = dict[str, Any]


class Found(NamedTuple):
    """A job, or without `row`, a place up to which there is none. The list continues at `cursor`."""

    cursor: str
    row: Row | None = None
    key: str = ""
    member: str = ""


async def list_jobs(engine: Engine, queue: str, state: str, *, after: str = "", limit: int = 50) -> dict[str, Any]:
    """{jobs, next}: rows, and the `after` of the next page, or None. Raises KafkaError and UsageError.

    If jobs are large, or very many in another state come first, a page can be short or empty, and have a next one.
    """
    if state not in STATES:
        raise UsageError(f"there is no state {state}; a job is {', '.join(STATES[:-1])} or {STATES[-1]}")
    if not 1 <= limit <= LIMIT_MAX:
        raise UsageError(f"a page has 1 to {LIMIT_MAX:,} jobs, not {limit:,}")
    listing = Listing(engine, queue, state, limit)
    jobs = list[Found]()
    searches = 0
    cursor: str | None = after
    with counting_loads() as loads:
        async with contextlib.aclosing(listing.after(after)) as found:
            async for each in found:
                if len(jobs) == limit or searches == SEARCHES_MAX or (cursor != after and loads.nbytes > PAGE_BYTES):
                    break
                cursor = each.cursor
                searches = searches + (each.row is None)
                jobs += [each] if each.row else []
            else:
                cursor = None
    return {"jobs": await with_activity(engine, queue, jobs), "next": cursor}


class Listing:
    """Finds the jobs in one state."""

    def __init__(self, engine: Engine, queue: str, state: str, limit: int) -> None:
        self._engine = engine
        self._queue = queue
        self._state = state
        self._limit = limit
        self._levels = level_names(queue)
        topics = QueueChanges(engine, queue).topics
        self._partitions = [(topic, number) for topic in topics for number in range(topic.partitions)]
        self._read: tuple[SharePartition, range, list[ConsumerRecord]] | None = None

    async def after(self, cursor: str) -> AsyncGenerator[Found, None]:
        """The jobs after a cursor."""
        record = RECORD.fullmatch(cursor)
        delayed = DELAYED.fullmatch(cursor)
        if cursor and not delayed and not (record and record[1] in self._levels):
            raise UsageError(f"{cursor} is no place in the jobs of queue {self._queue}; begin at the first page")
        start = (self._levels.index(record[1]), int(record[2])) if record else (0, 0)
        for topic, number in () if delayed or self._state == "delayed" else self._partitions:
            if (here := (self._levels.index(topic.name), number)) >= start:
                share = self._engine.shares.of(topic, number, self._queue)
                async for each in self._in_log(share, int(record[3]) if record and here == start else 0):
                    yield each
        if self._state in ("waiting", "delayed") and self._partitions:
            async for each in self._beside_log(*((int(delayed[1]), delayed[2]) if delayed else (0, ""))):
                yield each

    async def _in_log(self, share: SharePartition, offset: int) -> AsyncIterator[Found]:
        topic, number = share.topic_partition
        state = await share.describe()
        locked = sum(state.locked.values())
        wanted = {"waiting": state.unbegun, "running": locked, "retrying": state.in_flight - locked}[self._state]
        now_ms = await self._engine.delayed.now_ms(topic) if wanted else 0
        offset = max(offset, state.first_offset)
        while wanted and (ranges := await share.held(offset, RANGES_AT_ONCE)):
            for held in ranges:
                is_locked = held.member is not None and held.due_ms > now_ms
                if self._state == ("running" if is_locked else "retrying" if held.attempts else "waiting"):
                    async for each in self._records(share, max(offset, held.first_offset), held.last_offset + 1, held):
                        yield each
            if len(ranges) < RANGES_AT_ONCE:
                break
            offset = ranges[-1].last_offset + 1
            yield Found(record_name(topic.name, number, offset))
        if self._state == "waiting":
            bounds = raised(*await self._engine.log.bounds([(topic, number)]))
            first = max(offset, state.next_offset, bounds.log_start_offset)
            async for each in self._records(share, first, bounds.high_watermark, NEW, state.cancelled > 0):
                yield each

    async def _records(
        self, share: SharePartition, offset: int, end: int, held: HeldRange, has_cancelled: bool = False
    ) -> AsyncIterator[Found]:
        """The jobs from an offset up to `end`, which are in the same state."""
        topic, number = share.topic_partition
        while offset < end and (read := await self._around(share, offset)) is not None:
            until = min(end, read[0].stop)
            cancelled = await share.cancelled(offset, until - 1) if has_cancelled else ()
            low, high = (bisect_left(read[1], each, key=OFFSET) for each in (offset, until))
            records = [each for each in read[1][low:high] if each.offset not in cancelled]
            for record in records:
                row = self._row(record, held.attempts, held.due_ms if self._state == "retrying" else 0)
                after = record_name(topic.name, number, record.offset + 1)
                key = record_key(topic, number, record.offset)
                yield Found(after, row, key, (held.member or "") if self._state == "running" else "")
            if not records:
                yield Found(record_name(topic.name, number, until))
            offset = until

    async def _around(self, share: SharePartition, offset: int) -> tuple[range, list[ConsumerRecord]] | None:
        """Some offsets with this one, and their records. None if the log does not have it."""
        if self._read is None or self._read[0] is not share or offset not in self._read[1]:
            read = Read(*share.topic_partition, offset, READ_BYTES, committed=True)
            [result] = await self._engine.log.read([read], max_bytes=READ_BYTES)
            if isinstance(result, KafkaError) and result.code is ErrorCode.OFFSET_OUT_OF_RANGE:
                return None
            if not (batches := (found := raised(result)).batches):
                return None
            records = dict[int, ConsumerRecord]()
            for stored, jobs in jobs_in(self._engine, read, batches):
                end = stored.next_offset
                if is_hidden(stored, found.aborted):
                    continue
                if isinstance(jobs, KafkaError):
                    first = max(offset, stored.base_offset)
                    text = f"Its batch cannot be read: {jobs}".encode()
                    for at in range(first, end := min(end, first + LIMIT_MAX)):
                        records[at] = ConsumerRecord(read.topic.name, read.partition, at, -1, None, text)
                else:
                    records |= {each.offset: each for each in jobs}
            self._read = share, range(offset, end), sorted(records.values(), key=OFFSET)
        return self._read[1:]

    async def _beside_log(self, after_ms: int, after_id: str) -> AsyncIterator[Found]:
        delayed = self._engine.delayed
        now_ms = await delayed.now_ms(self._partitions[0][0])
        if self._state == "delayed" and after_ms <= now_ms:
            after_ms = now_ms + 1
            after_id = ""
        end_ms = now_ms if self._state == "waiting" else APPENDED
        first = list[tuple[int, str, int]]()
        for some in split_into_chunks(list(enumerate(self._partitions)), AT_ONCE):
            found = await asyncio.gather(
                *(delayed.after(*each, after_ms, after_id, self._limit + 1) for _, each in some)
            )
            first += [(*each, at) for (at, _), jobs in zip(some, found, strict=True) for each in jobs]
            first = sorted(each for each in first if each[0] <= end_ms)[: self._limit + 1]
        for due_ms, id, at in first:  # one by one, because jobs can be large
            batch = await delayed.waiting_batch(place := Place(*self._partitions[at], id))
            row = None
            for _, time_ms, key, value, headers in iter_records(batch) if batch else ():
                record = ConsumerRecord(place.topic.name, place.number, -1, time_ms, key, value, headers)
                row = self._row(record, 0, due_ms, id) | ({"sent_ms": None} if due_ms > now_ms else {})
            yield Found(f"{due_ms}-{id}", row)
        if len(first) > self._limit:  # some were appended meanwhile, and had no row
            async for each in self._beside_log(*first[-1][:2]):
                yield each

    def _row(self, record: ConsumerRecord, attempt: int, due_ms: int, own_id: str = "") -> Row:
        function, arguments = call_of(record.value)
        place = record_name(record.topic, record.partition, record.offset) if record.offset >= 0 else None
        id = id_of(record) if any(name == ID for name, _ in record.headers) else own_id or place or ""
        return {
            "name": place or own_id,
            "id": id if OWN_ID.fullmatch(id) else place or own_id,
            "unique": unique_of(record)[:ARGUMENTS_SHOWN] or None,
            "function": function,
            "arguments": arguments,
            "priority": PRIORITIES[self._levels.index(record.topic)],
            "record": place,
            "state": self._state,
            "sent_ms": record.timestamp_ms if record.timestamp_ms >= 0 else None,
            "due_ms": due_ms or None,
            "attempt": attempt,
            "process": None,
            "running_s": None,
            "error": None,
        }


def call_of(value: bytes | None) -> tuple[str | None, str | None]:
    """The function of a job and its arguments as text; in a queue with one worker, None and the value."""
    function = None
    with contextlib.suppress(ValueError, TypeError, KeyError):
        is_object = value and len(value) <= BYTES_MAX and value.lstrip()[:1] == b"{"
        if value and is_object and isinstance((call := from_json(value))["function"], str):
            function, value = call["function"][:NAME_SHOWN], to_json(call["arguments"])
    text = None if value is None else value[: 4 * ARGUMENTS_SHOWN + 4].decode(errors="backslashreplace")
    return function, text if text is None or len(text) <= ARGUMENTS_SHOWN else text[: ARGUMENTS_SHOWN - 1] + "…"


async def with_activity(engine: Engine, queue: str, jobs: list[Found]) -> list[Row]:
    """The rows, with what the processes have reported about these jobs."""
    errors = await engine.activity.read(queue, "errors", [each.key for each in jobs if each.key])
    members = {each.member for each in jobs if each.member}
    running = await running_of(engine, queue, members)
    group = await engine.groups.get(queue) if members else None
    rows = []
    for _, row, key, member in jobs:
        assert row is not None
        if key in errors:
            row["error"] = errors[key].text.decode(errors="replace")
        if member in running:
            row["process"], row["running_s"] = running[member].process, running[member].jobs.get(key)
        elif member:
            known = None if group is None else group.members.get(member)
            row["process"] = member if known is None else f"{known.client_id}@{known.client_host}"
        rows.append(row)
    return rows
