"""Limits what one key or value may cost when it is decoded. An item of one byte can need 200 in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

ITEMS_MAX = 2_000_000
"""Fields and elements."""
ITEMS_PER_BYTE = 8
"""A large value may have more: so many for each byte that it has when compressed."""
DEPTH_MAX = 200
"""Levels. Pydantic's parser of JSON has the same limit."""
TOO_MANY = (
    f"it has more than {ITEMS_MAX:,} fields and elements, and more than {ITEMS_PER_BYTE} for each compressed byte."
    " Fix: divide it, or decode it with a deserializer"
)


def items_max(data: bytes) -> int:
    """The limit for one key or value. Its cost is then in proportion to what a topic must store for it."""
    import cramjam

    return max(ITEMS_MAX, ITEMS_PER_BYTE * len(cramjam.zstd.compress(data, level=3)))


def check_json(data: bytes) -> bytes:
    """Return the same JSON text. Raises ValueError if it has too many items, without creating them."""
    if len(data) <= ITEMS_MAX or data.lstrip()[:1] not in (b"[", b"{"):
        return data
    if (items := _items(data)) > ITEMS_MAX and items > (most := items_max(data)):
        plain = data.replace(b"\\\\", b"").replace(b'\\"', b"")  # what is in strings does not count
        if plain.count(b'"') > 4 * most or _items(b"".join(plain.split(b'"')[::2])) > most:
            raise ValueError(TOO_MANY)
    return data


def limited(read: Callable[[bytes], Any]) -> Callable[[bytes | None], Any]:
    """The same decoder of JSON, with the limit. None stays None."""
    return lambda data: None if data is None else read(data if len(data) <= ITEMS_MAX else check_json(data))


def _items(data: bytes) -> int:
    return sum(map(data.count, b",[{"))
