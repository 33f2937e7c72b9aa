"""What a trace looks for, and whether a record has it."""

import json
import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from redbroker.admin.trace.words import Word, unescape_json
from redbroker.base.errors import UsageError
from redbroker.client.failure_headers import HEADER_PREFIX
from redbroker.engine.shares import dead_letters
from redbroker.wire.record_set import to_varint
from redbroker.wire.schema_ids import prepend_header_id, read_id_prefix

if TYPE_CHECKING:
    from redbroker.wire.records import Record

VALUE_CHARS_MAX = 1_000
BOOKKEEPING_HEADER = re.compile(
    r"redbroker-.*|rb-(change|corrected-from|expires|foreign-key|now|origin|resent-from|row|sent|subscribed)"
    r"|__(dlq|connect|streams)\.errors\..*|__(key|value)_schema_id"
)
"""Headers with attempts, offsets and schema ids, whose numbers would be mistaken for the number of an order."""
TRACE_ID_FIELDS = {"traceparent": slice(1, 2), "b3": slice(0, 1)}
"""These headers are `00-TRACE_ID-SPAN_ID-FLAGS` and `TRACE_ID-SPAN_ID-SAMPLED`."""
ORIGIN_HEADERS = (HEADER_PREFIX + "origin", dead_letters.PREFIX + "topic")
"""In a dead letter, one of them begins with the topic of its original."""
PROTOBUF_KEY = b"\x00\x0a"
"""How a key in Protobuf begins: it is the first message of its schema, whose field 1 is a string."""
INTEGER = re.compile(r"0|-?[1-9][0-9]{0,18}")
UUID_CHARS = 36
QUOTE = ord('"')


@dataclass(frozen=True)
class Query:
    """Asks for the records that have `value` as their key or in a header, and the jobs with it in their arguments.

    With `in_values`, it may also be in the value of any record.

    Raises `UsageError` if `value` is empty, too long, or no valid text.
    """

    value: str
    in_values: bool = False

    def __post_init__(self) -> None:
        if not self.value:
            raise UsageError("There is nothing to trace; fix: enter a key, such as the number of an order.")
        if len(self.value) > VALUE_CHARS_MAX:
            raise UsageError(f"A trace looks for at most {VALUE_CHARS_MAX:,} characters; fix: use a shorter id.")
        try:
            self.value.encode(errors="surrogateescape")
        except UnicodeEncodeError:
            raise UsageError("The value to trace has half of a character; fix: enter it again.") from None


class FoundRecord(NamedTuple):
    """A record that a trace has found. `matched_in` is the first of `key`, `header NAME`, `arguments` and `value`."""

    topic: str
    partition: int
    record: Record
    matched_in: str


class Matcher:
    """Decides which records a query asks for.

    `needles` are a fast filter: the bytes of each matching record contain at least one of them. `likely_keys` are the
    bytes as which most producers store the value as a key.
    """

    def __init__(self, query: Query, job_topics: Collection[str] = ()) -> None:
        self._job_topics = frozenset(job_topics)
        self._in_values = query.in_values
        # A shell passes bytes that are no UTF-8 as surrogates.
        self._text = query.value.encode(errors="surrogateescape")
        json_strings = _encode_as_json(query.value)
        self._word = Word(query.value)
        binary_ids = _encode_as_binary(query.value)
        avro_numbers = {to_varint(number) for number in _parse_int64(query.value)}
        avro_string = to_varint(len(self._text)) + self._text
        protobuf_string = _encode_unsigned(len(self._text)) + self._text

        self.likely_keys = {self._text}
        if len(query.value) == UUID_CHARS:
            self.likely_keys.add(b'"%s"' % self._text)  # the SDK stores a `UUID` as JSON
        self._keys = {self._text, *json_strings, *binary_ids}
        self.needles = _drop_redundant(self._word.needles | binary_ids | avro_numbers)
        self._find_needle = re.compile(b"|".join(map(re.escape, self.needles))).search
        self._schema_keys = (self._text, *json_strings, avro_string, *avro_numbers, PROTOBUF_KEY + protobuf_string)
        self._schema_strings = (avro_string, protobuf_string)

    def locate(self, record: Record, topic: str = "") -> str | None:
        """Return where a record has the value: `key`, `header NAME`, `arguments` or `value`. Otherwise, return None."""
        # For a short value such as 7, this runs for most records. So the common cases need few calls.
        key = record.key
        # A key matches in a usual encoding of the text, perhaps after a schema id, or as JSON with other escapes.
        if key and (key in self._keys or (key.endswith(self._schema_keys) and self._has_schema_key(record))):
            return "key"
        if key and key[0] == QUOTE and unescape_json(key) == b'"%s"' % self._text:
            return "key"
        for name, data in record.headers:
            if data and self._find_needle(data) and self._is_in_header(name, data):
                return f"header {name}"
        is_job = bool(self._job_topics) and self._is_job(record, topic)
        if (is_job or self._in_values) and record.value and self._is_in_value(record):
            return "arguments" if is_job else "value"
        return None

    def _is_job(self, record: Record, topic: str) -> bool:
        """Return whether a record of this topic is a job, or the dead letter of one."""
        for name, data in record.headers:
            if name in ORIGIN_HEADERS and data and data.partition(b"/")[0].decode(errors="replace") in self._job_topics:
                return True
        return topic in self._job_topics

    def _is_in_header(self, name: str, data: bytes) -> bool:
        """Return whether a header has the word. Of a trace context, only the whole and its trace id count."""
        if trace_id_field := TRACE_ID_FIELDS.get(name.lower()):
            return self._text in (data, *data.split(b"-")[trace_id_field])
        return (data in self._keys or self._word.is_in(data)) and not BOOKKEEPING_HEADER.fullmatch(name)

    def _has_schema_key(self, record: Record) -> bool:
        """Return whether the key of a record has a schema id, and is the value in Avro, JSON Schema or Protobuf."""
        return _strip_schema_id(record, "key") in self._schema_keys

    def _is_in_value(self, record: Record) -> bool:
        """Return whether the value of a record has the word, or has a schema and a field with exactly this string."""
        if self._word.is_in(record.value or b""):
            return True
        # In Avro and Protobuf, the bytes around a string can look like letters.
        data = _strip_schema_id(record, "value")
        return data is not None and any(string in data for string in self._schema_strings)


def _strip_schema_id(record: Record, part: str) -> bytes | None:
    """Return the `part` "key" or "value" of a record without its schema id, or None if it has no schema."""
    data = prepend_header_id(getattr(record, part), record.headers, part)
    if not data:
        return None
    prefix = read_id_prefix(data)
    return data[len(prefix) :] if prefix else None


def _encode_as_json(value: str) -> set[bytes]:
    """Return a string in JSON, with its quotes: as UTF-8, and with the escapes that Python's `json` writes."""
    return {
        json.dumps(value, ensure_ascii=False).encode(errors="surrogateescape"),
        json.dumps(value, ensure_ascii=True).encode(),
    }


def _encode_as_binary(value: str) -> set[bytes]:
    """Return a number as Java's serializers for Integer and Long write it, or a UUID as its 16 bytes."""
    encodings = set()
    for number in _parse_int64(value):
        encodings.add(number.to_bytes(8, "big", signed=True))
        with suppress(OverflowError):
            encodings.add(number.to_bytes(4, "big", signed=True))
    if len(value) == UUID_CHARS:
        with suppress(ValueError):
            encodings.add(UUID(value).bytes)
    return encodings


def _parse_int64(value: str) -> list[int]:
    """Return a list with the number that a string is, or an empty one if it is no integer of 64 bits."""
    if INTEGER.fullmatch(value) and -(1 << 63) <= int(value) < 1 << 63:
        return [int(value)]
    return []


def _encode_unsigned(length: int) -> bytes:
    """Return a length below 16,384 as a varint of Protobuf."""
    if length < 0x80:
        return bytes([length])
    return bytes([length & 0x7F | 0x80, length >> 7])


def _drop_redundant(needles: set[bytes]) -> tuple[bytes, ...]:
    """Return the needles that contain no other one. Each needle costs a pass over all bytes."""
    return tuple(needle for needle in sorted(needles) if not any(other in needle for other in needles - {needle}))
