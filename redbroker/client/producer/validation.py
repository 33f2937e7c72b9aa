"""Encodes a record's key, value and headers, and checks the record against the configs of its topic.

A record that the log would reject is rejected here, before it is sent: otherwise its whole batch would fail.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeGuard

from redbroker.base.errors import ErrorCode
from redbroker.client.errors import DeliveryError, ProducerRecord, SerializationError
from redbroker.client.types import EncodedHeaders
from redbroker.wire.record_set import join_records
from redbroker.wire.records import HEADER_BYTES, Record
from redbroker.wire.validation import format_too_large

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


RECORD_OVERHEAD_BYTES = 33
"""The most that a record takes besides its key, value and headers: see `wire.record_set`."""

HEADER_OVERHEAD_BYTES = 10
TIMESTAMP_MAX = (1 << 63) - 1
TIMESTAMP_FIX = "Fix: pass milliseconds since 1970"

Encoder = Callable[[Any], bytes | None]


def encode_record(
    topic: str, key: Any, value: Any, headers: Any, encode_key: Encoder | None, encode_value: Encoder | None
) -> tuple[bytes | None, bytes | None, EncodedHeaders, int]:
    """Return the encoded key, value and headers, and the most bytes that the record can take in a batch.

    Raises SerializationError, which names the part that could not be encoded.
    """
    part = "key"
    try:
        encoded_key = _encode(key, encode_key)
        part = "value"
        encoded_value = _encode(value, encode_value)
        part = "headers"
        is_mapping = type(headers) is not list and isinstance(headers, Mapping)  # the second check is slow
        pairs = headers.items() if is_mapping else headers or ()
        encoded_headers = []
        for name, header in pairs:
            encoded_header = header.encode() if type(header) is str else _encode(header, encoder=None)
            encoded_headers.append((name + "", encoded_header))  # it raises TypeError unless the name is a str
        nbytes = RECORD_OVERHEAD_BYTES + len(encoded_value or b"") + len(encoded_key or b"")
        nbytes += measure_headers(encoded_headers)
    except Exception as error:
        record = ProducerRecord(topic, value, key, headers)
        has_wrong_header_type = part == "headers" and not isinstance(error, UnicodeError)
        reason = "each is a str with bytes, str or None" if has_wrong_header_type else error
        raise SerializationError(
            ErrorCode.INVALID_RECORD, f"The {part} of a record for {topic} could not be encoded: {reason}", record
        ) from error
    return encoded_key, encoded_value, tuple(encoded_headers), nbytes


def measure_headers(headers: Sequence[tuple[str, bytes | None]]) -> int:
    """Return the most bytes that headers can take in a batch."""
    nbytes = 0
    for name, header in headers:  # this runs for each record, and `sum` with a generator takes twice as long
        nbytes += HEADER_OVERHEAD_BYTES + len(name.encode()) + len(header or b"")
    return nbytes


def _encode(value: Any, encoder: Encoder | None) -> bytes | None:
    """Apply the encoder, if there is one, and return bytes or None.

    A str becomes UTF-8; other types raise TypeError.
    """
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
    """Return whether a record can contain this timestamp: an integer of 64 bits."""
    return isinstance(value, int) and abs(value) <= TIMESTAMP_MAX


def check_record(topic: Topic, record: ProducerRecord, nbytes: int, now_ms: int) -> int:
    """Check a record's size, key and timestamp against its topic, and return its timestamp. Raises DeliveryError.

    `nbytes` is the most that the record can take in a batch. The exact size is computed only if that is too large.
    """

    def make_error(code: ErrorCode, message: str) -> DeliveryError:
        return DeliveryError(code, message, record)

    nbytes += HEADER_BYTES
    if nbytes > topic.max_message_bytes:
        wire_record = Record(offset=0, timestamp=now_ms, key=record.key, value=record.value, headers=record.headers)
        payload, *_ = join_records([wire_record], base_offset=0)
        nbytes = HEADER_BYTES + len(payload)
    if nbytes > topic.max_message_bytes:
        raise make_error(
            ErrorCode.MESSAGE_TOO_LARGE, format_too_large("A record", nbytes, topic.max_message_bytes, topic.name)
        )
    if topic.compacted and record.key is None:
        raise make_error(
            ErrorCode.INVALID_RECORD, f"{topic.name} is compacted, so its records need a key. Fix: pass key=…"
        )
    timestamp_ms = record.timestamp_ms
    if timestamp_ms is None or topic.log_append_time:
        return now_ms
    if not is_timestamp(timestamp_ms):
        raise make_error(
            ErrorCode.INVALID_TIMESTAMP, f"Timestamp {timestamp_ms!r} is not a 64-bit integer. {TIMESTAMP_FIX}"
        )
    if timestamp_ms < 0:
        raise make_error(ErrorCode.INVALID_TIMESTAMP, f"Timestamp {timestamp_ms} is before 1970. {TIMESTAMP_FIX}")
    if timestamp_ms < now_ms - topic.timestamp_before_max_ms:
        raise make_error(
            ErrorCode.INVALID_TIMESTAMP,
            f"Timestamp {timestamp_ms} is older than message.timestamp.before.max.ms of {topic.name} allows"
            f" ({topic.timestamp_before_max_ms}). {TIMESTAMP_FIX}, or raise this config with `redbroker topic config`",
        )
    if timestamp_ms > now_ms + topic.timestamp_after_max_ms:
        raise make_error(
            ErrorCode.INVALID_TIMESTAMP,
            f"Timestamp {timestamp_ms} is later than message.timestamp.after.max.ms of {topic.name} allows"
            f" ({topic.timestamp_after_max_ms}). {TIMESTAMP_FIX}, or raise this config with `redbroker topic config`",
        )
    return timestamp_ms
