"""The records of one batch, without decoding all of them.

A batch of 1 MB can contain a million records, or a single one of 100 MB. So callers that need few of them save seconds
and memory.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.wire.record_set import Record, decode_records, read_varint
from redbroker.wire.records import read_header, read_payload

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redbroker.engine.log.log import StoredBatch
    from redbroker.wire.records import BatchHeader


BLOCK = 500
"""Records that are decoded at once."""


@dataclass
class Payload:
    """The decompressed records of a stored batch."""

    stored: StoredBatch
    header: BatchHeader
    data: bytes
    append_ms: int | None
    """The time of all records, if the broker has set it."""

    @classmethod
    def of(cls, stored: StoredBatch, bytes_max: int, records_max: float = inf) -> Payload:
        """Decompress a batch. Raises KafkaError if it is damaged or too large."""
        header = read_header(stored.batch)
        if header.count > records_max:
            raise _corrupt(f"the batch has more than {records_max:,} messages")
        data, append_ms = read_payload(stored.batch, header, bytes_max)
        return cls(stored, header, bytes(data), append_ms)

    @cached_property
    def starts(self) -> array[int]:
        """Where each record begins, and where the last one ends. Raises KafkaError if they are damaged."""
        data = self.data
        end = len(self.data)
        at = 0
        starts = array("L", [0])
        add = starts.append
        try:
            for _ in range(self.header.count):
                size = data[at]
                if size < 0x80 and not size & 1:  # most records are short, and a call takes longer than the rest
                    at += 1 + (size >> 1)
                else:
                    size, body = read_varint(data, at)
                    at = body + max(0, size)
                add(at)
        except IndexError:
            at = -1
        if at != end:
            raise _corrupt("the records have another size than it states")
        return starts

    def record(self, place: int) -> Record:
        """Decode the record at a place in the batch: 0 is the first one, -1 the last. Raises KafkaError."""
        return self._decoded(range(len(self.starts) - 1)[place], 1)[0]

    def at_offset(self, offset: int) -> Record | None:
        """Return the record with this offset, or None if compaction has removed it."""
        found = next(self.since(offset), None)
        return found if found and found.offset == offset else None

    def since(self, offset: int) -> Iterator[Record]:
        """Decode the records from this offset on. Raises KafkaError if one is damaged."""
        count = len(self.starts) - 1
        first = bisect_left(range(count), offset, key=lambda place: self.record(place).offset)
        for place in range(first, count, BLOCK):
            yield from self._decoded(place, min(BLOCK, count - place))

    def _decoded(self, place: int, count: int) -> list[Record]:
        data = self.data[self.starts[place] : self.starts[place + count]]
        base = self.stored.base_offset
        first_ms = self.header.first_timestamp
        return decode_records(data, count, base, first_ms, self.append_ms, (Record, (), ()))


def _corrupt(reason: str) -> KafkaError:
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"{reason}.")
