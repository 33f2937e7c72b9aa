"""What compaction and erasure share: the lease on a partition, and a second stream that replaces its log.

Redis cannot change entries inside a stream. So the batches that stay are written to a second stream, with their IDs.
Before the swap, the log does not change. If a process stops earlier, the next one deletes the second stream.

Each step checks the lease and the replication id of the master. So after a pause or a failover, nothing is written.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.engine.log.partition import SIZES_VALID_S
from redbroker.engine.log.partitions import parse_entry, parse_last_offset
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

READ_BYTES = 262_144
WRITE_BYTES = 262_144
WRITE_BATCHES = 128
COPY_BYTES = 524_288
COPY_ENTRIES = 200
COPIES_MAX = 1_000_000
SLICE_S = 0.001
THREAD_BYTES = 65_536
"""A compressed batch larger than this is decompressed in a thread."""


class LeaseLost(Exception):
    """Another worker has the lease, or Redis failed over: nothing more may be written."""


class Lease(NamedTuple):
    """The reply of take_lease.lua: the state of the partition when the rewrite starts."""

    now_ms: int
    replication_id: bytes
    log_start_offset: int
    last_stable_offset: int
    written: int
    trimmed: int
    cleaned: int
    """The first offset after the part that earlier compactions have cleaned."""
    cleaned_written: int
    horizons: bytes
    max_timestamp_offset: int
    young_offset: int
    """From here on, batches were appended within `min.compaction.lag.ms`, even if their timestamps are older."""
    waited_ms: int
    """For how long dirty batches have waited, or -1."""


class Pacer:
    """Limits a long computation to a share of the event loop's time, in slices of a millisecond."""

    def __init__(self, share: float) -> None:
        self._sleep_ratio = (1 - share) / share
        self._started_s = time.perf_counter()

    async def pause(self) -> None:
        """Sleep if the caller has worked for more than `SLICE_S`, long enough to keep it within its share."""
        worked_s = time.perf_counter() - self._started_s
        if worked_s > SLICE_S:
            await asyncio.sleep(worked_s * self._sleep_ratio)
            self._started_s = time.perf_counter()


async def read_entries(
    storage: Storage, partitions: Partitions, partition: Partition, settings: Settings, *, start_id: bytes | str
) -> AsyncIterator[tuple[bytes, int, bytes]]:
    """Yield (ID, last offset, batch) of each entry, from an ID to the end of the log."""
    log_key = partition.keys.log
    while True:
        if partitions.now() - partition.updated_s >= SIZES_VALID_S:
            await partitions.load_state(partition)  # without the sizes, each call would read only a few batches
        count = partition.estimate_entry_count(READ_BYTES, settings.read_overshoot_bytes, partitions.now())
        entries = await storage.call(log_key, "XRANGE", log_key, start_id, "+", "COUNT", count)
        for entry_id, fields in entries:
            yield entry_id, parse_last_offset(entry_id), parse_entry(entry_id, fields).batch
        if not entries:
            return
        last_id, _ = entries[-1]
        start_id = b"(" + last_id  # "(" excludes this ID


class Rewrite:
    """One rewrite of one log. A subclass takes the lease, writes the batches that stay, and swaps the streams."""

    def __init__(self, storage: Storage, partitions: Partitions, partition: Partition, settings: Settings) -> None:
        self._storage = storage
        self._partitions = partitions
        self._partition = partition
        self._settings = settings
        self._keys = partition.keys
        self._holder = secrets.token_hex(16)
        self._pacer = Pacer(settings.compaction_cpu_share)
        self._last_written_id = b""  # the last ID of the second stream
        self._last_read_id = b""  # the last ID of the log that was processed
        self._unwritten: list[Any] = []  # ID, batch, ID, batch …
        self._unwritten_bytes = 0
        self._renewed_s = 0.0

    async def _take_lease(self) -> bool:
        """Take the lease, and delete what an unfinished rewrite has left. Return False if another process has it."""
        keys = self._keys
        topic = self._partition.topic
        watermark = self._partitions.get_watermark_arguments(self._partition)
        args = (topic.hex, self._holder, self._lease_ms, topic.min_compaction_lag_ms, *watermark)
        is_taken, *lease_fields = await self._storage.run(script("take_lease"), (keys.state, *keys.compaction), args)
        if not is_taken:
            return False
        self._renewed_s = time.monotonic()
        self._lease = Lease._make(lease_fields)
        return True

    async def _read_entries(self, first_offset: int, end_offset: int) -> AsyncIterator[tuple[bytes, int, bytes]]:
        """Yield (ID, last offset, batch) from the batch with `first_offset` to the last one before `end_offset`."""
        await self._partitions.load_epochs(self._partition, first_offset)
        async for entry in self._read_from(self._partition.format_start_id(first_offset), end_offset):
            yield entry

    async def _read_from(self, start_id: str, end_offset: int) -> AsyncIterator[tuple[bytes, int, bytes]]:
        """Yield what `read_entries` does. Let other work run in between, and renew the lease on the way."""
        entries = read_entries(self._storage, self._partitions, self._partition, self._settings, start_id=start_id)
        async for entry_id, last_offset, batch in entries:
            if last_offset >= end_offset:
                return
            yield entry_id, last_offset, batch
            await self._pacer.pause()
            if time.monotonic() - self._renewed_s > self._lease_ms / 3000:  # a third, in seconds
                # A write without batches only renews the lease.
                await self._run_step("compact_write", (self._keys.compacted,), (self._last_written_id,))

    async def _write(self, entry_id: bytes, batch: bytes) -> None:
        """Add a batch to the second stream. Writes are buffered until `_flush`. Raises LeaseLost."""
        self._unwritten += (entry_id, batch)  # two elements for each batch
        self._unwritten_bytes += len(batch)
        if self._unwritten_bytes >= WRITE_BYTES or len(self._unwritten) >= 2 * WRITE_BATCHES:
            await self._flush()

    async def _flush(self) -> None:
        """Write the buffered batches to the second stream, which will replace the log. Raises LeaseLost."""
        if self._unwritten:
            await self._run_step("compact_write", (self._keys.compacted,), (self._last_written_id, *self._unwritten))
            self._last_written_id = self._unwritten[-2]  # the list alternates IDs and batches
            self._unwritten = []
            self._unwritten_bytes = 0

    @property
    def _lease_ms(self) -> int:
        return self._settings.janitor_lease_ms

    @property
    def _lease_arguments(self) -> tuple[Any, ...]:
        """The first arguments of each step, by which the script checks the lease."""
        return self._partition.topic.hex, self._holder, self._lease_ms, self._lease.replication_id

    async def _run_step(self, name: str, target_keys: tuple[bytes, ...], args: Any, *, reads_log: bool = False) -> Any:
        """Run a script that checks and renews the lease, and writes to `target_keys`. Return its reply.

        Raises LeaseLost if this rewrite does not have the lease any more.
        """
        keys = (self._keys.state, self._keys.janitor, *target_keys)
        if reads_log:
            keys = (self._keys.log, *keys)
        reply = await self._storage.run(script(name), keys, (*self._lease_arguments, *args))
        has_lease = reply[0] if isinstance(reply, list) else reply
        if not has_lease:
            raise LeaseLost
        self._renewed_s = time.monotonic()
        return reply

    async def _release_lease(self) -> None:
        """Release the lease. If that fails, it expires by itself."""
        keys = self._keys
        try:
            await self._storage.run(script("release_lease"), keys.compaction, (self._holder,))
        except KafkaError as error:
            log.debug("%s: the lease could not be released and will expire: %s", self._partition.name, error)
