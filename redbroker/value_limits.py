"""Limits what one key or value may cost when it is decoded. An item of one byte can need 200 in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

__all__ = ["DEPTH_MAX", "ITEMS_MAX", "TOO_MANY", "check_json", "limited"]

ITEMS_MAX = 2_000_000
"""Fields and elements."""
DEPTH_MAX = 200
"""Levels. Pydantic's parser of JSON has the same limit."""
TOO_MANY = f"it has more than {ITEMS_MAX:,} fields and elements. Fix: divide it, or decode it with a deserializer"


def check_json(data: bytes) -> bytes:
    """Return the same JSON text. Raises ValueError if it has too many items, without creating them."""
    if len(data) > ITEMS_MAX and data.lstrip()[:1] in (b"[", b"{") and _items(data) > ITEMS_MAX:
        plain = data.replace(b"\\\\", b"").replace(b'\\"', b"")  # what is in strings does not count
        if plain.count(b'"') > 4 * ITEMS_MAX or _items(b"".join(plain.split(b'"')[::2])) > ITEMS_MAX:
            raise ValueError(TOO_MANY)
    return data


def limited(read: Callable[[bytes], Any]) -> Callable[[bytes | None], Any]:
    """The same decoder of JSON, with the limit. None stays None."""
    return lambda data: None if data is None else read(data if len(data) <= ITEMS_MAX else check_json(data))


def _items(data: bytes) -> int:
    return sum(map(data.count, b",[{"))
