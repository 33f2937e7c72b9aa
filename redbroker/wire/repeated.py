"""Loops over the batches of many small Produce requests: `_repeated.c`, if it could be compiled.

Without it, every request is read in full, and `place_batches` runs in Python.
"""

from __future__ import annotations

from typing import Any

from redbroker.wire.records import LENGTH_END, OFFSET_AND_EPOCH, Buffer, read_header

try:  # optional: needs a C compiler and Python's headers at installation
    from redbroker.wire import _repeated as compiled
except ImportError:
    compiled = None  # type: ignore[assignment]

__all__ = ["compiled", "place_batches"]


def place_in_python(
    buffer: memoryview, at: int, batches: list[Buffer], offset: int, leader_epoch: int, records: int
) -> tuple[list[int], list[int], list[int]]:
    """Copy neighbouring batches into `buffer` from position `at` on, with their offsets and leader epoch.

    Returns one number per batch: the position after it, the offset after it, and the records up to there.
    """
    ends = []
    next_offsets = []
    counts = []
    for batch in batches:
        size = len(batch)
        header = read_header(batch)
        buffer[at : at + size] = batch
        OFFSET_AND_EPOCH.pack_into(buffer, at, offset, size - LENGTH_END, leader_epoch)
        at = at + size
        offset = offset + header.last_offset_delta + 1
        records = records + header.count
        ends.append(at)
        next_offsets.append(offset)
        counts.append(records)
    return ends, next_offsets, counts


place_batches: Any = place_in_python if compiled is None else compiled.place_batches
