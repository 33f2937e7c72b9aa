"""A part of an object in memory, and what a reader gets of it."""

from __future__ import annotations

from typing import NamedTuple

from redbroker.engine.log.recent import Slice
from redbroker.wire.log_object import Block, Head
from redbroker.wire.records import read_header

PART_BLOCKS = 16


class Part(NamedTuple):
    """Neighbouring blocks of an object, from index `first` on: up to `PART_BLOCKS`, which are about 4 MiB."""

    head: Head
    first: int
    data: memoryview

    @property
    def next_offset(self) -> int:
        """The offset after the last record."""
        return self.head.end_of(min(self.first + PART_BLOCKS, len(self.head.blocks)) - 1)

    def read(self, offset: int, nbytes: int) -> Slice:
        """The batches from `offset` on: up to `nbytes`, but at least one."""
        blocks = self.head.blocks
        shift = self.head.blocks[self.first].position
        index = self.head.block_of(offset)
        start = blocks[index].position - shift
        if blocks[index].first_offset < offset:
            start = self._batch_of(start, offset)
        end = start
        while index < min(self.first + PART_BLOCKS, len(blocks)) and blocks[index].end - shift - start <= nbytes:
            end = blocks[index].end - shift
            next_offset = self.head.end_of(index)
            index = index + 1
        if end == start:  # less than a block
            end, next_offset = self._batches(start, blocks[index].end - shift, nbytes)
        return Slice(self.data[start:end], next_offset, next_offset - offset)

    def _batch_of(self, at: int, offset: int) -> int:
        """The position of the batch with this offset, or of the first one after it."""
        while True:
            header = read_header(self.data[at:])
            if header.base_offset + header.last_offset_delta >= offset:
                return at
            at += header.nbytes

    def _batches(self, start: int, limit: int, nbytes: int) -> tuple[int, int]:
        """The position and the offset after as many batches as fit, but at least one."""
        end = start
        next_offset = -1
        while end < limit:
            header = read_header(self.data[end:])
            if end > start and end + header.nbytes - start > nbytes:
                break
            end = end + header.nbytes
            next_offset = header.base_offset + header.last_offset_delta + 1
        return end, next_offset


def number_of(head: Head, offset: int) -> int:
    """The number of the part with this offset, from 0 on."""
    return head.block_of(offset) // PART_BLOCKS


def part_of(head: Head, number: int, data: memoryview) -> Part:
    """A part that was read."""
    return Part(head, number * PART_BLOCKS, data)


def blocks_of(head: Head, number: int) -> list[Block]:
    """The blocks of a part, by its number."""
    return list(head.blocks[number * PART_BLOCKS : (number + 1) * PART_BLOCKS])
