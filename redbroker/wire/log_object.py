"""The bytes of an object in the bucket: neighbouring batches of one partition and one leader epoch.

    0     magic "RBLOG\\0\\0" + version 1        head bytes u32   blocks u32   aborted u32
    20    topic id, 16 bytes   partition i32   leader epoch i32   offset after the last record i64
          per block                 first offset i64   position u32   bytes u32   largest timestamp i64   CRC-32C u32
          per aborted transaction   producer id i64    first offset i64    offset of its marker i64
          CRC-32C of all this u32, then zeros up to `head bytes`
    8192  batch | batch | batch | …                batches as consumers receive them, with their offset and leader epoch

A block has whole batches: about `BLOCK_BYTES`, or one larger batch. So a part of an object can be read, checked and
sent without looking at each batch. If the head needs more than `HEAD_BYTES`, because of many aborted transactions, the
batches begin later.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire.records import LENGTH_END, OFFSET_AND_EPOCH, Buffer, crc32c

MAGIC = b"RBLOG\0\0\x01"
HEAD_BYTES = 8_192
BLOCK_BYTES = 262_144
FIXED = struct.Struct(">8sIII16siiq")
BLOCK = struct.Struct(">qIIqI")
ABORTED = struct.Struct(">qqq")
CRC = struct.Struct(">I")
HEAD_BYTES_MAX = 64 * 1024 * 1024
MAX_TIMESTAMP = struct.Struct(">q").unpack_from  # at byte 35 of a batch


class DamagedObject(KafkaError):
    """An object is not as it was written."""

    def __init__(self, reason: str) -> None:
        super().__init__(ErrorCode.KAFKA_STORAGE_ERROR, f"An object in the bucket is damaged: {reason}.")
        self.reason = reason


class Block(NamedTuple):
    """Neighbouring batches in an object. `position` counts from the beginning of the object."""

    first_offset: int
    position: int
    nbytes: int
    max_timestamp: int
    crc: int

    @property
    def end(self) -> int:
        """The position after the block."""
        return self.position + self.nbytes


class AbortedRange(NamedTuple):
    """An aborted transaction that has records in the object. `marker` is the offset of its marker."""

    producer_id: int
    first_offset: int
    marker: int


class Head(NamedTuple):
    """What is in an object, and where."""

    topic_id: UUID
    partition: int
    leader_epoch: int
    next_offset: int
    blocks: Sequence[Block]
    aborted: Sequence[AbortedRange]

    def block_of(self, offset: int) -> int:
        """The index of the block that has this offset, if the object has it."""
        return max(0, bisect_right(self.blocks, offset, key=attrgetter("first_offset")) - 1)

    def end_of(self, index: int) -> int:
        """The offset after the last record of a block."""
        return self.blocks[index + 1].first_offset if index + 1 < len(self.blocks) else self.next_offset


class ObjectWriter:
    """Builds an object. Call `add` for each batch, in order, and then `finish`.

    `buffer` can be used again for the next object: that is faster than new memory.
    """

    def __init__(self, topic_id: UUID, partition: int, leader_epoch: int, buffer: bytearray | None = None) -> None:
        self._topic_id = topic_id
        self._partition = partition
        self._leader_epoch = leader_epoch
        self._buffer = bytearray(HEAD_BYTES) if buffer is None else buffer
        self._end = HEAD_BYTES
        self._blocks: list[Block] = []
        # of the block that is being filled, and after the last batch
        self._first_offset = -1
        self._next_offset = -1
        self._start = HEAD_BYTES
        self._max_timestamp = -1

    @property
    def nbytes(self) -> int:
        """The size of the batches so far."""
        return self._end - HEAD_BYTES

    def add(self, batch: Buffer, base_offset: int, next_offset: int) -> None:
        """Add a batch as Redis has it."""
        if self._end - self._start + len(batch) > BLOCK_BYTES:
            self._end_block()
        buffer = self._buffer
        at = self._end
        self._end = end = at + len(batch)
        if end > len(buffer):
            buffer += bytes(max(end - len(buffer), len(buffer) // 4))
        if self._first_offset < 0:
            self._first_offset = base_offset
        buffer[at:end] = batch
        OFFSET_AND_EPOCH.pack_into(buffer, at, base_offset, len(batch) - LENGTH_END, self._leader_epoch)
        self._max_timestamp = max(self._max_timestamp, MAX_TIMESTAMP(batch, 35)[0])
        self._next_offset = next_offset

    def _end_block(self) -> None:
        start = self._start
        end = self._end
        if end == start:
            return
        crc = crc32c(memoryview(self._buffer)[start:end])
        self._blocks.append(Block(self._first_offset, start, end - start, self._max_timestamp, crc))
        self._start = end
        self._first_offset = -1
        self._max_timestamp = -1

    def finish(self, aborted: Sequence[AbortedRange] = ()) -> tuple[memoryview, Head]:
        """The whole object, and its head. `aborted`: the aborted transactions that have records in it."""
        self._end_block()
        size = FIXED.size + BLOCK.size * len(self._blocks) + ABORTED.size * len(aborted) + CRC.size
        moved = max(0, size - HEAD_BYTES)
        if moved:
            self._buffer[:0] = bytes(moved)
            self._blocks = [block._replace(position=block.position + moved) for block in self._blocks]
        head = Head(self._topic_id, self._partition, self._leader_epoch, self._next_offset, self._blocks, aborted)
        packed = b"".join(
            (
                FIXED.pack(
                    MAGIC,
                    HEAD_BYTES + moved,
                    len(self._blocks),
                    len(aborted),
                    self._topic_id.bytes,
                    self._partition,
                    self._leader_epoch,
                    self._next_offset,
                ),
                *(BLOCK.pack(*block) for block in self._blocks),
                *(ABORTED.pack(*each) for each in aborted),
            )
        )
        data = memoryview(self._buffer)[: self._end + moved]
        data[:size] = packed + CRC.pack(crc32c(packed))
        data[size : HEAD_BYTES + moved] = bytes(HEAD_BYTES + moved - size)
        return data, head


def read_head(data: Buffer) -> Head | int:
    """The head at the beginning of an object, or how many bytes it needs if `data` is too short.

    Raises KAFKA_STORAGE_ERROR if this is not an object of RedBroker, or it is damaged.
    """
    if len(data) < FIXED.size or bytes(data[: len(MAGIC)]) != MAGIC:
        raise DamagedObject("it does not begin like an object of this version of RedBroker")
    _, nbytes, blocks, aborted, topic_id, partition, leader_epoch, next_offset = FIXED.unpack_from(data)
    size = FIXED.size + BLOCK.size * blocks + ABORTED.size * aborted
    if not size + CRC.size <= nbytes <= HEAD_BYTES_MAX:
        raise DamagedObject("the size of its head is wrong")
    if len(data) < nbytes:
        return int(nbytes)
    view = memoryview(data)
    if crc32c(view[:size]) != CRC.unpack_from(view, size)[0]:
        raise DamagedObject("the checksum of its head is wrong")
    start = FIXED.size + BLOCK.size * blocks
    return Head(
        UUID(bytes=topic_id),
        partition,
        leader_epoch,
        next_offset,
        [Block(*each) for each in BLOCK.iter_unpack(view[FIXED.size : start])],
        [AbortedRange(*each) for each in ABORTED.iter_unpack(view[start:size])],
    )


def check_blocks(blocks: Sequence[Block], data: Buffer) -> None:
    """Raise KAFKA_STORAGE_ERROR if these are not the bytes of these neighbouring blocks."""
    start = blocks[0].position
    view = memoryview(data)
    if len(data) < blocks[-1].end - start:
        raise DamagedObject(f"it ends after {len(data)} of {blocks[-1].end - start} bytes")
    for block in blocks:
        if crc32c(view[block.position - start : block.end - start]) != block.crc:
            raise DamagedObject("the checksum of a block is wrong")
