"""Where a search has stopped, as a string. So neither a command nor the console keeps anything between two steps."""

import base64
import hashlib
import json
import zlib
from collections.abc import Iterable
from dataclasses import astuple, dataclass, field
from typing import TYPE_CHECKING, Annotated

from pydantic import Field, TypeAdapter

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.admin.trace.query import Query

FOUND_MAX = 500
"""A search holds at most so many records. Further ones are on its next page."""
JSON_BYTES_MAX = 16 << 20
"""Enough for 100,000 partitions. A cursor comes from a user, and could otherwise decompress to gigabytes."""
TOPIC_ID_CHARS = 8
"""So much of a topic's id distinguishes it from an earlier topic of the same name."""


@dataclass
class PartitionCursor:
    """How far one partition is searched: backwards from `end`, down to `position`."""

    topic: str
    topic_id: str
    partition: int
    position: int
    end: int
    """The last stable offset when the search began, or -1 if that could not be loaded yet."""
    reached_ms: int | None = None
    """The time of the oldest record that was searched."""
    has_damaged_batch: bool = False
    """Whether a batch after `position` could not be searched."""
    has_earlier_page: bool = False
    """Whether there are matches after `position` that an earlier page has shown, and `found_offsets` lacks."""
    has_open_transaction: bool = False
    """Whether a transaction hid the records from `end` on when the search began."""
    found_offsets: list[int] = field(default_factory=list)


Int64 = Annotated[int, Field(ge=-(1 << 63), lt=1 << 63)]
ROWS = TypeAdapter(list[tuple[str, str, int, Int64, Int64, Int64 | None, bool, bool, bool, list[Int64]]])


def encode_cursor(query: Query, cursors: Iterable[PartitionCursor]) -> str:
    """Return a string for URLs and shells. It has about ten characters for each partition and each found record."""
    rows = json.dumps([astuple(cursor) for cursor in cursors], separators=(",", ":"))
    return _hash_query(query) + base64.urlsafe_b64encode(zlib.compress(rows.encode())).decode().rstrip("=")


def decode_cursor(query: Query, string: str) -> list[PartitionCursor]:
    """Return what `encode_cursor` was given. Raises `UsageError` if the string is damaged, or is of another query."""
    query_hash = _hash_query(query)
    error = UsageError("This cursor is damaged, or belongs to another trace; fix: begin the trace again, without it.")
    if not string.startswith(query_hash) or "+" in string or "/" in string:  # URL-safe Base64 has neither
        raise error
    decompressor = zlib.decompressobj()
    try:
        compressed = base64.urlsafe_b64decode(string.removeprefix(query_hash) + "==")
        rows = ROWS.validate_json(decompressor.decompress(compressed, JSON_BYTES_MAX))
    except ValueError, zlib.error:
        raise error from None
    if not decompressor.eof:  # only then has zlib compared its checksum
        raise error
    cursors = [PartitionCursor(*row) for row in rows]
    if sum(len(cursor.found_offsets) for cursor in cursors) > FOUND_MAX:
        raise error
    return cursors


def _hash_query(query: Query) -> str:
    return hashlib.sha256(ascii((query.value, query.in_values)).encode()).hexdigest()[:8]
