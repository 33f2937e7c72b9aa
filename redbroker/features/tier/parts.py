"""A part of an object in memory, and what a reader gets of it."""

from typing import NamedTuple

from redbroker.engine.log.recent import Slice
from redbroker.features.tier.log_object import Block, Head
from redbroker.wire.records import read_header

PART_BLOCKS = 16


class Part(NamedTuple):
    """Neighbouring blocks of an object, from the index `first_block` on: up to `PART_BLOCKS`, about 4 MiB."""

    head: Head
    first_block: int
    data: memoryview

    @property
    def end_block(self) -> int:
        """The index after the last block."""
        return min(self.first_block + PART_BLOCKS, len(self.head.blocks))

    @property
    def next_offset(self) -> int:
        """The offset after the last record."""
        return self.head.get_block_end_offset(self.end_block - 1)

    def read(self, offset: int, nbytes: int) -> Slice:
        """Return the batches from `offset` on: up to `nbytes`, but at least one.

        Whole blocks are taken while they fit, which needs no parsing of batches. `start` and `end` are positions in
        `data`.
        """
        blocks = self.head.blocks
        data_position = blocks[self.first_block].position  # where `data` begins in the object
        index = self.head.find_block_index(offset)
        start = blocks[index].position - data_position
        if blocks[index].first_offset < offset:
            start = self._find_batch(start, offset)
        end = start
        end_block = self.end_block
        while index < end_block:
            block_end = blocks[index].end - data_position
            if block_end - start > nbytes:
                break
            end = block_end
            next_offset = self.head.get_block_end_offset(index)
            index += 1
        if end == start:  # not even the rest of the first block fits
            end, next_offset = self._fit_batches(start, blocks[index].end - data_position, nbytes)
        return Slice(self.data[start:end], next_offset, records=next_offset - offset)

    def _find_batch(self, position: int, offset: int) -> int:
        """Return the position of the first batch, from `position` on, that ends at or after this offset."""
        while True:
            header = read_header(self.data[position:])
            if header.base_offset + header.last_offset_delta >= offset:
                return position
            position += header.nbytes

    def _fit_batches(self, start: int, limit: int, nbytes: int) -> tuple[int, int]:
        """Find the end of the batches that begin at the position `start` in `data`, and fit into `nbytes`.

        Return the position after them, and the offset after them. The first batch is included even if it is too large.
        No batch from the position `limit` on is included.
        """
        end = start
        next_offset = -1
        while end < limit:
            header = read_header(self.data[end:])
            if end > start and end + header.nbytes - start > nbytes:
                break
            end = end + header.nbytes
            next_offset = header.base_offset + header.last_offset_delta + 1
        return end, next_offset


def find_part_index(head: Head, offset: int) -> int:
    """Return the index of the part of an object that has this offset."""
    return head.find_block_index(offset) // PART_BLOCKS


def build_part(head: Head, part_index: int, data: memoryview) -> Part:
    """Return the part of an object with this index, from the bytes of its blocks."""
    return Part(head, part_index * PART_BLOCKS, data)


def get_part_blocks(head: Head, part_index: int) -> list[Block]:
    """Return the blocks of the part with this index."""
    return list(head.blocks[part_index * PART_BLOCKS : (part_index + 1) * PART_BLOCKS])
