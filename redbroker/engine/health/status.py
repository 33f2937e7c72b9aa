"""The current state of partitions and Redis masters, for metrics.

Reads many partitions in few round trips, and changes nothing. Unlike `Log.bounds`, it opens no log and runs no script
per partition. If something cannot be read (Redis is unreachable, the topic is deleted), its result is None.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_info
from redbroker.wire.records import HEADER_BYTES, read_header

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
)
"""The fields of a partition's state hash that `PartitionStatus` needs."""

T = TypeVar("T")


class PartitionStatus(NamedTuple):
    """The offsets, leader epoch, sizes and largest timestamp of a partition. `newest_ms` is -1 if it never had one.

    `nbytes` is the size in Redis, and `bucket_bytes` that in the bucket. Both can have the same records.
    """

    log_start_offset: int
    log_end_offset: int
    epoch: int
    nbytes: int
    batches: int
    newest_ms: int
    bucket_bytes: int = 0


class Counted(NamedTuple):
    """Records between two offsets, and the time of the first one, or of its append; None or -1 if it is unknown."""

    records: int
    first_ms: int | None


class MasterStatus(NamedTuple):
    """A Redis master: its response time, including the time in the queue, and its INFO."""

    seconds: float
    info: Mapping[str, str]


class ClusterStatus:
    """Reads the state of partitions and masters: `engine.status`."""

    def __init__(self, storage: Storage, settings: Settings) -> None:
        self._storage = storage
        self._prefix = settings.key_prefix

    async def partitions(self, wanted: Sequence[tuple[Topic, int]]) -> list[PartitionStatus | None]:
        """The status of each partition."""

        def read(each: tuple[Topic, int]) -> asyncio.Future[Any]:
            state = self._keys(each).state
            return self._storage.call(state, "HMGET", state, *FIELDS)

        replies = await _in_portions(wanted, read)
        return [_partition_status(topic, reply) for (topic, _), reply in zip(wanted, replies, strict=True)]

    async def count(
        self, wanted: Sequence[tuple[Topic, int, int, int]], calls_max: int = COUNT_CALLS_MAX
    ) -> list[Counted | None]:
        """The records from one offset to another, as consumers receive them: without those that transactions hide.

        After `calls_max` calls for a partition, each of the other offsets counts as a record.
        """

        def read(each: tuple[Topic, int, int, int]) -> asyncio.Future[Any]:
            keys = self._keys(each[:2])
            names = keys.log, keys.epochs, keys.state, keys.objects, keys.transactions, keys.aborted, keys.producers
            return self._storage.run(script("count_records"), names, (*each[2:], int(not each[0].compacted)))

        found = dict[int, Counted | None]()
        left = {place: each for place, each in enumerate(wanted) if each[2] < each[3]}
        for _ in range(calls_max):
            replies = await _in_portions(list(left.values()), read)
            for (place, (topic, number, _, end)), reply in zip(list(left.items()), replies, strict=True):
                before = found.get(place) or Counted(0, None)
                if reply is None:
                    found[place] = None
                    del left[place]
                    continue
                records, offset, header = reply
                first_ms = _timestamp(header) if before.first_ms is None else before.first_ms
                found[place] = Counted(before.records + records, first_ms)
                left[place] = topic, number, offset, end
                if offset >= end:
                    del left[place]
            if not left:
                break
        for place, (*_, offset, end) in left.items():
            counted = found.get(place) or Counted(0, None)
            found[place] = counted._replace(records=counted.records + end - offset)
        return [found.get(place, Counted(0, None)) for place in range(len(wanted))]

    async def masters(self, timeout_s: float | None = None) -> dict[str, MasterStatus | None]:
        """The status of each Redis master, by address; None for those that do not reply within `timeout_s`."""
        began_s = time.perf_counter()
        took_s: dict[str, float] = {}
        calls = self._storage.each_master("INFO")

        def timed(address: str) -> Callable[[object], None]:
            return lambda _: took_s.update({address: time.perf_counter() - began_s})

        for address, call in calls.items():
            call.add_done_callback(timed(address))
        replied, late = await asyncio.wait(calls.values(), timeout=timeout_s)
        for call in late:
            call.cancel()
        infos = dict(zip(replied, await _replies(list(replied)), strict=True))
        return {
            address: MasterStatus(took_s[address], self._info(address, info)) if (info := infos.get(call)) else None
            for address, call in calls.items()
        }

    # --- private -----------------------------------------------------------------------------------------------

    def _info(self, address: str, reply: bytes) -> dict[str, str]:
        """The fields of INFO, without clients that replicate and are not replicas, such as migration tools."""
        replicas, others = self._storage.replication_clients(address, reply)
        hidden = tuple(f"ip={host},port={port}," for host, port in others)
        fields = {name: value for name, value in parse_info(reply).items() if not value.startswith(hidden)}
        return fields | {"connected_slaves": str(len(replicas))}

    def _keys(self, partition: tuple[Topic, int]) -> PartitionKeys:
        return PartitionKeys(self._prefix, TopicPartition(partition[0].name, partition[1]))


def _partition_status(topic: Topic, fields: Sequence[bytes | None] | None) -> PartitionStatus | None:
    """The status from the values of FIELDS. None if they belong to a deleted topic of the same name, or are damaged."""
    if fields is None or fields[0] != topic.hex:
        return None
    try:
        start, end, epoch, written, trimmed, batches, newest_ms = (int(field or 0) for field in fields[1:8])
        first, copied_written, first_written = (None if field is None else int(field) for field in fields[8:])
    except ValueError:
        return None
    if first is not None:  # older records are in the bucket
        start = first
    in_bucket = 0 if first_written is None else (copied_written or 0) - first_written
    return PartitionStatus(start, end, epoch, max(0, written - trimmed), batches, newest_ms, in_bucket)


def _timestamp(header: bytes | None) -> int | None:
    if not header:
        return None
    if len(header) < HEADER_BYTES:  # a time, because the record is only in the bucket
        return int(header)
    read = read_header(header)
    return read.max_timestamp if read.log_append_time else read.first_timestamp


async def _in_portions(wanted: Sequence[T], read: Callable[[T], asyncio.Future[Any]]) -> list[Any]:
    replies: list[Any] = []
    for portion in split_into_chunks(wanted, AT_ONCE):
        replies += await _replies([read(each) for each in portion])
    return replies


async def _replies(calls: Sequence[asyncio.Future[Any]]) -> list[Any]:
    """The replies; None for calls that failed."""
    replies = await asyncio.gather(*calls, return_exceptions=True)
    for reply in replies:
        if isinstance(reply, BaseException) and not isinstance(reply, KafkaError):
            raise reply
    return [None if isinstance(reply, KafkaError) else reply for reply in replies]
