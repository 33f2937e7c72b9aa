"""Finds and erases the records in the log of a partition, as far as it is in Redis.

XDEL and XTRIM only mark an entry: its bytes stay in memory, and in each dump. So the log is rewritten, as for a
compaction (`janitor/rewrite.py`). That is also needed without a selected record, if the log was trimmed since its last
erasure: no command returns these bytes, so they may have the key.

    log        │ trimmed │ a │ b ann c │ ann │ d ann │ later batches  │ ◄─ appends continue
    compacted            │ a │ b     c │  ·  │ d │ · │ copied in Redis│    ·  a filler

Fillers take the offsets that no record follows in its batch. So the log has no gaps between its batches, and a group
that has handled the last record of a batch has no lag in it. Markers, the aborted transactions and the sequences of
producers stay as they are.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.erasure.confirmation import run_confirmed
from redbroker.engine.erasure.selection import ErasedBatch, Selection, erase_from_batch, split_off_filler
from redbroker.engine.health.pressure import parse_memory_share
from redbroker.engine.janitor.rewrite import (
    COPIES_MAX,
    COPY_BYTES,
    COPY_ENTRIES,
    THREAD_BYTES,
    LeaseLost,
    Pacer,
    Rewrite,
    read_entries,
)
from redbroker.engine.log.recent import TRUSTED_S
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_info
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic

FIRST_ID = "-"
"""A rewrite begins here, because entries before the log start offset are removed in steps."""
LEASE_POLL_S = 0.1
LEASE_WAITS = 12
"""An erasure waits for so many times `janitor_lease_ms` while another process rewrites the log."""
MEMORY_FACTOR = 1.3
"""A stream needs up to so many bytes of memory for each byte of its batches."""


async def find_offsets(
    engine: Engine, topic: Topic, index: int, selection: Selection, first_offset: int = 0
) -> list[int]:
    """Return the offsets of the selected records in Redis, from `first_offset` on. Raises KafkaError."""
    partitions = engine.log.partitions
    partition = partitions.get(topic, index)
    state = await partitions.load_state(partition)
    first_offset = max(first_offset, state.local_start_offset)
    if first_offset >= state.log_end_offset:
        return []
    await partitions.load_epochs(partition, first_offset)
    start_id = partition.format_start_id(first_offset)
    pacer = Pacer(engine.settings.compaction_cpu_share)
    offsets: list[int] = []
    entries = read_entries(engine.storage, partitions, partition, engine.settings, start_id=start_id)
    async for _, last_offset, batch in entries:
        if last_offset >= state.log_end_offset:
            break
        if erased := await _erase_from_entry(partition, last_offset, batch, selection, state.log_end_offset):
            offsets += [offset for offset in erased.offsets if offset >= first_offset]
        await pacer.pause()
    return offsets


async def erase_records(engine: Engine, topic: Topic, index: int, selection: Selection, end_offset: int) -> int:
    """Erase the selected records before `end_offset` from Redis, and return how many were after the log start.

    When it returns, the replicas have the result. Raises KafkaError; then all other records are unchanged, and the call
    can be repeated.
    """
    partition = engine.log.partitions.get(topic, index)
    return await run_confirmed(engine, partition, lambda: Erasure(engine, partition, selection, end_offset).run())


async def _erase_from_entry(
    partition: Partition, last_offset: int, batch: bytes, selection: Selection, end_offset: int
) -> ErasedBatch | None:
    """Call `erase_from_batch`, for a large batch in a thread. Its error says where the batch is."""
    try:
        base_offset = last_offset - read_header(batch).last_offset_delta
        if len(batch) < THREAD_BYTES:
            return erase_from_batch(batch, base_offset, selection, end_offset)
        return await asyncio.to_thread(erase_from_batch, batch, base_offset, selection, end_offset)
    except KafkaError as error:
        name = partition.name
        raise KafkaError(
            error.code,
            f"{name}: the batch that ends at offset {last_offset} cannot be decoded, so it may have this key."
            f" {error.message} Fix: delete it with all records before it, and repeat the erasure:"
            f" redbroker topic trim {name.topic} -p {name.partition} --before {last_offset + 1}",
        ) from error


class Erasure(Rewrite):
    """One attempt to erase records from one log. Create it and await `run()`."""

    def __init__(self, engine: Engine, partition: Partition, selection: Selection, end_offset: int) -> None:
        super().__init__(engine.storage, engine.log.partitions, partition, engine.settings)
        self._pressure = engine.pressure
        self._selection = selection
        self._end_offset = end_offset
        self._missing_bytes = 0  # what the second stream still lacks
        self._erased_count = 0
        self._erased_end = 0  # the offset after the last batch that changes
        self._loses_max_timestamp = False

    async def run(self) -> int:
        """Rewrite the log if it may have selected records. Return their number. Raises KafkaError or LeaseLost."""
        await self._wait_for_lease()
        try:
            if await self._survey() or await self._has_trimmed_bytes():
                await self._write_batches()
                await self._swap()
        finally:
            await self._release_lease()
        if self._erased_end:
            await asyncio.sleep(TRUSTED_S)  # until then, a worker may send the old batches from its memory
        return self._erased_count

    async def _wait_for_lease(self) -> None:
        wait_s = LEASE_WAITS * self._lease_ms / 1000
        for _ in range(round(wait_s / LEASE_POLL_S)):
            if await self._take_lease():
                return
            await asyncio.sleep(LEASE_POLL_S)
        raise KafkaError(
            ErrorCode.REQUEST_TIMED_OUT,
            f"{self._partition.name}: nothing is erased here, because another process has compacted or copied this"
            f" partition for {wait_s:.0f} seconds. Fix: repeat the erasure later.",
        )

    async def _read_batches(self) -> AsyncIterator[tuple[bytes, int, bytes, ErasedBatch | None]]:
        """Yield (ID, last offset, batch, what an erasure makes of it), from the log start on."""
        start_offset = self._lease.log_start_offset
        state = await self._partitions.load_state(self._partition)
        async for entry_id, last_offset, batch in self._read_from(FIRST_ID, state.log_end_offset):
            self._last_read_id = entry_id
            if last_offset >= start_offset:
                # A record before the log start offset is deleted already, even if it is younger than the erasure.
                end_offset = max(self._end_offset, start_offset)
                erased = await _erase_from_entry(self._partition, last_offset, batch, self._selection, end_offset)
                yield entry_id, last_offset, batch, erased

    async def _survey(self) -> bool:
        """Read the log, and note how many bytes stay. Return whether it has selected records. Nothing is written."""
        has_selected = False
        async for _, _, batch, erased in self._read_batches():
            self._missing_bytes += len(erased.batch if erased else batch)
            has_selected |= erased is not None
        return has_selected

    async def _has_trimmed_bytes(self) -> bool:
        """Return whether the log was trimmed since its last erasure, which includes the time of the survey."""
        key = self._keys.state
        start_offset, scrubbed_offset = await self._storage.call(key, "HMGET", key, "start", "scrubbed")
        return int(start_offset or 0) > int(scrubbed_offset or 0)

    async def _write_batches(self) -> None:
        """Write the second stream, and note what changes."""
        self._last_read_id = b""
        async for entry_id, last_offset, batch, erased in self._read_batches():
            if erased is None:
                await self._write(entry_id, batch)
                continue
            self._erased_count += sum(offset >= self._lease.log_start_offset for offset in erased.offsets)
            self._erased_end = last_offset + 1
            self._loses_max_timestamp |= last_offset == self._lease.max_timestamp_offset
            epoch, _, _ = entry_id.partition(b"-")
            for part_last_offset, part in split_off_filler(erased.batch, last_offset):
                await self._write(b"%b-%d" % (epoch, part_last_offset), part)
        await self._flush()

    async def _flush(self) -> None:
        """Write the buffered batches, if Redis has memory for all that are missing. Raises KafkaError otherwise."""
        await self._require_memory()
        self._missing_bytes = max(0, self._missing_bytes - self._unwritten_bytes)
        await super()._flush()

    async def _require_memory(self) -> None:
        """Raise KAFKA_STORAGE_ERROR if the second stream would fill Redis so far that producers are rejected."""
        key = self._keys.log
        address = str(self._storage.master_of(key))
        reply = await self._storage.call(key, "INFO", "memory")
        used_share = parse_memory_share(reply, self._pressure.evictable.get(address, 0))
        if used_share is None or not self._missing_bytes:
            return
        free_bytes = (self._settings.memory_refuse_share - used_share) * int(parse_info(reply)["maxmemory"])
        lacking_bytes = self._missing_bytes * MEMORY_FACTOR - free_bytes
        if lacking_bytes > 0:
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                f"{self._partition.name}: nothing is erased here, because Redis at {address} has no memory for a copy"
                f" of this partition. Fix: raise maxmemory by {int(lacking_bytes / 1e6) + 1} MB or more, or delete"
                " records, and repeat the erasure.",
            )

    async def _swap(self) -> None:
        """Replace the log with the second stream. Raises LeaseLost."""
        keys = self._keys
        lease = self._lease
        copy_args = (self._last_written_id, self._last_read_id or "0-0", COPY_ENTRIES, COPY_BYTES)
        state_args = (self._erased_end, lease.log_start_offset, lease.max_timestamp_offset)
        args = (*self._lease_arguments, *copy_args, *state_args, int(self._loses_max_timestamp))
        script_keys = (keys.log, keys.state, keys.janitor, keys.compacted)
        for _ in range(COPIES_MAX):
            outcome = await self._storage.run(script("erase_swap"), script_keys, args)
            if outcome != b"behind":
                break
        if outcome != b"done":
            raise LeaseLost
