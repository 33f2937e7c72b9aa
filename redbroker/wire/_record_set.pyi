"""The functions of `_record_set.c`."""

from collections.abc import Sequence
from typing import Any

def decode_records(
    data: bytes | bytearray | memoryview,
    count: int,
    base_offset: int,
    first_ms: int,
    append_time_ms: int | None,
    shape: tuple[type[Any], tuple[Any, ...], tuple[Any, ...]],
    /,
) -> list[Any]:
    """Decode `count` records to the named tuples that `shape` describes. Raises ValueError if they are malformed."""

def encode_records(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: dict[int, bytes],
    since: Sequence[int],
    times_ms: Sequence[int],
    /,
) -> bytes:
    """Encode records from columns, as `record_set.encode_columns` does. The headers are encoded already."""

def newest_time(data: bytes | bytearray | memoryview, count: int, first_ms: int, /) -> int:
    """Return the largest timestamp of `count` records. Raises ValueError if they are malformed."""

def count_headers(data: bytes | bytearray | memoryview, /) -> int:
    """Return how many headers the records state, up to the first malformed record."""
