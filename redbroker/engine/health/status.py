"""The current state of partitions and Redis masters, for metrics.

Reads many partitions in few round trips, and changes nothing. Unlike `Log.bounds`, it opens no log and runs no script
per partition. If something cannot be read (Redis is unreachable, the topic is deleted), its result is None.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.base.units import AtMost
from redbroker.engine.health.unwritten import find_unwritten_retries
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_info
from redbroker.wire.records import HEADER_BYTES, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

AT_ONCE = 200
"""Calls that are sent together. Requests of clients are handled in between."""

COUNT_CALLS_MAX = 4
"""Calls to count the records of a partition. Each one reads up to 500 batches."""

FIELDS = (
    "id",
    "start",
    "next",
    "epoch",
    "written",
    "trimmed",
    "batches",
    "time",
    "first",
    "tiered_written",
    "first_written",
    "confirmed",
)
"""The fields of a partition's state hash that `PartitionStatus` needs."""


class PartitionStatus(NamedTuple):
    """The offsets, leader epoch, sizes and largest timestamp of a partition. `newest_ms` is -1 if it never had one.

    `nbytes` is the size in Redis, and `bucket_bytes` that in the bucket. Both can have the same records.
    `appended_bytes` is the size of all batches that were ever appended, also of those that are deleted.
    `is_confirmed` is False if the stored high watermark is behind the log end.
    """

    log_start_offset: int
    log_end_offset: int
    epoch: int
    nbytes: int
    batches: int
    newest_ms: int
    bucket_bytes: int = 0
    appended_bytes: int = 0
    is_confirmed: bool = True


class RecordCount(NamedTuple):
    """Records between two offsets, and the time of the first one, or of its append; None or -1 if it is unknown."""

    records: int
    """An `AtMost` if it may be too high."""
    first_ms: int | None


NOTHING_COUNTED = RecordCount(records=0, first_ms=None)


class CountedRange(NamedTuple):
    """The offsets of a partition whose records are counted. `end` is exclusive."""

    topic: Topic
    partition: int
    start: int
    end: int


class MasterStatus(NamedTuple):
    """A Redis master: its response time, including the time in the queue, and its INFO."""

    seconds: float
    info: Mapping[str, str]


class ClusterStatus:
    """Reads the state of partitions and masters: `engine.status`."""

    def __init__(self, storage: Storage, settings: Settings) -> None:
        self._storage = storage
        self._prefix = settings.key_prefix

    async def load_partitions(self, partitions: Sequence[tuple[Topic, int]]) -> list[PartitionStatus | None]:
        """Return the status of each partition, or None if it cannot be read."""
        statuses = await self.try_partitions(partitions, fail_fast=False)
        return [None if isinstance(status, KafkaError) else status for status in statuses]

    async def try_partitions(
        self, partitions: Sequence[tuple[Topic, int]], *, fail_fast: bool
    ) -> list[PartitionStatus | KafkaError | None]:
        """Return the status of each partition, the error of Redis, or None if its state is missing or damaged."""

        def request_state(partition: tuple[Topic, int]) -> asyncio.Future[Any]:
            topic, index = partition
            key = PartitionKeys.states(self._prefix, topic.name) % index
            return self._storage.call(key, "HMGET", key, *FIELDS, fail_fast=fail_fast)

        statuses: list[PartitionStatus | KafkaError | None] = []
        for (topic, _), reply in zip(partitions, await _request_in_chunks(partitions, request_state), strict=True):
            statuses.append(reply if isinstance(reply, KafkaError) else _parse_partition_status(topic, reply))
        return statuses

    async def find_unwritten_retries(self, read_count: int) -> set[TopicPartition]:
        """Return partitions of retry topics that never had a record, if that costs less than `read_count` reads."""
        return await find_unwritten_retries(self._storage, self._prefix, read_count)

    async def count_records(
        self, ranges: Sequence[tuple[Topic, int, int, int]], calls_max: int = COUNT_CALLS_MAX
    ) -> list[RecordCount | None]:
        """Count the records that consumers would receive in each (topic, partition, start offset, end offset).

        This is the only place that turns offsets into a number of records. Transaction markers do not count, nor do
        records that were aborted, compacted or erased. Those of open transactions do.

        A count is exact, or else an `AtMost`: each offset counts that is not inspected, because it is in the bucket, or
        beyond `calls_max` calls of the script. The result is None for a partition that cannot be read.
        """
        counts: list[RecordCount | None] = [NOTHING_COUNTED] * len(ranges)
        uncounted: dict[int, CountedRange] = {}  # by the index in `ranges`
        for index, (topic, partition, start, end) in enumerate(ranges):
            if start < end:
                uncounted[index] = CountedRange(topic, partition, start, end)
        for _ in range(calls_max):
            if not uncounted:
                break
            requested = uncounted
            uncounted = {}
            replies = await _request_in_chunks(list(requested.values()), self._request_count)
            for (index, offsets), reply in zip(requested.items(), replies, strict=True):
                if isinstance(reply, KafkaError):
                    counts[index] = None
                    continue
                records, next_offset, header, cut_batches, is_exact = reply
                if not is_exact:
                    records = AtMost(records)
                for base_offset, batch in cut_batches:
                    records += _count_in_batch(batch, base_offset, offsets)
                so_far = counts[index] or NOTHING_COUNTED
                first_ms = _parse_first_timestamp(header) if so_far.first_ms is None else so_far.first_ms
                counts[index] = RecordCount(so_far.records + records, first_ms)
                if next_offset < offsets.end:
                    uncounted[index] = offsets._replace(start=next_offset)
        for index, offsets in uncounted.items():
            so_far = counts[index] or NOTHING_COUNTED
            counts[index] = so_far._replace(records=so_far.records + AtMost(offsets.end - offsets.start))
        return counts

    async def count_or_bound_records(
        self, ranges: Sequence[tuple[Topic, int, int, int]], calls_max: int = COUNT_CALLS_MAX
    ) -> list[int]:
        """Return the numbers of `count_records`. A range that cannot be read has at most a record for each offset."""
        counts = await self.count_records(ranges, calls_max)
        return [
            AtMost(end - start) if count is None else count.records
            for (_, _, start, end), count in zip(ranges, counts, strict=True)
        ]

    async def load_masters(self, timeout_s: float | None = None) -> dict[str, MasterStatus | None]:
        """Return the status of each Redis master by address; None for one that fails or exceeds `timeout_s`."""
        began_s = time.perf_counter()
        response_times_s: dict[str, float] = {}
        calls = self._storage.each_master("INFO")

        def note_response_time(address: str, _call: object) -> None:
            response_times_s[address] = time.perf_counter() - began_s

        for address, call in calls.items():
            call.add_done_callback(partial(note_response_time, address))
        ended_calls, late_calls = await asyncio.wait(calls.values(), timeout=timeout_s)
        for call in late_calls:
            call.cancel()
        replies = dict(zip(ended_calls, await _gather_replies(list(ended_calls)), strict=True))
        statuses: dict[str, MasterStatus | None] = {}
        for address, call in calls.items():
            reply = replies.get(call)
            if reply and not isinstance(reply, KafkaError):
                statuses[address] = MasterStatus(response_times_s[address], self._parse_master_info(address, reply))
            else:
                statuses[address] = None
        return statuses

    # --- private -----------------------------------------------------------------------------------------------

    def _parse_master_info(self, address: str, reply: bytes) -> dict[str, str]:
        """Return the fields of INFO, without clients that replicate and are not replicas, such as migration tools."""
        replicas, non_replicas = self._storage.replication_clients(address, reply)
        hidden_prefixes = tuple(f"ip={host},port={port}," for host, port in non_replicas)
        fields = {name: value for name, value in parse_info(reply).items() if not value.startswith(hidden_prefixes)}
        return fields | {"connected_slaves": str(len(replicas))}

    def _request_count(self, offsets: CountedRange) -> asyncio.Future[Any]:
        """Send one call of count_records.lua, which counts the records at the beginning of a range."""
        keys = self._build_keys(offsets.topic, offsets.partition)
        script_keys = keys.log, keys.epochs, keys.state, keys.objects, keys.transactions, keys.aborted, keys.producers
        has_erasures = int(offsets.topic.erased_ms > 0)  # the state of a log does not show those in the bucket
        return self._storage.run(script("count_records"), script_keys, (offsets.start, offsets.end, has_erasures))

    def _build_keys(self, topic: Topic, partition: int) -> PartitionKeys:
        return PartitionKeys(self._prefix, TopicPartition(topic.name, partition))


def _parse_partition_status(topic: Topic, fields: Sequence[bytes | None]) -> PartitionStatus | None:
    """Parse the values of `FIELDS`. Return None if they are missing, damaged, or of another topic with this name."""
    if fields[0] != topic.hex:  # the first field is the topic id
        return None
    try:
        start, end, epoch, written, trimmed, batches, newest_ms = (int(field or 0) for field in fields[1:8])
        first, copied_written, first_written = (None if field is None else int(field) for field in fields[8:11])
        confirmed = fields[11]  # `<offset> <written>`; missing if nothing was appended since the log has replicas
        is_confirmed = not confirmed or int(confirmed.partition(b" ")[0]) >= end
    except ValueError:
        return None
    if first is not None:  # older records are in the bucket
        start = first
    # Both values count the bytes ever appended: up to the end of the records in the bucket, and up to their start.
    bucket_bytes = 0 if first_written is None else (copied_written or 0) - first_written
    return PartitionStatus(
        log_start_offset=start,
        log_end_offset=end,
        epoch=epoch,
        nbytes=max(0, written - trimmed),
        batches=batches,
        newest_ms=newest_ms,
        bucket_bytes=bucket_bytes,
        appended_bytes=written,
        is_confirmed=is_confirmed,
    )


def _count_in_batch(batch: bytes, base_offset: int, offsets: CountedRange) -> int:
    """Return how many records of a batch are in a range. If it cannot be decoded, all count."""
    header = read_header(batch)
    shift = base_offset - header.base_offset  # a stored batch has the offsets that its producer has sent
    try:
        return sum(offsets.start <= record.offset + shift < offsets.end for record in iter_records(batch))
    except KafkaError:
        return AtMost(header.count)


def _parse_first_timestamp(header: bytes | None) -> int | None:
    """Return the time of the first record from the batch header that count_records.lua returns, or None."""
    if not header:
        return None
    if len(header) < HEADER_BYTES:  # for a batch that is only in the bucket, the script returns a time in ms instead
        return int(header)
    parsed = read_header(header)
    return parsed.max_timestamp if parsed.log_append_time else parsed.first_timestamp


async def _request_in_chunks[T](items: Sequence[T], request: Callable[[T], asyncio.Future[Any]]) -> list[Any]:
    """Send a request for each item, `AT_ONCE` at a time. Return the reply or the KafkaError of each."""
    replies: list[Any] = []
    for chunk in split_into_chunks(items, AT_ONCE):
        replies += await _gather_replies([request(item) for item in chunk])
    return replies


async def _gather_replies(calls: Sequence[asyncio.Future[Any]]) -> list[Any]:
    """Wait for all calls, and return the reply or the KafkaError of each. Other errors are raised."""
    replies = await asyncio.gather(*calls, return_exceptions=True)
    for reply in replies:
        if isinstance(reply, BaseException) and not isinstance(reply, KafkaError):
            raise reply
    return replies
