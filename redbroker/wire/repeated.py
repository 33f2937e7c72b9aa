"""Loops over the batches of many small Produce requests: `_repeated.c`, if it could be compiled.

Without it, every request is read in full, and `place_batches` runs in Python.
"""

from typing import Any

from redbroker.wire.records import LENGTH_END, OFFSET_AND_EPOCH, Buffer, read_header

try:  # optional: needs a C compiler and Python's headers at installation
    from redbroker.wire import _repeated as compiled
except ImportError:
    compiled = None  # type: ignore[assignment]

__all__ = ["compiled", "place_batches"]


def place_in_python(
    buffer: memoryview, position: int, batches: list[Buffer], offset: int, leader_epoch: int, record_count: int
) -> tuple[list[int], list[int], list[int]]:
    """Copy consecutive batches into `buffer` from `position` on, and write their offsets and leader epoch into them.

    The first batch begins at `offset`. Returns three lists with one number per batch: the position after it, the offset
    after it, and the running total of records, which starts at `record_count`.
    """
    end_positions = []
    next_offsets = []
    record_counts = []
    for batch in batches:
        size = len(batch)
        header = read_header(batch)
        buffer[position : position + size] = batch
        OFFSET_AND_EPOCH.pack_into(buffer, position, offset, size - LENGTH_END, leader_epoch)
        position += size
        offset += header.last_offset_delta + 1
        record_count += header.count
        end_positions.append(position)
        next_offsets.append(offset)
        record_counts.append(record_count)
    return end_positions, next_offsets, record_counts


place_batches: Any = place_in_python if compiled is None else compiled.place_batches
