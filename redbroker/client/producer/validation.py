"""Encodes a record's key, value and headers, and checks the record against the configs of its topic.

A record that the log would reject is rejected here, before it is sent: otherwise its whole batch would fail.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeGuard

from redbroker.base.errors import ErrorCode
from redbroker.client.errors import DeliveryError, ProducerRecord, SerializationError
from redbroker.client.types import EncodedHeaders
from redbroker.wire.record_set import join_records
from redbroker.wire.records import HEADER_BYTES, Record
from redbroker.wire.validation import too_large

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


RECORD_BYTES = 33
"""The most that a record takes besides its key, value and headers: see `wire.record_set`."""

HEADER_OVERHEAD_BYTES = 10
TIMESTAMP_MAX = (1 << 63) - 1
FIX = "Fix: pass milliseconds since 1970"

Encoder = Callable[[Any], bytes | None]


def encode_record(
    topic: str, key: Any, value: Any, headers: Any, encode_key: Encoder | None, encode_value: Encoder | None
) -> tuple[bytes | None, bytes | None, EncodedHeaders, int]:
    """The encoded key, value and headers, and the most bytes that the record can take in a batch.

    Raises SerializationError, which names the part that could not be encoded.
    """
    part = "key"
    try:
        encoded_key = _encode(key, encode_key)
        part = "value"
        encoded_value = _encode(value, encode_value)
        part = "headers"
        pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
        encoded_headers = tuple((name + "", _encode(header, None)) for name, header in pairs)
        nbytes = RECORD_BYTES + len(encoded_value or b"") + len(encoded_key or b"") + headers_nbytes(encoded_headers)
    except Exception as fault:
        record = ProducerRecord(topic, value, key, headers)
        why = fault if part != "headers" or isinstance(fault, UnicodeError) else "each is a str with bytes, str or None"
        raise SerializationError(
            ErrorCode.INVALID_RECORD, f"The {part} of a record for {topic} could not be encoded: {why}", record
        ) from fault
    return encoded_key, encoded_value, encoded_headers, nbytes


def headers_nbytes(headers: Sequence[tuple[str, bytes | None]]) -> int:
    """The most bytes that headers can take in a batch."""
    return sum(HEADER_OVERHEAD_BYTES + len(name.encode()) + len(header or b"") for name, header in headers)


def _encode(value: Any, encoder: Encoder | None) -> bytes | None:
    encoded = value if encoder is None else encoder(value)
    if encoded is None or type(encoded) is bytes:
        return encoded
    if isinstance(encoded, str):
        return encoded.encode()
    if isinstance(encoded, (bytes, bytearray, memoryview)):
        return bytes(encoded)
    fix = "pass bytes or str, or set key_serializer and value_serializer" if encoder is None else "not bytes"
    raise TypeError(f"{type(encoded).__name__}: {fix}.")


def is_timestamp(value: object) -> TypeGuard[int]:
    """Whether a record can contain this timestamp."""
    return isinstance(value, int) and abs(value) <= TIMESTAMP_MAX


def check_record(topic: Topic, record: ProducerRecord, nbytes: int, now_ms: int) -> int:
    """The timestamp that a record gets. Raises DeliveryError if the topic does not accept the record.

    `nbytes` is the most that the record can take in a batch. The exact size is computed only if that is too large.
    """

    def error(code: ErrorCode, message: str) -> DeliveryError:
        return DeliveryError(code, message, record)

    nbytes += HEADER_BYTES
    if nbytes > topic.max_message_bytes:
        encoded = Record(0, now_ms, record.key, record.value, record.headers)
        nbytes = HEADER_BYTES + len(join_records([encoded], 0)[0])
    if nbytes > topic.max_message_bytes:
        raise error(ErrorCode.MESSAGE_TOO_LARGE, too_large("A record", nbytes, topic.max_message_bytes, topic.name))
    if topic.compacted and record.key is None:
        raise error(ErrorCode.INVALID_RECORD, f"{topic.name} is compacted, so its records need a key. Fix: pass key=…")
    timestamp_ms = record.timestamp_ms
    if timestamp_ms is None or topic.log_append_time:
        return now_ms
    if not is_timestamp(timestamp_ms):
        raise error(ErrorCode.INVALID_TIMESTAMP, f"Timestamp {timestamp_ms!r} is not a 64-bit integer. {FIX}")
    if timestamp_ms < 0:
        raise error(ErrorCode.INVALID_TIMESTAMP, f"Timestamp {timestamp_ms} is before 1970. {FIX}")
    if timestamp_ms < now_ms - topic.timestamp_before_max_ms:
        raise error(
            ErrorCode.INVALID_TIMESTAMP,
            f"Timestamp {timestamp_ms} is older than message.timestamp.before.max.ms of {topic.name} allows"
            f" ({topic.timestamp_before_max_ms}). {FIX}, or raise this config with redbroker topic config",
        )
    if timestamp_ms > now_ms + topic.timestamp_after_max_ms:
        raise error(
            ErrorCode.INVALID_TIMESTAMP,
            f"Timestamp {timestamp_ms} is later than message.timestamp.after.max.ms of {topic.name} allows"
            f" ({topic.timestamp_after_max_ms}). {FIX}, or raise this config with redbroker topic config",
        )
    return timestamp_ms
