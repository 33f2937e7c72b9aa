"""Finds records by timestamp in the bucket. The names of the objects show where to look."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.log.partitions import StoredBatch, TierRecords, split
from redbroker.engine.log.timestamps import first_at_or_after, latest_record
from redbroker.engine.tier.listing import objects_from

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.objects import LogObject

PAGE = 500
READ_BYTES = 1024 * 1024


class SearchedTier:
    """What both ways to read the bucket have in common."""

    _storage: Storage

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """See `Tier.read`."""
        raise NotImplementedError

    async def restore(self, partition: Partition) -> bool:
        """See `Tier.restore`."""
        raise NotImplementedError

    async def find_time(self, partition: Partition, timestamp: int, first: int) -> tuple[int, int, int] | None:
        """See `Tier.find_time`."""
        async for each in self._objects(partition, first):
            if each.max_timestamp >= timestamp and (each.timed or timestamp < 0):
                found = await self._search(partition, each, timestamp, first)
                if found is not None:
                    return found
        return None

    async def find_max_time(self, partition: Partition, first: int) -> tuple[int, int, int] | None:
        """See `Tier.find_max_time`."""
        best = None
        newest = None
        newest_ms = -2
        async for each in self._objects(partition, first):
            if each.first_offset < first:  # the largest timestamp may be that of a deleted record
                best = latest_record([batch async for batch in self._batches(partition, each, first)], first)
            elif (max_timestamp := each.max_timestamp if each.timed else -1) > newest_ms:
                newest = each
                newest_ms = max_timestamp
        if newest is not None and (best is None or newest_ms > best[1]):
            return await self._search(partition, newest, newest_ms, first)
        return best

    async def _objects(self, partition: Partition, first: int) -> AsyncIterator[LogObject]:
        """The objects with records that are only in the bucket, from offset `first` on."""
        while first < partition.local_start_offset:
            found = await objects_from(self._storage, partition, first, PAGE, self.restore)
            if not found:
                return
            for each in found:
                if each.first_offset >= partition.local_start_offset:
                    return
                yield each
            first = found[-1].last_offset + 1

    async def _search(
        self, partition: Partition, found: LogObject, timestamp: int, first: int
    ) -> tuple[int, int, int] | None:
        """The first record at or after a time in an object."""
        async for batch in self._batches(partition, found, first):
            record = first_at_or_after(batch, timestamp, first)
            if record is not None:
                return record
        return None

    async def _batches(self, partition: Partition, found: LogObject, first: int) -> AsyncIterator[StoredBatch]:
        """The batches of an object, from offset `first` on."""
        offset = max(first, found.first_offset)
        while offset <= found.last_offset:
            records = self.read(partition, offset, READ_BYTES)
            if isinstance(records, asyncio.Future):
                await records
                continue
            if isinstance(records, KafkaError):
                raise records
            for batch in split(records.slice):
                yield batch
            offset = records.slice.next_offset
