"""The partitions that a worker has used: reads their state and entries, and creates and deletes their logs.

Each read first sends `read_state.lua`, which returns log start, log end and leader epoch. `Partition` keeps the reply
for the next read. If a partition has no log because its creator failed before opening it, the first user opens it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from struct import Struct
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.partition import PARTITIONS_CACHED_MAX, LogState, Partition
from redbroker.engine.scripts import script
from redbroker.settings.config import Settings
from redbroker.wire.records import new_tuple, read_headers

if TYPE_CHECKING:
    from redbroker.engine.log.recent import Slice
    from redbroker.engine.log.watermark import Watermark
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.wire.log_object import AbortedRange

log = logging.getLogger(__name__)

BATCH = b"b"
"""The only field of an entry."""
LAST_OFFSET_DELTA = Struct(">i").unpack_from  # at byte 23 of a batch
DROPPED_MARKER_MS = 600_000
STEP_ENTRIES = 250
STEP_BYTES = 4 * 1024 * 1024
"""What one call deletes at most. Redis needs about half a millisecond for it and serves no other request meanwhile."""
STEP_LOGS = 50
"""How many logs one call creates, in about the same time. Fewer partitions are handled one by one."""
DECLARE_ATTEMPTS = 5


class Tier(Protocol):
    """Reads records that are in the bucket and not in Redis (engine/tier/)."""

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """The records from `offset` on: up to `nbytes`, but at least one batch.

        If they must be loaded first, returns a future that ends when the next call will have a result.
        """

    async def find_time(self, partition: Partition, timestamp: int, first: int) -> tuple[int, int, int] | None:
        """As `Log.find_time`, for the records from offset `first` on that are only in the bucket."""

    async def find_max_time(self, partition: Partition, first: int) -> tuple[int, int, int] | None:
        """As `Log.find_max_time`, for the same records."""

    async def restore(self, partition: Partition) -> bool:
        """Restore the log of a partition, or the names of its objects, if Redis has lost them.

        Returns False if the log is missing, and the bucket has nothing of it.

        Raises a retriable error if this process has no access to the bucket. A worker then restores it.
        """


class TierRecords(NamedTuple):
    """Neighbouring batches from the bucket, and the aborted transactions that have records in them."""

    slice: Slice
    aborted: Sequence[AbortedRange] = ()


class StoredBatch(NamedTuple):
    """A batch as the producer sent it, with the baseOffset and partitionLeaderEpoch that it has in the log."""

    batch: bytes
    base_offset: int
    next_offset: int
    """The offset after the last record."""
    leader_epoch: int


def stored(id_: bytes, fields: Sequence[bytes]) -> StoredBatch:
    """A stream entry as a batch; its offsets are in the ID. KAFKA_STORAGE_ERROR if only a later version can read it."""
    epoch, _, last_text = id_.partition(b"-")
    last = int(last_text)
    if fields[0] != BATCH or len(fields) != 2:
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"A later version has stored the records at offset {last} in a form that this one cannot read. fix: update"
            " this process.",
        )
    batch = fields[1]
    return new_tuple(StoredBatch, (batch, last - LAST_OFFSET_DELTA(batch, 23)[0], last + 1, int(epoch)))


def split(slice_: Slice) -> list[StoredBatch]:
    """The batches of a slice, one by one."""
    batches = []
    at = 0
    for header in read_headers(slice_.batches):
        end = at + header.nbytes
        next_offset = header.base_offset + header.last_offset_delta + 1
        batch = bytes(slice_.batches[at:end])
        batches.append(StoredBatch(batch, header.base_offset, next_offset, header.partition_leader_epoch))
        at = end
    return batches


def _cleared(keys: PartitionKeys) -> tuple[bytes, ...]:
    """The keys that a new log must not inherit, in the order of open_partition.lua."""
    log_keys = keys.log, keys.state, keys.epochs, keys.producers, keys.times
    return *log_keys, *keys.compaction, *keys.transactional, *keys.tier, *keys.queue


async def run_declaring(storage: Storage, name: str, keys: Sequence[bytes], args: Sequence[Any]) -> Any:
    """Run a script that uses the keys of all share groups (lib/share_keys.lua)."""
    more: Sequence[bytes] = ()
    for _ in range(DECLARE_ATTEMPTS):
        reply = await storage.run(script(name), (*keys, *more), args)
        if not isinstance(reply, list) or reply[0] != b"undeclared":
            return reply
        more = reply[1]
    raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "New share groups keep joining this partition. Try again.")


class Partitions:
    """The partitions of one key prefix, and all calls for them except appends."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        exists: Callable[[Topic], Awaitable[bool]] | None,
        watermark: Watermark,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._storage = storage
        self._prefix = settings.key_prefix
        self._overshoot = settings.read_overshoot_bytes
        self._exists = exists
        self._watermark = watermark
        self.now = now
        self.holds: Callable[[bytes, int], int] = lambda key, ms: 0  # see `Expiry`
        self._cached: dict[tuple[bytes, int], Partition] = {}
        self._read_state = script("read_state")
        self.tier: Tier
        """Reads the records that are only in the bucket. Set before the first topic can be tiered."""
        self.held_up: set[Partition] = set()
        """Partitions whose readers wait for the end of a transaction. `HeldUp` empties it."""

    def get(self, topic: Topic, number: int) -> Partition:
        """A partition of a topic. It may not exist in Redis."""
        partition = self._cached.get((topic.hex, number))
        if partition is None:
            if len(self._cached) >= PARTITIONS_CACHED_MAX:
                self._cached.clear()
            partition = self._cached[topic.hex, number] = Partition(self._prefix, topic, number)
        elif partition.topic is not topic:
            partition.topic = topic  # its configs have changed
        return partition

    # --- reading -----------------------------------------------------------------------------------------------

    def request_state(self, partition: Partition, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Ask Redis for the state of the log; pass the reply to `update`.

        `fail_fast`, here and below: do not wait for a master that hangs (see `Storage.call`).
        """
        keys = partition.keys
        args = (partition.topic.hex, self._watermark.replicas(partition))
        return self._storage.run(self._read_state, (keys.state, keys.epochs), args, fail_fast=fail_fast)

    def update(self, partition: Partition, reply: Sequence[Any]) -> LogState:
        """Store the reply of `request_state` in the partition, and return it as consumers see the log."""
        if len(reply) < len(LogState._fields) - 1:  # it ends before the first value that is not a number
            raise KafkaError(
                ErrorCode.CORRUPT_MESSAGE, f"{partition.name}: the state of this log is damaged. fix: restore a backup"
            )
        log_end_offset = reply[1]  # the high watermark if there are no replicas
        state = self._watermark.limit(partition, LogState._make((*reply, log_end_offset)))
        partition.update(state, self.now())
        return state

    async def state(self, partition: Partition, fail_fast: bool = False) -> LogState:
        """The current state of the log. If it was never opened, open it first."""
        try:
            reply = await self.request_state(partition, fail_fast)
        except KafkaError as error:
            if error.code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                raise
            await self.reopen(partition)
            reply = await self.request_state(partition, fail_fast)
        return self.update(partition, reply)

    async def confirmed_state(self, partition: Partition, fail_fast: bool = False) -> LogState:
        """The same. If the high watermark is behind the log end, first let replicas confirm it, once."""
        state = await self.state(partition, fail_fast)
        if state.high_watermark < state.log_end_offset and await self._watermark.confirm(partition):
            state = await self.state(partition, fail_fast)
        return state

    async def load_epochs(self, partition: Partition, offset: int, fail_fast: bool = False) -> None:
        """Load what `entries` needs to read from this offset."""
        state = await self.state(partition, fail_fast)
        if not partition.knows_epoch(offset):
            keys = (partition.keys.log, partition.keys.state, partition.keys.epochs)
            rows = await self._storage.run(script("read_epochs"), keys, (partition.topic.hex,), fail_fast=fail_fast)
            partition.set_epochs(state, rows)

    def entries(
        self, partition: Partition, offset: int, nbytes: int, count: int = 0, fail_fast: bool = False
    ) -> asyncio.Future[Any]:
        """Read `count` entries, or about `nbytes`, from the batch with this offset on.

        `partition.knows_epoch(offset)` must be true.
        """
        key = partition.keys.log
        count = count or partition.entry_count(nbytes, self._overshoot, self.now())
        return self._storage.call(
            key, "XRANGE", key, partition.first_id(offset), "+", "COUNT", count, fail_fast=fail_fast
        )

    def aborted(self, partition: Partition, offset: int, count: int) -> asyncio.Future[Any]:
        """Read up to `count` aborted transactions whose marker is at or after this offset."""
        key = partition.keys.aborted
        words = ("BYSCORE", "LIMIT", 0, count, "WITHSCORES")
        return self._storage.call(key, "ZRANGE", key, offset, "+inf", *words, fail_fast=True)

    # --- what replicas have ------------------------------------------------------------------------------------

    async def confirm(self, partition: Partition) -> bool:
        """Let replicas confirm that they have the whole log; False if they did not do so in time."""
        return not self._watermark.replicas(partition) or await self._watermark.confirm(partition)

    def watermark(self, partition: Partition) -> tuple[int, int, int]:
        """The arguments of a script that deletes only confirmed records: replicas, leader epoch, high watermark."""
        return self._watermark.replicas(partition), partition.watermark_epoch, partition.high_watermark

    # --- opening and deleting ------------------------------------------------------------------------------------

    async def open(self, topic: Topic, number: int, *, again: bool = False) -> bool:
        """Create an empty log if this topic has none; returns whether it did. `again`: there should have been one."""
        keys = _cleared(self.get(topic, number).keys)
        args = (topic.hex, topic.created_ms, int(again))
        return bool(await run_declaring(self._storage, "open_partition", keys, args))

    async def open_all(self, topic: Topic, numbers: Sequence[int]) -> None:
        """The same for up to `STEP_LOGS` partitions. On a single server, the new ones need only one call."""
        if self._storage.mixes_slots and not self._storage.cluster and len(numbers) == STEP_LOGS:
            each = [_cleared(PartitionKeys(self._prefix, TopicPartition(topic.name, number))) for number in numbers]
            args = topic.hex, topic.created_ms, len(each[0])
            with contextlib.suppress(KafkaError):  # one by one, they work or give the reason
                created = await self._storage.run(script("open_new_partitions"), sum(each, ()), args)
                numbers = [number for number, is_new in zip(numbers, created, strict=True) if not is_new]
        await asyncio.gather(*(self.open(topic, number) for number in numbers))

    async def reopen(self, partition: Partition) -> None:
        """Open the log of an existing partition; UNKNOWN_TOPIC_OR_PARTITION if the partition does not exist."""
        topic = partition.topic
        if partition.name.partition >= topic.partitions or (self._exists is not None and not await self._exists(topic)):
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{partition.name} does not exist.")
        if topic.tiered and await self.tier.restore(partition):
            return
        if await self.open(topic, partition.name.partition, again=True):
            log.warning(
                "%s was missing in Redis and is now empty. If it had records, they are lost: Redis evicts keys, or was"
                " restarted without its data.",
                partition.name,
            )

    async def drop(self, topic: Topic, number: int) -> None:
        """Delete the log, unless it belongs to a newer topic with the same name."""
        keys = self.get(topic, number).keys
        names = (keys.log, keys.state, keys.epochs, keys.producers, keys.times, keys.tail)
        await run_declaring(
            self._storage,
            "delete_partition",
            (*names, *keys.compaction, *keys.transactional, *keys.tier, *keys.queue, keys.resending),
            (topic.hex, topic.created_ms, DROPPED_MARKER_MS, self.holds(keys.state, DROPPED_MARKER_MS)),
        )
        self._cached.pop((topic.hex, number), None)
