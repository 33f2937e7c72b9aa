"""The records of one batch, without decoding all of them.

A batch of 1 MB can contain a million records, or a single one of 100 MB. So callers that need few of them save seconds
and memory.
"""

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
    from collections.abc import Iterable, Iterator

    from redbroker.engine.log.log import StoredBatch
    from redbroker.wire.records import BatchHeader


RECORDS_AT_ONCE = 500
"""So many records are decoded in one call."""


@dataclass
class Payload:
    """The decompressed records of a stored batch."""

    stored: StoredBatch
    header: BatchHeader
    data: bytes
    append_ms: int | None
    """The time of all records, if the broker has set it."""

    @classmethod
    def decompress(cls, stored: StoredBatch, bytes_max: int, records_max: float = inf) -> Payload:
        """Decompress a batch, without decoding its records. Raises KafkaError if it is damaged or too large."""
        header = read_header(stored.batch)
        if header.count > records_max:
            raise _build_corrupt_error(f"the batch has more than {records_max:,} messages")
        data, append_ms = read_payload(stored.batch, header, bytes_max)
        return cls(stored, header, bytes(data), append_ms)

    @cached_property
    def starts(self) -> array[int]:
        """The position in `data` where each record begins, and then where the last one ends.

        Raises KafkaError if the sizes of the records do not add up to the size of `data`.
        """
        data = self.data
        position = 0
        starts = array("L", [0])
        add_start = starts.append
        try:
            # This runs once per record. Each begins with its size, as a zigzag varint. Most records are short, so a
            # size of one byte is decoded here: a call would take longer than all the rest.
            for _ in range(self.header.count):
                first_byte = data[position]
                if first_byte < 0x80 and not first_byte & 1:  # one byte, and not negative
                    position += 1 + (first_byte >> 1)
                else:
                    size, body_start = read_varint(data, position)
                    position = body_start + max(0, size)
                add_start(position)
            is_complete = position == len(data)
        except IndexError:
            is_complete = False
        if not is_complete:
            raise _build_corrupt_error("the records have another size than it states")
        return starts

    def decode_at(self, index: int) -> Record:
        """Decode the record at an index in the batch: 0 is the first one, -1 the last. Raises KafkaError."""
        record_count = len(self.starts) - 1
        index = range(record_count)[index]  # resolves a negative index, and raises IndexError for a wrong one
        return self._decode_slice(index, count=1)[0]

    def find_record(self, offset: int) -> Record | None:
        """Return the record with this offset, or None if compaction has removed it."""
        record = next(self.decode_from(offset), None)
        return record if record and record.offset == offset else None

    def decode_from(self, offset: int) -> Iterator[Record]:
        """Decode the records from this offset on, only as far as they are consumed. Raises KafkaError if damaged."""
        record_count = len(self.starts) - 1
        # Offsets can have gaps, so the index of the first record needs a binary search.
        first_index = bisect_left(range(record_count), offset, key=lambda index: self.decode_at(index).offset)
        for index in range(first_index, record_count, RECORDS_AT_ONCE):
            yield from self._decode_slice(index, min(RECORDS_AT_ONCE, record_count - index))

    def decode_all(self) -> Iterable[Record]:
        """Decode all records; those of a large batch only as far as they are consumed. Raises KafkaError if damaged."""
        if self.header.count <= RECORDS_AT_ONCE:
            return self._decode(self.data, self.header.count)
        return self.decode_from(self.stored.base_offset)

    def _decode_slice(self, first_index: int, count: int) -> list[Record]:
        """Decode `count` records, beginning at an index in the batch."""
        return self._decode(self.data[self.starts[first_index] : self.starts[first_index + count]], count)

    def _decode(self, data: bytes, count: int) -> list[Record]:
        base_offset = self.stored.base_offset
        first_ms = self.header.first_timestamp
        plain_record_shape = (Record, (), ())  # no extra fields before the offset, or after the headers
        return decode_records(data, count, base_offset, first_ms, self.append_ms, plain_record_shape)


def _build_corrupt_error(reason: str) -> KafkaError:
    return KafkaError(ErrorCode.CORRUPT_MESSAGE, f"{reason}.")
