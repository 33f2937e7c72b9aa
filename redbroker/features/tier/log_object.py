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

import struct
from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.partitions import AbortedRange
from redbroker.wire.records import LENGTH_END, MAX_TIMESTAMP_AT, NO_TIMESTAMP, OFFSET_AND_EPOCH, Buffer, crc32c

MAGIC = b"RBLOG\0\0\x01"
HEAD_BYTES = 8_192
BLOCK_BYTES = 262_144
HEAD_START = struct.Struct(">8sIII16siiq")
BLOCK = struct.Struct(">qIIqI")
ABORTED = struct.Struct(">qqq")
CRC = struct.Struct(">I")
HEAD_BYTES_MAX = 64 * 1024 * 1024
unpack_timestamp = struct.Struct(">q").unpack_from


class DamagedObject(KafkaError):
    """An object in the storage bucket is corrupt: its format, size or checksum is wrong."""

    def __init__(self, reason: str) -> None:
        super().__init__(ErrorCode.KAFKA_STORAGE_ERROR, f"An object in the bucket is damaged: {reason}.")
        self.reason = reason


class Block(NamedTuple):
    """A run of consecutive batches in a bucket object, with one checksum. `position` is its byte offset there."""

    first_offset: int
    position: int
    nbytes: int
    max_timestamp: int
    crc: int

    @property
    def end(self) -> int:
        """The position after the block."""
        return self.position + self.nbytes


class Head(NamedTuple):
    """The index at the beginning of an object: its partition, its blocks, and its aborted transactions."""

    topic_id: UUID
    partition: int
    leader_epoch: int
    next_offset: int
    blocks: Sequence[Block]
    aborted: Sequence[AbortedRange]

    def find_block_index(self, offset: int) -> int:
        """Return the index of the last block that begins at or before this offset, or 0 if there is none."""
        next_index = bisect_right(self.blocks, offset, key=attrgetter("first_offset"))
        return max(0, next_index - 1)

    def get_block_end_offset(self, index: int) -> int:
        """Return the offset after the last record of the block with this index."""
        if index + 1 < len(self.blocks):
            return self.blocks[index + 1].first_offset
        return self.next_offset


class ObjectWriter:
    """Builds the bytes of an object for the storage bucket. Call `add` for each batch, in order, and then `finish`.

    Pass the same `buffer` for one object after another to reuse its memory, which is faster than allocating it anew.
    """

    def __init__(self, topic_id: UUID, partition: int, leader_epoch: int, buffer: bytearray | None = None) -> None:
        self._topic_id = topic_id
        self._partition = partition
        self._leader_epoch = leader_epoch
        self._buffer = bytearray(HEAD_BYTES) if buffer is None else buffer
        self._end = HEAD_BYTES
        self._blocks: list[Block] = []
        self._next_offset = -1  # after the last batch; -1 without one
        # The block that is being filled:
        self._block_start = HEAD_BYTES
        self._block_first_offset = -1  # -1 while it is empty
        self._block_max_timestamp = NO_TIMESTAMP

    @property
    def nbytes(self) -> int:
        """The size of the batches so far."""
        return self._end - HEAD_BYTES

    def add(self, batch: Buffer, base_offset: int, next_offset: int) -> None:
        """Append a batch from Redis to the object, and write its base offset and leader epoch into the copy.

        `next_offset` is the offset after its last record. Batches are grouped in blocks, each with a checksum and an
        entry in the index. If this batch would make the current block exceed `BLOCK_BYTES`, it begins a new one.
        """
        if self._end - self._block_start + len(batch) > BLOCK_BYTES:
            self._close_block()
        buffer = self._buffer
        start = self._end
        end = start + len(batch)
        self._end = end
        if end > len(buffer):
            buffer += bytes(max(end - len(buffer), len(buffer) // 4))  # grows in place, by at least a quarter
        if self._block_first_offset < 0:  # this is the first batch of the block
            self._block_first_offset = base_offset
        buffer[start:end] = batch
        OFFSET_AND_EPOCH.pack_into(buffer, start, base_offset, len(batch) - LENGTH_END, self._leader_epoch)
        (max_timestamp,) = unpack_timestamp(batch, MAX_TIMESTAMP_AT)
        self._block_max_timestamp = max(self._block_max_timestamp, max_timestamp)
        self._next_offset = next_offset

    def _close_block(self) -> None:
        """Add the block that is being filled to the index, with its checksum, unless it is empty."""
        start = self._block_start
        end = self._end
        if end == start:
            return
        crc = crc32c(memoryview(self._buffer)[start:end])
        self._blocks.append(Block(self._block_first_offset, start, end - start, self._block_max_timestamp, crc))
        self._block_start = end
        self._block_first_offset = -1  # the next block is still empty
        self._block_max_timestamp = NO_TIMESTAMP

    def finish(self, aborted: Sequence[AbortedRange] = ()) -> tuple[memoryview, Head]:
        """Write the head, which is the object's index, before the batches. Return the object's bytes, and the head.

        `aborted` are the aborted transactions that have records in the object. The bytes are a view of the buffer.
        """
        self._close_block()
        used_bytes = HEAD_START.size + BLOCK.size * len(self._blocks) + ABORTED.size * len(aborted) + CRC.size
        shift = max(0, used_bytes - HEAD_BYTES)
        if shift:  # the head needs more room than was reserved, so the batches move
            self._buffer[:0] = bytes(shift)  # inserts zeros at the front
            self._blocks = [block._replace(position=block.position + shift) for block in self._blocks]
        head = Head(
            topic_id=self._topic_id,
            partition=self._partition,
            leader_epoch=self._leader_epoch,
            next_offset=self._next_offset,
            blocks=self._blocks,
            aborted=aborted,
        )
        head_bytes = HEAD_BYTES + shift
        data = memoryview(self._buffer)[: self._end + shift]
        data[:head_bytes] = _encode_head(head, head_bytes)
        return data, head


def _encode_head(head: Head, head_bytes: int) -> bytes:
    """Encode a head with its checksum, and fill it up to `head_bytes` with zeros."""
    start = HEAD_START.pack(
        MAGIC,
        head_bytes,
        len(head.blocks),
        len(head.aborted),
        head.topic_id.bytes,
        head.partition,
        head.leader_epoch,
        head.next_offset,
    )
    blocks = b"".join(BLOCK.pack(*block) for block in head.blocks)
    aborted = b"".join(ABORTED.pack(*transaction) for transaction in head.aborted)
    content = start + blocks + aborted
    checksum = CRC.pack(crc32c(content))
    return (content + checksum).ljust(head_bytes, b"\0")


def read_head(data: Buffer) -> Head | int:
    """Decode the head, which is the index at the beginning of an object in the bucket.

    If `data` has only a part of the head, return the head's full size in bytes instead, so that the caller can read
    that much and call again. Raises KAFKA_STORAGE_ERROR if this is not an object of RedBroker, or it is damaged.
    """
    if len(data) < HEAD_START.size or bytes(data[: len(MAGIC)]) != MAGIC:
        raise DamagedObject("it does not begin like an object of this version of RedBroker")
    fields = HEAD_START.unpack_from(data)
    _, head_bytes, block_count, aborted_count, topic_id, partition, leader_epoch, next_offset = fields
    blocks_end = HEAD_START.size + BLOCK.size * block_count
    aborted_end = blocks_end + ABORTED.size * aborted_count
    if not aborted_end + CRC.size <= head_bytes <= HEAD_BYTES_MAX:
        raise DamagedObject("the size of its head is wrong")
    if len(data) < head_bytes:
        return int(head_bytes)
    view = memoryview(data)
    (stored_crc,) = CRC.unpack_from(view, aborted_end)
    if crc32c(view[:aborted_end]) != stored_crc:
        raise DamagedObject("the checksum of its head is wrong")
    return Head(
        topic_id=UUID(bytes=topic_id),
        partition=partition,
        leader_epoch=leader_epoch,
        next_offset=next_offset,
        blocks=[Block(*row) for row in BLOCK.iter_unpack(view[HEAD_START.size : blocks_end])],
        aborted=[AbortedRange(*row) for row in ABORTED.iter_unpack(view[blocks_end:aborted_end])],
    )


def check_blocks(blocks: Sequence[Block], data: Buffer) -> None:
    """Raise KAFKA_STORAGE_ERROR if `data`, which begins with the first of these blocks, is too short or damaged."""
    start = blocks[0].position
    view = memoryview(data)
    if len(data) < blocks[-1].end - start:
        raise DamagedObject(f"it ends after {len(data)} of {blocks[-1].end - start} bytes")
    for block in blocks:
        if crc32c(view[block.position - start : block.end - start]) != block.crc:
            raise DamagedObject("the checksum of a block is wrong")
