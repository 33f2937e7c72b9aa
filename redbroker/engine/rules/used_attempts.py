"""The attempts that waiting records have used, as the end of a note (`done_records.py`). There is no I/O here.

The next owner of the partition continues with them, so a deploy neither resets a limit nor shortens a backoff.
"""

import itertools
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

from redbroker.engine.rules.ranges import encode_varints, list_distances, read_offsets, read_varint

CAUSES_MAX = 50
"""So many different causes does a note have. Records with further ones are stored without theirs."""
CAUSE_BYTES_MAX = 200


class UsedAttempts(NamedTuple):
    """A record has failed `attempts` times, and waits for its next attempt.

    due_s        the time of that attempt, in seconds on the wall clock. Whole seconds keep the note short
    cause        the class of its last error, and where that was raised. A message could have private data
    is_at_fault  whether that error is in `outage_on`, but other calls have succeeded
    """

    attempts: int
    due_s: int
    cause: str = ""
    is_at_fault: bool = False


AttemptsByOffset = Mapping[int, UsedAttempts]
NO_ATTEMPTS: AttemptsByOffset = MappingProxyType({})


def encode_attempts(attempts: AttemptsByOffset) -> bytes:
    """Return the bytes that `read_attempts` reads. Without attempts, there are none.

    Each field is stored for all records in a row, because such similar numbers compress well.
    """
    if not attempts:
        return b""
    offsets = sorted(attempts)
    rows = [attempts[offset] for offset in offsets]
    first_due_s = min(row.due_s for row in rows)
    causes = list(dict.fromkeys(["", *(row.cause for row in rows)]))[:CAUSES_MAX]
    cause_indexes = {cause: index for index, cause in enumerate(causes)}
    parts = [
        encode_varints([len(rows), first_due_s, len(causes)]),
        encode_varints(list_distances(offsets)),
        encode_varints(row.attempts for row in rows),
        encode_varints(row.due_s - first_due_s for row in rows),
        encode_varints(cause_indexes.get(row.cause, 0) for row in rows),
        encode_varints(row.is_at_fault for row in rows),
    ]
    return b"".join([*parts, *map(_encode_cause, causes)])


def read_attempts(encoded: bytes) -> AttemptsByOffset:
    """Read what `encode_attempts` has written. Raises ValueError if it is damaged."""
    if not encoded:
        return NO_ATTEMPTS
    data = iter(encoded)
    row_count, first_due_s, cause_count = _read_numbers(data, 3)
    offsets = read_offsets(data, row_count)
    columns = [_read_numbers(data, row_count) for _ in UsedAttempts._fields]
    causes = {index: _read_cause(data) for index in range(cause_count)}
    attempts = {}
    for offset, count, later_s, cause_index, is_at_fault in zip(offsets, *columns, strict=True):
        attempts[offset] = UsedAttempts(count, first_due_s + later_s, causes.get(cause_index, ""), bool(is_at_fault))
    return attempts


def _read_numbers(data: Iterator[int], count: int) -> list[int]:
    return [read_varint(data) for _ in range(count)]


def _encode_cause(cause: str) -> bytes:
    encoded = cause.encode(errors="replace")[:CAUSE_BYTES_MAX]
    return encode_varints([len(encoded)]) + encoded


def _read_cause(data: Iterator[int]) -> str:
    length = min(read_varint(data), CAUSE_BYTES_MAX)
    return bytes(itertools.islice(data, length)).decode(errors="replace")
