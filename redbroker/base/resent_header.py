"""The header with which a resent dead letter names its original record, so that an inbox recognises it.

Its value is `topic/partition/offset/timestamp/hash`. A program can copy headers to other records, so the header counts
only in that topic, and only for the key and value that have this hash.

Its name does not begin with `redbroker-`. So each version keeps it in retries and dead letters, as a header of the
record itself.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Protocol

RESENT_HEADER = "rb-resent-from"
CORRECTED_HEADER = "rb-corrected-from"
"""Names the original of a record that was resent with another value. Only a trace reads it: it is a new event."""

Headers = Sequence[tuple[str, bytes | None]]


class StoredRecord(Protocol):
    """A record whose key and value are not decoded."""

    @property
    def key(self) -> object: ...

    @property
    def value(self) -> object: ...

    @property
    def headers(self) -> Headers: ...


def build_resent_headers(record: StoredRecord, topic: str, position: bytes) -> Headers:
    """Return the headers of a dead letter from `topic`, with one that names its original.

    That is `position`, as `topic/partition/offset/timestamp`, unless the record there was a resent one itself.
    """
    original = read_original_position(record, topic) or position
    return [*remove_resent_header(record.headers), (RESENT_HEADER, original + b"/" + _hash_content(record))]


def build_corrected_headers(record: StoredRecord, topic: str, position: bytes) -> Headers:
    """Return the headers for the corrected value of a dead letter from `topic`, whose origin is `position`."""
    original = read_original_position(record, topic) or position
    return [*remove_resent_header(record.headers), (CORRECTED_HEADER, original)]


def read_original_position(record: StoredRecord, topic: str) -> bytes | None:
    """Return `topic/partition/offset/timestamp` of the original of a record of `topic`. None if it was not resent."""
    header = bytes(dict(record.headers).get(RESENT_HEADER) or b"")
    position, _, content_hash = header.rpartition(b"/")
    if position.startswith(f"{topic}/".encode()) and content_hash == _hash_content(record):
        return position
    return None


def is_resent(headers: Headers) -> bool:
    """Return whether these are the headers of a dead letter that was sent again, with or without a correction."""
    return any(name in (RESENT_HEADER, CORRECTED_HEADER) for name, _ in headers)


def remove_resent_header(headers: Headers) -> Headers:
    """Return the headers without the two of this module. If they have neither, return the same object."""
    own_headers = [header for header in headers if header[0] not in (RESENT_HEADER, CORRECTED_HEADER)]
    if len(own_headers) == len(headers):
        return headers
    return tuple(own_headers) if isinstance(headers, tuple) else own_headers


def _hash_content(record: StoredRecord) -> bytes:
    digest = blake2b(digest_size=8)
    for part in (record.key, record.value):
        data = part if isinstance(part, bytes | memoryview) else b""
        digest.update(len(data).to_bytes(4))
        digest.update(data)
    return digest.hexdigest().encode()
