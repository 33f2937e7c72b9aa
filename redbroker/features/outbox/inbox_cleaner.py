"""Deletes the old rows of an inbox, but none whose event its group has yet to get a second time.

A duplicate can wait for longer than `keep`: behind a failed record of its key, or for a service that is stopped.

    a row is deleted `interval` after its end ──► so its duplicate, if that is not handled, is older than `interval`
    before that, the rows of all unhandled records that are so old get a new `keep`

Only those rows are renewed, so a key that waits for months does not let the inbox grow. For the rows of other
services, see `inbox_holds.py`.

After a restore, the commits are ahead of the database until the group has returned. Nothing is deleted meanwhile.

It uses only requests that handlers make as well, so it needs no further permission, and works on Apache Kafka.
"""

import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.records.reader import to_consumer_record
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.periodic import repeat
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.dead_letter_topics import decode_records
from redbroker.engine.groups.group_positions import GroupPositions
from redbroker.engine.log.log import Read
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.ranges import Range, subtract_ranges
from redbroker.features.outbox.database import Database, Statements, describe_error
from redbroker.features.outbox.group_return import load_commits
from redbroker.features.outbox.inbox_holds import advance_hold, list_readers
from redbroker.features.outbox.table_schema import ON_SHARED_INBOX

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.log.log import StoredBatch
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

INTERVAL_MS_MAX = 3_600_000
FIRST_ROUND_S = 60.0
"""A process may end before a whole interval has passed."""
READ_BYTES = 65_536
"""Small, because the handlers wait while a read is decoded."""
READ_WAIT_S = 30.0
ROWS_MAX = 5_000
IDS_AT_ONCE = 500
RECORDS_MAX = 200_000
"""With more old records that are not handled, a round deletes nothing. The next one continues behind them."""
RENEW = "UPDATE redbroker_inbox SET expires_ms = NOW_MS + ? WHERE expires_ms < NOW_MS + ? AND id IN ({ids}) RETURNING 1"
EXPIRE = f"""DELETE FROM redbroker_inbox WHERE expires_ms < ? AND id IN (
    SELECT id FROM redbroker_inbox WHERE expires_ms < ? ORDER BY expires_ms LIMIT {ROWS_MAX}
) RETURNING 1"""
TABLES = (ON_SHARED_INBOX, "")
"""Endings of a statement: for the shared inbox, and for the one that `search_path` finds."""


class Backlog(NamedTuple):
    """The records of a partition before `cutoff_ms` that are not done in `position`. A queue has no `subscription`."""

    subscription: Subscription | None
    group: str
    topic: Topic
    partition: int
    position: GroupPosition
    cutoff_ms: int


class InboxCleaner:
    """Cleans one inbox while its app runs. Inboxes can share a table, so it looks at all handlers and queues.

    keep_ms       the shortest `keep` of the app's inboxes
    list_row_ids  returns the ids under which an inbox may know a record of a subscription, or a job
    is_behind     returns whether the database lacks something that a group has committed
    """

    def __init__(
        self,
        engine: ClientEngine,
        declared: Declarations,
        database: Database,
        keep_ms: int,
        list_row_ids: Callable[[Subscription | None, ConsumerRecord], set[str]],
        is_behind: Callable[[], Awaitable[bool]],
    ) -> None:
        self._is_behind = is_behind
        self._engine = engine
        self._declared = declared
        self._statements = Statements(database)
        self._keep_ms = keep_ms
        self._interval_ms = min(INTERVAL_MS_MAX, keep_ms)
        self._list_row_ids = list_row_ids
        self._renewed_ends: dict[tuple[str, Topic, int], int] = {}  # by group; so a record is not read each round
        self._renewed_since_s = time.monotonic()

    async def run(self) -> None:
        """Clean regularly, until cancelled. Errors are only logged."""
        interval_s = self._interval_ms / 1000
        try:
            await repeat("The cleaning of the inbox", self._clean, interval_s, first_s=min(FIRST_ROUND_S, interval_s))
        finally:
            await self._statements.close()

    async def _clean(self) -> None:
        """Renew the rows that are still needed, and then delete those that have ended an interval ago."""
        now_ms = time.time_ns() // 1_000_000
        try:
            if not await self._is_behind() and await self._renew_rows(now_ms):
                await self._delete_rows(now_ms - self._interval_ms)
        except KafkaError as error:
            # An outage of Redis is logged elsewhere, and finished records can be deleted during a read.
            is_passing = error.retriable or error.code is ErrorCode.OFFSET_OUT_OF_RANGE
            level = logging.DEBUG if is_passing else logging.WARNING
            log.log(level, "The inbox keeps its old rows, because it is unknown which records wait: %s", error)
        except Exception as error:  # each driver has its own errors for a database that is away
            log.warning("The inbox cannot delete its old rows, and tries again: %s", describe_error(error))

    async def _delete_rows(self, cutoff_ms: int) -> None:
        for table in TABLES:
            end_ms = await advance_hold(self._statements, table, list_readers(self._declared), cutoff_ms)
            while len(await self._statements.run(EXPIRE + table, end_ms, end_ms)) == ROWS_MAX:
                pass  # there may be more

    async def _renew_rows(self, now_ms: int) -> bool:
        """Give a new `keep` to the rows of the old records that are not handled. Return whether that were all."""
        if (time.monotonic() - self._renewed_since_s) * 1000 >= self._keep_ms / 2:  # renewed rows end again
            self._renewed_ends.clear()
            self._renewed_since_s = time.monotonic()
        record_count = 0
        for backlog in await self._load_backlogs(now_ms):
            reader = (backlog.group, backlog.topic, backlog.partition)
            async for records, end in read_backlog(self._engine, backlog, self._renewed_ends.get(reader, 0)):
                if record_count >= RECORDS_MAX:
                    return False
                record_count += len(records)
                await self._renew_records(backlog.subscription, records)
                self._renewed_ends[reader] = end
        return True

    async def _renew_records(self, subscription: Subscription | None, records: list[ConsumerRecord]) -> None:
        row_ids = [row_id for record in records for row_id in self._list_row_ids(subscription, record)]
        for chunk in split_into_chunks(row_ids, IDS_AT_ONCE):
            renew = RENEW.format(ids=", ".join("?" for _ in chunk))
            for table in TABLES:
                await self._statements.run(renew + table, self._keep_ms, self._keep_ms, *chunk)

    async def _load_backlogs(self, now_ms: int) -> list[Backlog]:
        """Return a backlog for each partition that the handlers and queues of the app read."""
        backlogs = []
        cutoff_ms = now_ms - self._interval_ms
        for subscription in self._declared.subscriptions:
            for group in subscription.group_names:  # before a rename is done, the former name has the offsets
                positions = await _load_positions(self._engine, group, subscription.topic.name)
                for name in {partition.topic for partition in positions}:
                    for topic, index in await list_partitions(self._engine, name):
                        position = positions.get(TopicPartition(name, index), GroupPosition(0))
                        backlogs.append(Backlog(subscription, group, topic, index, position, cutoff_ms))
        # A queue deletes its finished jobs. So all that are left count, once they are so old that their rows can end.
        job_cutoff_ms = now_ms - self._keep_ms
        job_topics = [
            name for queue in self._declared.queues.values() if queue.workers for name in queue.options.topics
        ]
        for name in job_topics:
            for topic, index in await list_partitions(self._engine, name):
                backlogs.append(Backlog(None, "", topic, index, GroupPosition(0), job_cutoff_ms))
        return backlogs


async def _load_positions(engine: ClientEngine, group: str, topic: str) -> Mapping[TopicPartition, GroupPosition]:
    """Return the positions of a group in a topic and in its retry topics."""
    loader = GroupPositions(engine.offsets, engine.done_journals, engine.topics, engine.log)
    positions = {}
    for partition, commit in (await load_commits(engine, group, topic)).items():
        positions[partition] = await loader.load(group, partition, commit)
    return positions


async def list_partitions(engine: ClientEngine, name: str) -> list[tuple[Topic, int]]:
    """Return the partitions of a topic. One that does not exist has none."""
    topic = await engine.topics.find(name)
    return [(topic, index) for index in range(topic.partitions)] if topic else []


async def read_backlog(
    engine: ClientEngine, backlog: Backlog, first_offset: int
) -> AsyncIterator[tuple[list[ConsumerRecord], int]]:
    """Yield the records of a backlog from `first_offset` on, and where each read has ended.

    It jumps over the done ones, which can be millions behind one that waits.
    """
    start, end = await _load_old_range(engine, backlog)
    offset = max(start, first_offset, backlog.position.offset)
    if offset >= end:
        return
    for open_start, open_end in subtract_ranges([(offset, end)], backlog.position.list_done(offset, end)):
        offset = max(offset, open_start)
        while offset < open_end:
            batches = await _read_batches(engine, Read(backlog.topic, backlog.partition, offset, READ_BYTES))
            records = [
                to_consumer_record(backlog.topic.name, backlog.partition, record)
                for stored in batches
                for record in decode_records(stored.batch, stored.base_offset)
                if offset <= record.offset < end and not backlog.position.is_done(record.offset, record.key)
            ]
            offset = min(end, batches[-1].next_offset)
            yield records, offset


async def _load_old_range(engine: ClientEngine, backlog: Backlog) -> Range:
    """Return the offsets from the log start to the first record that is not older than the cutoff."""
    [bounds_or_error] = await engine.log.bounds([(backlog.topic, backlog.partition)])
    bounds = value_or_raise(bounds_or_error)
    [result] = await engine.log.find_time([(backlog.topic, backlog.partition, max(0, backlog.cutoff_ms))])
    first_young = value_or_raise(result)
    if first_young is None:
        return bounds.log_start_offset, bounds.high_watermark
    young_offset, _, _ = first_young
    return bounds.log_start_offset, young_offset


async def _read_batches(engine: ClientEngine, read: Read) -> list[StoredBatch]:
    """Return at least one batch. Those of a tiered topic may first have to arrive from the bucket."""

    async def try_read() -> list[StoredBatch]:
        [result] = await engine.log.read([read], max_bytes=READ_BYTES)
        batches = value_or_raise(result).batches
        if not batches:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"The records of {read.topic.name} have not arrived.")
        return batches

    return await Backoff(0.05, 1.0).retry(try_read, lambda error: error.retriable, within_s=READ_WAIT_S)
