"""Finds records by timestamp in the bucket. The names of the objects show where to look."""

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.log.partitions import StoredBatch, TierRecords, TimedOffset, split_batches
from redbroker.engine.log.timestamps import find_first_at_or_after, find_latest_record
from redbroker.features.tier.listing import load_objects

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.objects import LogObject

PAGE = 500
READ_BYTES = 1024 * 1024


class SearchedTier:
    """Searches the bucket by timestamp. Subclasses provide the records: from the bucket, or through a worker."""

    _storage: Storage

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """Return the records from `offset` on, an error, or a future that ends when the next call will have one."""
        raise NotImplementedError

    async def restore(self, partition: Partition) -> bool:
        """Restore what Redis has lost of a partition. Return False if neither Redis nor the bucket has its log."""
        raise NotImplementedError

    async def find_time(self, partition: Partition, timestamp: int, first_offset: int) -> TimedOffset | None:
        """Return the first record in the bucket, from `first_offset` on, with this timestamp or a later one."""
        async for log_object in self._iterate_objects(partition, first_offset):
            # The records of an object that is not `timed` have the timestamp -1, so only a negative one can match.
            if log_object.max_timestamp >= timestamp and (log_object.timed or timestamp < 0):
                record = await self._search_object(partition, log_object, timestamp, first_offset)
                if record is not None:
                    return record
        return None

    async def find_max_time(self, partition: Partition, first_offset: int) -> TimedOffset | None:
        """Return the record with the largest timestamp in the bucket, from `first_offset` on, or None."""
        # The timestamp in a name is only a limit: that record may have been deleted or erased.
        objects = [log_object async for log_object in self._iterate_objects(partition, first_offset)]
        latest: TimedOffset | None = None
        for log_object in sorted(objects, key=_rank_object, reverse=True):
            if latest is not None and _rank_record(latest) >= _rank_object(log_object):
                break
            max_timestamp, _ = _rank_object(log_object)
            record = await self._search_object(partition, log_object, max_timestamp, first_offset)
            if record is None:
                batches = [batch async for batch in self._iterate_batches(partition, log_object, first_offset)]
                record = find_latest_record(batches, first_offset)
            if record is not None and (latest is None or _rank_record(record) > _rank_record(latest)):
                latest = record
        return latest

    async def _iterate_objects(self, partition: Partition, first_offset: int) -> AsyncIterator[LogObject]:
        """Yield the objects with records that are only in the bucket, from `first_offset` on."""
        while first_offset < partition.local_start_offset:
            page = await load_objects(self._storage, partition, first_offset, PAGE, self.restore)
            if not page:
                return
            for log_object in page:
                if log_object.first_offset >= partition.local_start_offset:
                    return
                yield log_object
            first_offset = page[-1].last_offset + 1

    async def _search_object(
        self, partition: Partition, log_object: LogObject, timestamp: int, first_offset: int
    ) -> TimedOffset | None:
        """Return the first record of an object, from `first_offset` on, with this timestamp or a later one."""
        async for batch in self._iterate_batches(partition, log_object, first_offset):
            record = find_first_at_or_after(batch, timestamp, first_offset)
            if record is not None:
                return record
        return None

    async def _iterate_batches(
        self, partition: Partition, log_object: LogObject, first_offset: int
    ) -> AsyncIterator[StoredBatch]:
        """Yield the batches of an object from `first_offset` on, waiting while they are loaded. Raises KafkaError."""
        offset = max(first_offset, log_object.first_offset)
        while offset <= log_object.last_offset:
            records = self.read(partition, offset, READ_BYTES)
            if isinstance(records, asyncio.Future):
                await records
                continue
            if isinstance(records, KafkaError):
                raise records
            for batch in split_batches(records.slice):
                yield batch
            offset = records.slice.next_offset


def _rank_record(record: TimedOffset) -> tuple[int, int]:
    """Return what makes a record the latest one: the larger timestamp, and then the smaller offset."""
    return record.timestamp, -record.offset


def _rank_object(log_object: LogObject) -> tuple[int, int]:
    """Return the highest rank that a record of an object can have."""
    max_timestamp = log_object.max_timestamp if log_object.timed else -1
    return max_timestamp, -log_object.first_offset
