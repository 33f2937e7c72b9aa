"""Finds records of a partition by their timestamps, in Redis and in the bucket."""

from bisect import bisect_left
from typing import TYPE_CHECKING

from redbroker.engine.log.partitions import TimedOffset, parse_entry, parse_last_offset
from redbroker.engine.log.timestamps import find_first_at_or_after, find_latest_record
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.log.partition import LogState, Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage

ENTRIES_PER_CALL = 64


class TimeSearch:
    """Searches one partition at a time. Its methods raise KafkaError."""

    def __init__(self, storage: Storage, partitions: Partitions, read_bytes: int) -> None:
        self._storage = storage
        self._partitions = partitions
        self._read_bytes = read_bytes

    async def find_first(
        self, topic: Topic, partition_index: int, timestamp: int, *, fail_fast: bool
    ) -> TimedOffset | None:
        """Return the first readable record with this timestamp (ms) or a later one, or None.

        Records are readable if they are below the high watermark. The bucket has the older records of a tiered topic,
        so it is searched before Redis.
        """
        partition = self._partitions.get(topic, partition_index)
        state = await self._partitions.load_confirmed_state(partition, fail_fast)
        first_offset = state.log_start_offset
        while True:
            if first_offset < state.local_start_offset:
                record = await self._partitions.tier.find_time(partition, timestamp, first_offset)
                if record is not None:
                    return record
                first_offset = state.local_start_offset
            record = await self._find_first_in_redis(partition, timestamp, first_offset, state, fail_fast)
            if not topic.tiered:
                return record
            state = await self._partitions.load_confirmed_state(partition, fail_fast)
            if state.local_start_offset <= first_offset:
                return record
            # Meanwhile, some of these records have left Redis. Search them in the bucket.

    async def _find_first_in_redis(
        self, partition: Partition, timestamp: int, first_offset: int, state: LogState, fail_fast: bool
    ) -> TimedOffset | None:
        """Return the first readable record in Redis, from `first_offset` on, with this timestamp or a later one."""
        keys = partition.keys
        next_offset = first_offset
        while True:
            has_match, next_offset, _leader_epoch, *entry = await self._storage.run(
                script("find_timestamp"),
                (keys.log, keys.state, keys.epochs, keys.times),
                (partition.topic.hex, timestamp, next_offset, ENTRIES_PER_CALL),
                fail_fast=fail_fast,
            )
            if has_match:
                entry_id, fields = entry
                record = find_first_at_or_after(parse_entry(entry_id, fields), timestamp, state.log_start_offset)
                if record is not None:
                    return record if record.offset < state.high_watermark else None
                next_offset = parse_last_offset(entry_id) + 1  # the record is before the log start offset
            elif next_offset < 0:  # the script has reached the end of the log
                return None

    async def find_latest(self, topic: Topic, partition_index: int) -> TimedOffset | None:
        """Return the readable record with the largest timestamp, or None if there is no record."""
        partition = self._partitions.get(topic, partition_index)
        state = await self._partitions.load_confirmed_state(partition)
        while True:
            record = await self._find_latest_in_state(partition, state)
            if not topic.tiered:
                return record
            searched_state = state
            state = await self._partitions.load_confirmed_state(partition)
            if state.local_start_offset == searched_state.local_start_offset:
                return record
            # Records have moved from Redis to the bucket during the search, which may have missed them. Search again.

    async def _find_latest_in_state(self, partition: Partition, state: LogState) -> TimedOffset | None:
        """Return the record with the largest timestamp, assuming that the log is still in this state."""
        if state.log_start_offset >= state.high_watermark:
            return None
        latest = None
        if state.log_start_offset < state.local_start_offset:
            latest = await self._partitions.tier.find_max_time(partition, state.log_start_offset)
            is_in_bucket = state.max_timestamp_offset < state.local_start_offset
            if is_in_bucket and latest and latest.timestamp >= state.max_timestamp:
                return latest
        if state.local_start_offset <= state.max_timestamp_offset < state.high_watermark:
            # Redis knows which batch has the largest timestamp.
            if not partition.knows_epoch(state.max_timestamp_offset):
                await self._partitions.load_epochs(partition, state.max_timestamp_offset)
            entries = await self._partitions.request_entries(partition, state.max_timestamp_offset, nbytes=1, count=1)
            batches = [parse_entry(*entry) for entry in entries]
            is_untrimmed = all(batch.base_offset >= state.log_start_offset for batch in batches)
            if is_untrimmed:
                return find_latest_record(batches, state.log_start_offset)
        # The record with the largest timestamp may be trimmed, or not confirmed.
        return await self._scan_for_latest(partition, state, latest)

    async def _scan_for_latest(
        self, partition: Partition, state: LogState, latest: TimedOffset | None
    ) -> TimedOffset | None:
        """Read all records in Redis, and return the one with the largest timestamp, or `latest` if none is later."""
        offset = state.local_start_offset
        while offset < state.high_watermark:
            if not partition.knows_epoch(offset):
                await self._partitions.load_epochs(partition, offset)
            entries = await self._partitions.request_entries(partition, offset, self._read_bytes)
            if not entries:
                break
            last_offsets = [parse_last_offset(entry_id) for entry_id, _ in entries]
            readable_count = bisect_left(last_offsets, state.high_watermark)
            batches = [parse_entry(*entry) for entry in entries[:readable_count]]
            record = find_latest_record(batches, state.log_start_offset)
            if record is not None and (latest is None or record.timestamp > latest.timestamp):
                latest = record
            offset = last_offsets[-1] + 1
        return latest
