"""Decodes fetched batches, and holds the decoded records until the caller polls them.

    records   polled │ to be polled
              0      index         end

`getmany` updates the partition's position itself. `async for` only increases `index`, because it is called for every
record; `sync_position` updates the position when it is needed.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, record_name
from redbroker.client.consumer.partition_state import REFUSED
from redbroker.client.errors import BrokenBatchError
from redbroker.client.types import ConsumerRecord
from redbroker.wire.record_set import decode_records
from redbroker.wire.records import ITEM_BYTES, read_header, read_payload

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.client.consumer.partition_state import PartitionState
    from redbroker.engine.log.log import StoredBatch


log = logging.getLogger(__name__)

HEADERS = itemgetter(ConsumerRecord._fields.index("headers"))
DECODED_RECORDS = 500
"""Batches are decoded until there are this many records. Then the event loop can run other tasks."""
DECODED_BYTES = 32 * 1024 * 1024
"""Or until they need this much memory: 500 small batches can contain gigabytes."""


class FetchBuffer:
    """The decoded records of one partition, and the partitions whose polled records are in progress.

    records, index    the decoded records, and the index of the next one to return
    state             their partition
    finished          an event that is set when the caller has finished records
    decoded_bytes     about how much memory all records have needed, so far
    skipped           number of records that could not be decoded, by topic
    """

    __slots__ = (
        "_config",
        "_end_epoch",
        "_end_offset",
        "_in_progress",
        "_iterated_from",
        "_partitions",
        "decoded_bytes",
        "finished",
        "index",
        "records",
        "skipped",
        "state",
    )

    def __init__(self, config: ConsumerConfig, partitions: dict[TopicPartition, PartitionState]) -> None:
        self._config = config
        self._partitions = partitions
        self._in_progress: set[PartitionState] = set()
        self.decoded_bytes = 0
        self.finished = asyncio.Event()
        self.skipped: Counter[str] = Counter()
        self._empty()

    def _empty(self) -> None:
        self.records: Sequence[ConsumerRecord] = ()
        # `async for` has returned the records between them
        self.index = 0
        self._iterated_from = 0
        self._end_offset = 0  # after the last record, and the markers behind it
        self._end_epoch = -1  # leader epoch of the batch that ends there
        self.state: PartitionState | None = None

    def clear(self) -> None:
        """Discard everything."""
        self._empty()
        self._in_progress.clear()

    def fill(self, on_taken: Callable[[PartitionState, int], None], *, raising: bool = True) -> bool:
        """Decode records of the next partition that has some; False if none has.

        `on_taken` is called with the partition and the size of its buffer before. A partition with an error raises it;
        with `raising=False`, it is skipped.
        """
        for partition, state in list(self._partitions.items()):
            failed = state.error is not None and state.set_aside is None  # the records before the error come first
            if not state.fetchable or (failed and not raising):
                continue
            if failed and (error := state.error) is not None:
                state.error = None if error.code in REFUSED else error
                raise error
            if not state.batches and state.set_aside is None:
                continue
            self._partitions[partition] = self._partitions.pop(partition)  # the next call begins with the others
            before = state.buffered_bytes
            filled = self._fill_from(state)
            state.progress_s = time.monotonic()
            on_taken(state, before)
            if filled:
                return True
            if state.error is not None and raising:
                raise state.error
        return False

    def _fill_from(self, state: PartitionState) -> bool:
        """Decode batches of one partition; False if they contain no records."""
        if state.set_aside is not None:
            self.records, self.index, self._end_offset, self._end_epoch = state.set_aside
            self.state = state
            state.set_aside = None
            self._iterated_from = self.index
            return True
        records: list[ConsumerRecord] = []
        end = state.position
        most_bytes = self.decoded_bytes + DECODED_BYTES
        end_epoch = state.record_epoch
        while state.batches and len(records) < DECODED_RECORDS and (self.decoded_bytes < most_bytes or not records):
            batch = state.pop_batch()
            decoded, end, state.error = decode(batch, state.partition, end, self._config, self.skipped, self._count)
            end_epoch = batch.leader_epoch
            records += decoded
            if state.error is not None:
                state.batches.clear()
                state.buffered_bytes = 0
                break
        if not records:
            state.position = end
            state.record_epoch = end_epoch
            if state not in self._in_progress:
                state.done = end
            return False
        self.records = records
        self.index = 0
        self._iterated_from = 0
        self.state = state
        self._end_offset = end
        self._end_epoch = end_epoch
        return True

    def _count(self, nbytes: int) -> None:
        self.decoded_bytes += nbytes

    def take(self, count: int) -> Sequence[ConsumerRecord]:
        """Return up to `count` records. There must be at least one."""
        state = self.state
        assert state is not None
        taken = self.records[self.index : self.index + count]
        self.index = self._iterated_from = self.index + len(taken)
        self._advance_position(state)
        if self.index == len(self.records):
            self._empty()
        return taken

    def sync_position(self) -> None:
        """Update the position after `async for`. Its last record is in progress, the ones before are finished."""
        state = self.state
        index = self.index
        if state is not None and index > self._iterated_from:
            self._advance_position(state)
            last_record = self.records[index - 1]
            state.done = max(state.done, last_record.offset)  # a commit may have finished it already

    def _advance_position(self, state: PartitionState) -> None:
        """Move the position to the next record that the caller has not polled."""
        if self.index < len(self.records):
            next_record = self.records[self.index]
            state.position = next_record.offset
            state.record_epoch = next_record.leader_epoch
        else:
            state.position = self._end_offset
            state.record_epoch = self._end_epoch
        state.was_polled = True
        self._in_progress.add(state)

    def finish_polled(self) -> None:
        """The caller has finished all records that it has polled."""
        self.sync_position()
        self._iterated_from = self.index
        if self.index == len(self.records):
            self._empty()
        for state in self._in_progress:
            state.done = state.position
        if self._in_progress:
            self._in_progress.clear()
            self.finished.set()

    def set_aside(self, state: PartitionState) -> None:
        """Keep this partition's decoded records for later."""
        if self.state is state and self.index < len(self.records):
            self.sync_position()
            state.set_aside = self.records, self.index, self._end_offset, self._end_epoch
            self._empty()

    def set_all_aside(self) -> None:
        """Keep all decoded records for later. The next poll waits for `fill`."""
        if self.state is not None:
            self.set_aside(self.state)

    def discard(self, state: PartitionState) -> None:
        """Discard this partition's decoded records. Polled ones stay in progress."""
        if self.state is state:
            self.sync_position()
            self._empty()

    def forget(self, state: PartitionState) -> None:
        """Discard this partition's decoded records, and ignore when the caller finishes polled ones."""
        self.discard(state)
        self._in_progress.discard(state)


def decode(
    stored: StoredBatch,
    partition: TopicPartition,
    position: int,
    config: ConsumerConfig,
    skipped: Counter[str],
    on_size: Callable[[int], object] = int,
) -> tuple[list[ConsumerRecord], int, KafkaError | None]:
    """Return (records from `position` on, the offset after them, the error that ended decoding).

    With `undecodable="skip"`, errors are logged and their records counted in `skipped`, by topic. `on_size` is called
    with the memory that the records need.
    """
    try:
        header = read_header(stored.batch)
        end = stored.base_offset + header.last_offset_delta + 1
        if header.control:
            return [], end, None
        shape = (ConsumerRecord, tuple(partition), (stored.leader_epoch,))
        payload, append_ms = read_payload(stored.batch, header, config.batch_bytes_max)
        records = decode_records(payload, header.count, stored.base_offset, header.first_timestamp, append_ms, shape)
        is_large = len(payload) > 2 * ITEM_BYTES * header.count  # otherwise each record has few headers
        on_size(len(payload) + (ITEM_BYTES * sum(map(len, map(HEADERS, records))) if is_large else 0))
    except KafkaError as error:
        end = stored.next_offset
        broken = BrokenBatchError(error, partition, stored.batch, stored.base_offset, end)
        if config.undecodable == "raise":
            return [], position, broken
        log.error("A batch cannot be decoded and is skipped: %s", broken, exc_info=broken)
        skipped[partition.topic] += end - max(stored.base_offset, position)
        return [], end, None
    if records and records[0].offset < position:
        records = [each for each in records if each.offset >= position]
    if config.key_deserializer or config.value_deserializer:
        return _deserialize(records, end, partition, config, skipped)
    return records, end, None


def _deserialize(
    records: list[ConsumerRecord], end: int, partition: TopicPartition, config: ConsumerConfig, skipped: Counter[str]
) -> tuple[list[ConsumerRecord], int, KafkaError | None]:
    """Apply the caller's deserializers. They are not called for null."""
    of_key = config.key_deserializer
    of_value = config.value_deserializer
    deserialized: list[ConsumerRecord] = []
    for each in records:
        try:
            key = each.key if each.key is None or of_key is None else of_key(each.key)
            value = each.value if each.value is None or of_value is None else of_value(each.value)
        except Exception as cause:
            error = KafkaError(
                ErrorCode.CORRUPT_MESSAGE,
                f"{record_name(*partition, each.offset)}: the deserializer failed with"
                f" {type(cause).__name__}: {cause}.",
            )
            error.__cause__ = cause
            if config.undecodable == "raise":
                return deserialized, each.offset, error
            log.error("A record cannot be decoded and is skipped: %s", error, exc_info=error)
            skipped[partition.topic] += 1
            continue
        deserialized.append(each._replace(key=key, value=value))
    return deserialized, end, None
