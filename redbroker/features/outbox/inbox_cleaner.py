"""Deletes the old rows of an inbox, but none whose event its group has yet to get a second time.

A duplicate can wait for longer than `keep`: behind a failed record of its key, or for a service that is stopped.

    a row is deleted `interval` after its end ──► so its duplicate, if that is not handled, is older than `interval`
    before that, the rows of all unhandled records that are so old get a new `keep`

Only those rows are renewed, so a key that waits for months does not let the inbox grow.
"""

import logging
import time
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING

from redbroker.admin.client import make_cluster
from redbroker.admin.group_positions import load_positions
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.records.reader import Reader, to_consumer_record
from redbroker.admin.reports.progress import select_retry_topics_of
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.ranges import subtract_ranges
from redbroker.features.outbox.database import Database, Statements, describe_error
from redbroker.features.outbox.table_schema import ON_SHARED_INBOX

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.app.wiring.connection import Connection
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

INTERVAL_MS_MAX = 3_600_000
ROWS_MAX = 5_000
IDS_AT_ONCE = 500
RECORDS_MAX = 200_000
"""With more old records that are not handled, a round deletes nothing. The next one continues behind them."""
RENEW = "UPDATE redbroker_inbox SET expires_ms = NOW_MS + ? WHERE id IN ({ids}) RETURNING 1"
EXPIRE = f"""DELETE FROM redbroker_inbox WHERE expires_ms < ? AND id IN (
    SELECT id FROM redbroker_inbox WHERE expires_ms < ? ORDER BY expires_ms LIMIT {ROWS_MAX}
) RETURNING 1"""
TABLES = (ON_SHARED_INBOX, "")
"""Endings of a statement: for the shared inbox, and for the one that `search_path` finds."""


class InboxCleaner:
    """Cleans one inbox while its app runs.

    subscriptions  those that may use the inbox
    list_row_ids   returns the ids under which the inbox may know a record of a subscription
    """

    def __init__(
        self,
        connection: Connection,
        database: Database,
        keep_ms: int,
        subscriptions: list[Subscription],
        list_row_ids: Callable[[Subscription, ConsumerRecord], list[str]],
    ) -> None:
        self._connection = connection
        self._statements = Statements(database)
        self._keep_ms = keep_ms
        self._interval_ms = min(INTERVAL_MS_MAX, keep_ms)
        self._subscriptions = subscriptions
        self._list_row_ids = list_row_ids
        self._renewed_ends: dict[tuple[str, TopicPartition], int] = {}  # by group; so a record is not read each round
        self._renewed_since_s = time.monotonic()

    async def run(self) -> None:
        """Clean regularly, until cancelled. Errors are only logged."""
        try:
            await repeat("The cleaning of the inbox", self._clean, self._interval_ms / 1000)
        finally:
            await self._statements.close()

    async def _clean(self) -> None:
        """Renew the rows that are still needed, and then delete those that have ended an interval ago."""
        cutoff_ms = time.time_ns() // 1_000_000 - self._interval_ms
        try:
            if await self._renew_rows(cutoff_ms):
                await self._delete_rows(cutoff_ms)
        except KafkaError as error:  # an outage of Redis is logged elsewhere
            level = logging.DEBUG if error.retriable else logging.WARNING
            log.log(level, "The inbox keeps its old rows, because it is unknown which records wait: %s", error)
        except Exception as error:  # each driver has its own errors for a database that is away
            log.warning("The inbox cannot delete its old rows, and tries again: %s", describe_error(error))

    async def _delete_rows(self, cutoff_ms: int) -> None:
        for table in TABLES:
            while len(await self._statements.run(EXPIRE + table, cutoff_ms, cutoff_ms)) == ROWS_MAX:
                pass  # there may be more

    async def _renew_rows(self, cutoff_ms: int) -> bool:
        """Give a new `keep` to the rows of the unhandled records before `cutoff_ms`. Return whether that were all."""
        if (time.monotonic() - self._renewed_since_s) * 1000 >= self._keep_ms / 2:  # renewed rows end again
            self._renewed_ends.clear()
            self._renewed_since_s = time.monotonic()
        record_count = 0
        for subscription in self._subscriptions:
            async for records in self._read_old_records(subscription, cutoff_ms):
                if record_count >= RECORDS_MAX:
                    return False
                record_count += len(records)
                row_ids = [row_id for record in records for row_id in self._list_row_ids(subscription, record)]
                for chunk in split_into_chunks(row_ids, IDS_AT_ONCE):
                    renew = RENEW.format(ids=", ".join("?" for _ in chunk))
                    for table in TABLES:
                        await self._statements.run(renew + table, self._keep_ms, *chunk)
        return True

    async def _read_old_records(
        self, subscription: Subscription, cutoff_ms: int
    ) -> AsyncIterator[list[ConsumerRecord]]:
        """Yield the records before `cutoff_ms` that a subscription has not handled, unless their rows are renewed."""
        cluster = make_cluster(self._connection, ADMIN_EXTENSIONS)
        for group in subscription.group_names:  # before a rename is done, the former name has the offsets
            positions = await load_positions(cluster, group)
            retry_topics = select_retry_topics_of(subscription.topic.name, group, cluster.get_topics())
            for name in (subscription.topic.name, *retry_topics):
                topic = await cluster.find_topic(name)
                if topic is None or not any(partition.topic == name for partition in positions):
                    continue
                indexes = range(topic.partitions)
                starts = await resolve_position(cluster, topic, Position("start"), indexes)
                ends = await resolve_position(cluster, topic, Position("time", cutoff_ms), indexes)
                for index in indexes:
                    partition = TopicPartition(name, index)
                    position = positions.get(partition, GroupPosition(starts[index]))
                    start = max(starts[index], position.offset, self._renewed_ends.get((group, partition), 0))
                    async for records, end in _read_open(cluster, topic, index, position, start, ends[index]):
                        yield records
                        self._renewed_ends[group, partition] = end


async def _read_open(
    cluster: Cluster, topic: Topic, partition: int, position: GroupPosition, start: int, end: int
) -> AsyncIterator[tuple[list[ConsumerRecord], int]]:
    """Yield the records from `start` to before `end` that are not done, and where each read has ended.

    It jumps over the done ones, which can be millions behind one that waits.
    """
    if start >= end:
        return
    reader = Reader(cluster, topic, {partition: start}, {partition: end})
    for open_start, open_end in subtract_ranges([(start, end)], position.list_done(start, end)):
        reader.next_offsets[partition] = max(reader.next_offsets[partition], open_start)
        while not reader.is_done and reader.next_offsets[partition] < open_end:
            records = [
                to_consumer_record(topic.name, partition, record)
                for _, record in await reader.read_records()
                if not position.is_done(record.offset, record.key)
            ]
            yield records, min(end, reader.next_offsets[partition])
