"""Holds decoded records until the caller polls them, and tracks which polled records are finished.

    records   polled │ to be polled
              0      index         end

`getmany` updates the partition's position itself. `async for` only increases `index`, because it is called for every
record; `sync_position` updates the position when it is needed.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.troubles import Troubles
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.decoding import decode_batch
from redbroker.client.consumer.partition_state import ACCESS_ERRORS, SetAsideRecords
from redbroker.client.types import ConsumerRecord

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.client.consumer.partition_state import PartitionState


DECODED_RECORDS_MAX = 500
"""Batches are decoded until there are this many records. Then the event loop can run other tasks."""
DECODED_BYTES_MAX = 32 * 1024 * 1024
"""Decoding also stops when the records need this much memory: 500 small batches can contain gigabytes."""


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
        "_first_iterated_index",
        "_in_progress",
        "_partitions",
        "_troubles",
        "decoded_bytes",
        "finished",
        "index",
        "records",
        "skipped",
        "state",
    )

    def __init__(
        self, config: ConsumerConfig, partitions: dict[TopicPartition, PartitionState], troubles: Troubles | None = None
    ) -> None:
        self._config = config
        self._troubles = troubles
        self._partitions = partitions
        self._in_progress: set[PartitionState] = set()
        self.decoded_bytes = 0
        self.finished = asyncio.Event()
        self.skipped: Counter[str] = Counter()
        self._drop_records()

    def _drop_records(self) -> None:
        """Drop the decoded records, without changing the state of their partition."""
        self.records: Sequence[ConsumerRecord] = ()
        self.index = 0
        self._first_iterated_index = 0  # `async for` has returned the records from this index up to `index`
        self._end_offset = 0  # after the last record, and the markers behind it
        self._end_epoch = -1  # leader epoch of the batch that ends there
        self.state: PartitionState | None = None

    def clear(self) -> None:
        """Discard the decoded records, and forget which partitions have records in progress."""
        self._drop_records()
        self._in_progress.clear()

    def fill(self, on_taken: Callable[[PartitionState, int], None], *, raising: bool = True) -> bool:
        """Fill the buffer with decoded records of the next partition that has some. Return False if none has.

        Partitions are served round-robin. After batches were taken from a partition, `on_taken` is called with its
        state and the number of bytes that it had buffered before. If a partition has a stored error, that error is
        raised; with `raising=False`, the partition is skipped instead.
        """
        waiting = [state for state in self._partitions.values() if state.batches or state.set_aside or state.error]
        for state in waiting:
            if not state.fetchable:
                continue
            error = state.error
            # Records that were decoded before the error and set aside are returned first.
            if error is not None and state.set_aside is None:
                if not raising:
                    continue
                if error.code in ACCESS_ERRORS:  # raise it only once: the permission may be granted later
                    state.error = None
                raise error
            # Move the partition to the end of the dict, so that the next call tries the others first.
            self._partitions[state.partition] = self._partitions.pop(state.partition)
            bytes_before = state.buffered_bytes
            filled = self._fill_from(state)
            state.progress_s = time.monotonic()
            on_taken(state, bytes_before)
            if filled:
                return True
            if state.error is not None and raising:
                raise state.error
        return False

    def _fill_from(self, state: PartitionState) -> bool:
        """Fill the buffer with records of one partition, and return whether it has records now.

        Records that were decoded earlier and put back into `state.set_aside`, as during a pause, come first. If there
        are none, some of the partition's fetched batches are decoded.
        """
        if state.set_aside is not None:
            self.records, self.index, self._end_offset, self._end_epoch = state.set_aside
            self.state = state
            state.set_aside = None
            self._first_iterated_index = self.index
            return True
        return self._decode_batches(state)

    def _decode_batches(self, state: PartitionState) -> bool:
        """Fill the buffer by decoding a partition's batches, until a limit of records or bytes is reached.

        Returns False if they contain no records; the position then moves past them. An error of decoding is stored in
        `state.error`, and the later batches are discarded.
        """
        records: list[ConsumerRecord] = []
        end_offset = state.position
        decoded_bytes_max = self.decoded_bytes + DECODED_BYTES_MAX
        end_epoch = state.record_epoch
        while state.batches and len(records) < DECODED_RECORDS_MAX:
            if records and self.decoded_bytes >= decoded_bytes_max:
                break
            batch = state.pop_batch()
            decoded, end_offset, state.error = decode_batch(
                batch,
                state.partition,
                position=end_offset,
                config=self._config,
                skipped=self.skipped,
                on_size=self._add_decoded_bytes,
                troubles=self._troubles,
            )
            end_epoch = batch.leader_epoch
            records += decoded
            if state.error is not None:
                state.batches.clear()
                state.buffered_bytes = 0
                break
        if not records:
            state.position = end_offset
            state.record_epoch = end_epoch
            if state not in self._in_progress:  # otherwise the caller still works on earlier records
                state.finished_offset = end_offset
            return False
        self.records = records
        self.index = 0
        self._first_iterated_index = 0
        self.state = state
        self._end_offset = end_offset
        self._end_epoch = end_epoch
        return True

    def _add_decoded_bytes(self, nbytes: int) -> None:
        self.decoded_bytes += nbytes

    def take(self, count: int) -> Sequence[ConsumerRecord]:
        """Return up to `count` decoded records, and move the position past them. There must be at least one."""
        state = self.state
        assert state is not None
        taken = self.records[self.index : self.index + count]
        self.index += len(taken)
        self._first_iterated_index = self.index
        self._advance_position(state)
        if self.index == len(self.records):
            self._drop_records()
        return taken

    def sync_position(self) -> None:
        """Bring the partition's position up to date with the records that `async for` has returned.

        For speed, `async for` only increases `index`. The application may still work on the last record that it got, so
        only the records before that one are marked as finished.
        """
        state = self.state
        index = self.index
        if state is not None and index > self._first_iterated_index:
            self._advance_position(state)
            last_record = self.records[index - 1]
            # Never move back: an explicit commit may have marked the last record as finished already.
            state.finished_offset = max(state.finished_offset, last_record.offset)

    def _advance_position(self, state: PartitionState) -> None:
        """Move the position to the next record that is not polled, and mark the partition as in progress."""
        if self.index < len(self.records):
            next_record = self.records[self.index]
            state.position = next_record.offset
            state.record_epoch = next_record.leader_epoch
        else:
            state.position = self._end_offset
            state.record_epoch = self._end_epoch
        state.was_polled = True
        state.polled_end_offset = self.records[self.index - 1].offset + 1
        self._in_progress.add(state)

    def finish_polled(self) -> None:
        """Mark all polled records as finished, so that automatic commits include them.

        The event `finished` wakes a revocation that waits for these records.
        """
        self.sync_position()
        self._first_iterated_index = self.index
        if self.index == len(self.records):
            self._drop_records()
        for state in self._in_progress:  # the partitions with polled records that were not finished yet
            state.finished_offset = state.position
        if self._in_progress:
            self._in_progress.clear()
            self.finished.set()

    def set_aside(self, state: PartitionState) -> None:
        """Move this partition's decoded records that are not polled yet into its state.

        `fill` takes them back later.
        """
        if self.state is state and self.index < len(self.records):
            self.sync_position()
            state.set_aside = SetAsideRecords(self.records, self.index, self._end_offset, self._end_epoch)
            self._drop_records()

    def set_all_aside(self) -> None:
        """Move all decoded records that are not polled into their partition's state, until `fill` takes them back."""
        if self.state is not None:
            self.set_aside(self.state)

    def discard(self, state: PartitionState) -> None:
        """Discard the decoded records, if they belong to this partition.

        Records that were polled already are still tracked, so that they can be finished and committed.
        """
        if self.state is state:
            self.sync_position()
            self._drop_records()

    def forget(self, state: PartitionState) -> None:
        """Discard this partition's decoded records, and stop tracking those that were polled.

        Finishing the polled records then no longer moves the offset to commit. This is for a seek or a removed
        partition.
        """
        self.discard(state)
        self._in_progress.discard(state)
