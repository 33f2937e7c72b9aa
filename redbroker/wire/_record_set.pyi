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
    """As `record_set.decode_records`, but raises ValueError instead of CORRUPT_MESSAGE."""

def encode_records(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: dict[int, bytes],
    since: Sequence[int],
    times_ms: Sequence[int],
    /,
) -> bytes:
    """As `record_set.join_columns`, but the headers are encoded already."""

def newest_time(data: bytes | bytearray | memoryview, count: int, first_ms: int, /) -> int:
    """As `record_set.newest_time`, but raises ValueError instead of CORRUPT_MESSAGE."""

def count_headers(data: bytes | bytearray | memoryview, /) -> int:
    """As `record_set.count_headers`."""
