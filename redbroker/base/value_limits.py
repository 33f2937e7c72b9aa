"""Limits what one key or value may cost when it is decoded. An item of one byte can need 200 in memory."""

from collections.abc import Callable
from typing import Any

ITEMS_MAX = 2_000_000
"""How many items (fields and elements) any key or value may have."""
ITEMS_PER_BYTE = 8
"""A large value may have more: so many for each byte that it has when compressed."""
DEPTH_MAX = 200
"""How deeply a value may be nested. Pydantic's parser of JSON has the same limit."""
TOO_MANY = (
    f"it has more than {ITEMS_MAX:,} fields and elements, and more than {ITEMS_PER_BYTE} for each compressed byte."
    " Fix: divide it, or decode it with a deserializer"
)


def compute_item_limit(data: bytes) -> int:
    """Return how many fields and elements this key or value may have when it is decoded.

    The limit is at least `ITEMS_MAX`, and grows with the compressed size of the data, so this compresses them. That
    way, a producer cannot make consumers use much memory with a record that takes little room in the topic.
    """
    import cramjam

    compressed = cramjam.zstd.compress(data, level=3)
    return max(ITEMS_MAX, ITEMS_PER_BYTE * len(compressed))


def check_json(data: bytes) -> bytes:
    """Raise ValueError if JSON has too many fields and elements, without creating them. Else return it unchanged."""
    if len(data) <= ITEMS_MAX or data.lstrip()[:1] not in (b"[", b"{"):
        return data
    estimate = _estimate_items(data)
    if estimate <= ITEMS_MAX:
        return data
    limit = compute_item_limit(data)
    if estimate <= limit:
        return data
    # The estimate includes commas and brackets inside strings, so count again without the strings. Once the escaped
    # quotes are removed, splitting at quotes gives parts that are alternately outside and inside of a string.
    without_escapes = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    if without_escapes.count(b'"') > 4 * limit:  # an item has at most four quotes: for its key and its value
        raise ValueError(TOO_MANY)
    outside_of_strings = b"".join(without_escapes.split(b'"')[::2])
    if _estimate_items(outside_of_strings) > limit:
        raise ValueError(TOO_MANY)
    return data


def limit_json_decoder(decode: Callable[[bytes], Any]) -> Callable[[bytes | None], Any]:
    """Wrap a JSON decoder, so that it raises ValueError for a value with too many items, and returns None for None."""

    def decode_within_limit(data: bytes | None) -> Any:
        if data is None:
            return None
        if len(data) > ITEMS_MAX:  # this runs for each record, so small ones avoid the call
            check_json(data)
        return decode(data)

    return decode_within_limit


def _estimate_items(data: bytes) -> int:
    """Count the commas and opening brackets in JSON: each field or element follows one of them."""
    return sum(map(data.count, b",[{"))
