"""The partitions that a worker has used: reads their state and entries, and creates and deletes their logs.

Each read first sends `read_state.lua`, which returns log start, log end and leader epoch. `Partition` keeps the reply
for the next read. If a partition has no log because its creator failed before opening it, the first user opens it.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from struct import Struct
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.partition import PARTITIONS_CACHED_MAX, LogState, Partition
from redbroker.engine.scripts import Script, script
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_batch_headers, new_tuple

if TYPE_CHECKING:
    from redbroker.engine.log.loss_watch import LossWatch
    from redbroker.engine.log.recent import RecentRecords, Slice
    from redbroker.engine.log.watermark import Watermark
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

BATCH_FIELD = b"b"
"""The only field of an entry."""
unpack_int32 = Struct(">i").unpack_from
LAST_OFFSET_DELTA_AT = 23
"""The position of lastOffsetDelta in a batch."""
DROPPED_MARKER_MS = 600_000
STEP_ENTRIES = 250
STEP_BYTES = 4 * 1024 * 1024
"""What one call deletes at most. Redis needs about half a millisecond for it and serves no other request meanwhile."""
STEP_LOGS = 50
"""How many logs one call creates, in about the same time. Fewer partitions are handled one by one."""
DECLARE_ATTEMPTS = 5


class Tier(Protocol):
    """Reads records that are in the bucket and not in Redis (features/tier/)."""

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """Return the records from `offset` on: up to `nbytes`, but at least one batch.

        If they must be loaded first, returns a future that ends when the next call will have a result.
        """

    async def find_time(self, partition: Partition, timestamp: int, first_offset: int) -> TimedOffset | None:
        """Return the first record in the bucket, from `first_offset` on, with this timestamp or a later one."""

    async def find_max_time(self, partition: Partition, first_offset: int) -> TimedOffset | None:
        """Return the record with the largest timestamp in the bucket, from `first_offset` on."""

    async def restore(self, partition: Partition) -> bool:
        """Restore the log of a partition, or the names of its objects, if Redis has lost them.

        Returns False if the log is missing, and the bucket has nothing of it.

        Raises a retriable error if this process has no access to the bucket. A worker then restores it.
        """


class ClosableTier(Tier, Protocol):
    """A `Tier` that waits for workers in the background."""

    async def close(self) -> None:
        """Stop waiting."""


class AbortedRange(NamedTuple):
    """An aborted transaction that has records in the bucket. `marker_offset` is the offset of its marker."""

    producer_id: int
    first_offset: int
    marker_offset: int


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


class TimedOffset(NamedTuple):
    """The offset of a record, its timestamp in milliseconds, and the leader epoch in which it was written."""

    offset: int
    timestamp: int
    leader_epoch: int


def parse_entry(entry_id: bytes, fields: Sequence[bytes]) -> StoredBatch:
    """Return the batch in a stream entry, with its offsets and leader epoch from the ID.

    Raises KAFKA_STORAGE_ERROR if only a later version can read the entry.
    """
    epoch, _, last_digits = entry_id.partition(b"-")
    last_offset = int(last_digits)
    if fields[0] != BATCH_FIELD or len(fields) != 2:
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"A later version has stored the records at offset {last_offset} in a form that this one cannot read."
            " fix: update this process.",
        )
    batch = fields[1]
    base_offset = last_offset - unpack_int32(batch, LAST_OFFSET_DELTA_AT)[0]
    # This runs for each batch that is read, and `new_tuple` is faster than the constructor.
    return new_tuple(StoredBatch, (batch, base_offset, last_offset + 1, int(epoch)))


def parse_last_offset(entry_id: bytes) -> int:
    """Return the last offset of a batch from the ID of its stream entry, `<leader epoch>-<last offset>`."""
    return int(entry_id.partition(b"-")[2])


def split_batches(slice_: Slice) -> list[StoredBatch]:
    """Split neighbouring batches in one buffer into a list of copies, one for each batch."""
    batches = []
    start = 0
    for header in iter_batch_headers(slice_.batches):
        end = start + header.nbytes
        next_offset = header.base_offset + header.last_offset_delta + 1
        batch = bytes(slice_.batches[start:end])
        batches.append(StoredBatch(batch, header.base_offset, next_offset, header.partition_leader_epoch))
        start = end
    return batches


def _list_keys_to_clear(keys: PartitionKeys) -> tuple[bytes, ...]:
    """Return the keys that a new log must not inherit, in the order of open_partition.lua."""
    log_keys = keys.log, keys.state, keys.epochs, keys.producers, keys.times
    return *log_keys, *keys.compaction, *keys.transactional, *keys.tier, *keys.queue


async def run_with_share_keys(storage: Storage, lua_script: Script, keys: Sequence[bytes], args: Sequence[Any]) -> Any:
    """Run a script that uses the keys of all share groups of a partition (lib/share_keys.lua), and return its reply.

    A call must name all keys that its script uses, but only Redis knows the groups. So the script replies with the keys
    that it needs, and is called again with them. Raises REQUEST_TIMED_OUT if they keep changing.
    """
    share_keys: Sequence[bytes] = ()
    for _ in range(DECLARE_ATTEMPTS):
        reply = await storage.run(lua_script, (*keys, *share_keys), args)
        if not isinstance(reply, list) or reply[0] != b"undeclared":
            return reply
        share_keys = reply[1]
    raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "New share groups keep joining this partition. Try again.")


class Partitions:
    """The partitions of one key prefix, and all calls for them except appends."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        exists: Callable[[Topic], Awaitable[bool]] | None,
        watermark: Watermark,
        loss_watch: LossWatch,
        track_expiry: Callable[[bytes, int], int],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._storage = storage
        self._prefix = settings.key_prefix
        self._overshoot_bytes = settings.read_overshoot_bytes
        self._topic_exists = exists
        self._watermark = watermark
        self._loss_watch = loss_watch
        self.now = now
        self._track_expiry = track_expiry  # see `Expiry`
        self._cached: dict[tuple[bytes, int], Partition] = {}
        self._read_state_script = script("read_state")
        self.tier: Tier
        """Reads the records that are only in the bucket. Set before the first topic can be tiered."""
        self.recent: RecentRecords | None = None  # only in workers
        self.written_in_transactions: set[Partition] = set()
        """The partitions to which this process has sent batches of transactions. transactions/held_up.py takes them."""
        self.held_up: set[Partition] = set()
        """Partitions whose readers wait for the end of a transaction. `HeldUp` empties it."""

    def get(self, topic: Topic, partition_index: int) -> Partition:
        """Return what this process remembers of a partition, or a new object. The log may not exist in Redis."""
        partition = self._cached.get((topic.hex, partition_index))
        if partition is None:
            if len(self._cached) >= PARTITIONS_CACHED_MAX:
                self._cached.clear()
            partition = Partition(self._prefix, topic, partition_index)
            self._cached[topic.hex, partition_index] = partition
        elif partition.topic is not topic:
            partition.topic = topic  # its configs have changed
        return partition

    def list_used(self, topic: Topic) -> list[Partition]:
        """Return the partitions of a topic that this process remembers."""
        partitions = (self._cached.get((topic.hex, index)) for index in range(topic.partitions))
        return [partition for partition in partitions if partition is not None]

    def forget_deleted(self, existing: Mapping[bytes, Topic]) -> None:
        """Drop what this process remembers of the partitions whose topic is not in `existing`, by `Topic.hex`."""
        deleted_keys = [key for key in self._cached if key[0] not in existing]
        for topic_hex, partition_index in deleted_keys:
            self._forget(topic_hex, partition_index)

    def _forget(self, topic_hex: bytes, partition_index: int) -> None:
        """Drop a partition of a deleted topic from the cache, with its newest records."""
        partition = self._cached.pop((topic_hex, partition_index), None)
        if partition is None:
            return
        self._watermark.forget(partition)
        if self.recent is not None and partition.recent is not None:
            self.recent.forget(partition.recent)

    # --- reading -----------------------------------------------------------------------------------------------

    def request_state(self, partition: Partition, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Ask Redis for the state of the log. Pass the reply to `update`.

        With `fail_fast`, do not wait for a master that hangs.
        """
        keys = partition.keys
        args = (partition.topic.hex, self._watermark.count_required_replicas(partition))
        return self._storage.run(self._read_state_script, (keys.state, keys.epochs), args, fail_fast=fail_fast)

    def update(self, partition: Partition, reply: Sequence[Any]) -> LogState:
        """Cache the reply of `request_state` in the partition. Return it as a LogState, with the high watermark."""
        # The reply has all fields of LogState except the high watermark. Redis cuts it off at a value that the script
        # could not read as a number.
        if len(reply) < len(LogState._fields) - 1:
            raise KafkaError(
                ErrorCode.CORRUPT_MESSAGE, f"{partition.name}: the state of this log is damaged. fix: restore a backup"
            )
        log_end_offset = reply[1]  # the high watermark if there are no replicas
        state = self._watermark.limit_state(partition, LogState._make((*reply, log_end_offset)))
        partition.update(state, self.now())
        self._loss_watch.note_end(partition, state.leader_epoch, state.log_start_offset, state.high_watermark)
        return state

    async def load_state(self, partition: Partition, fail_fast: bool = False) -> LogState:
        """Read the current state of the log from Redis. If the log was never opened, open it first."""
        try:
            reply = await self.request_state(partition, fail_fast)
        except KafkaError as error:
            if error.code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                raise
            await self.reopen(partition)
            reply = await self.request_state(partition, fail_fast)
        return self.update(partition, reply)

    async def load_confirmed_state(self, partition: Partition, fail_fast: bool = False) -> LogState:
        """Read the state of the log from Redis, with a high watermark that is as new as possible.

        If the high watermark is behind the log end, ask the replicas once to confirm the end, and read again.
        """
        state = await self.load_state(partition, fail_fast)
        if state.high_watermark < state.log_end_offset and await self._watermark.confirm(partition):
            state = await self.load_state(partition, fail_fast)
        return state

    async def load_epochs(self, partition: Partition, offset: int, fail_fast: bool = False) -> None:
        """Load the state of the log and, if needed, its table of leader epochs, so that reads can begin at `offset`."""
        state = await self.load_state(partition, fail_fast)
        if not partition.knows_epoch(offset):
            keys = (partition.keys.log, partition.keys.state, partition.keys.epochs)
            rows = await self._storage.run(script("read_epochs"), keys, (partition.topic.hex,), fail_fast=fail_fast)
            partition.set_epochs(state, rows)

    def request_entries(
        self, partition: Partition, offset: int, nbytes: int, count: int | None = None, fail_fast: bool = False
    ) -> asyncio.Future[Any]:
        """Request stream entries from the batch with this offset on: `count` of them, or else about `nbytes`.

        `partition.knows_epoch(offset)` must be true.
        """
        key = partition.keys.log
        if not count:
            count = partition.estimate_entry_count(nbytes, self._overshoot_bytes, self.now())
        start_id = partition.format_start_id(offset)
        return self._storage.call(key, "XRANGE", key, start_id, "+", "COUNT", count, fail_fast=fail_fast)

    def request_aborted(self, partition: Partition, offset: int, count: int) -> asyncio.Future[Any]:
        """Read up to `count` aborted transactions whose marker is at or after this offset."""
        key = partition.keys.aborted
        options = ("BYSCORE", "LIMIT", 0, count, "WITHSCORES")
        return self._storage.call(key, "ZRANGE", key, offset, "+inf", *options, fail_fast=True)

    # --- what replicas have ------------------------------------------------------------------------------------

    async def confirm(self, partition: Partition) -> bool:
        """Let replicas confirm that they have the whole log; False if they did not do so in time."""
        return not self._watermark.count_required_replicas(partition) or await self._watermark.confirm(partition)

    def get_watermark_arguments(self, partition: Partition) -> tuple[int, int, int]:
        """Return the arguments of a script that touches only confirmed records.

        They are the number of replicas that must confirm a record, the leader epoch of the high watermark, and its
        offset.
        """
        return self._watermark.count_required_replicas(partition), partition.watermark_epoch, partition.high_watermark

    # --- opening and deleting ------------------------------------------------------------------------------------

    async def open(self, topic: Topic, partition_index: int, *, again: bool = False) -> bool:
        """Create an empty log if this topic has none for the partition, and return whether it was created.

        Pass `again` if the log may have existed already. It then gets a leader epoch from the clock instead of 1, so
        that clients notice that the log has changed.
        """
        keys = _list_keys_to_clear(self.get(topic, partition_index).keys)
        args = (topic.hex, topic.created_ms, int(again))
        return bool(await run_with_share_keys(self._storage, script("open_partition"), keys, args))

    async def open_all(self, topic: Topic, indexes: Sequence[int], *, again: bool) -> None:
        """Create the missing logs of up to `STEP_LOGS` partitions. `open` explains `again`.

        On a single server, one call creates all new logs of a full chunk. The others are opened one by one.
        """
        if self._storage.mixes_slots and not self._storage.cluster and len(indexes) == STEP_LOGS:
            all_keys: list[bytes] = []
            for index in indexes:
                all_keys += _list_keys_to_clear(PartitionKeys(self._prefix, TopicPartition(topic.name, index)))
            keys_per_partition = len(all_keys) // len(indexes)
            args = (topic.hex, topic.created_ms, int(again), keys_per_partition)
            with contextlib.suppress(KafkaError):  # the single calls below then succeed, or raise the error
                created = await self._storage.run(script("open_new_partitions"), tuple(all_keys), args)
                indexes = [index for index, is_new in zip(indexes, created, strict=True) if not is_new]
        await asyncio.gather(*(self.open(topic, index, again=again) for index in indexes))

    async def reopen(self, partition: Partition) -> None:
        """Create the missing log of a partition: from the bucket if possible, or else empty, with a warning.

        Raises UNKNOWN_TOPIC_OR_PARTITION if the partition does not exist.
        """
        topic = partition.topic
        if partition.name.partition >= topic.partitions or (
            self._topic_exists is not None and not await self._topic_exists(topic)
        ):
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{partition.name} does not exist.")
        if topic.tiered and await self.tier.restore(partition):
            return
        if await self.open(topic, partition.name.partition, again=True):
            log.warning(
                "%s was missing in Redis and is now empty. If it had records, they are lost: Redis evicts keys, or was"
                " restarted without its data.",
                partition.name,
            )

    async def drop(self, topic: Topic, partition_index: int) -> None:
        """Delete the log, unless it belongs to a newer topic with the same name.

        A marker stays for `DROPPED_MARKER_MS`, so that a process that has missed the deletion cannot open the log
        again.
        """
        keys = self.get(topic, partition_index).keys
        log_keys = (keys.log, keys.state, keys.epochs, keys.producers, keys.times, keys.tail)
        await run_with_share_keys(
            self._storage,
            script("delete_partition"),
            (*log_keys, *keys.compaction, *keys.transactional, *keys.tier, *keys.queue, keys.resending),
            (topic.hex, topic.created_ms, DROPPED_MARKER_MS, self._track_expiry(keys.state, DROPPED_MARKER_MS)),
        )
        self._forget(topic.hex, partition_index)
