"""Reads a record from a JSON object: an event, or a record as `redbroker consume` and other tools export it."""

import json
from base64 import b64decode
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import orjson

from redbroker.admin.moments import parse_time_ms
from redbroker.wire.records import NO_TIMESTAMP, Record

Headers = list[tuple[str, bytes | None]]

FIELDS = ("value", "key", "headers", "partition", "timestamp")
EXPORT_FIELDS = ("topic", "offset", "broker", "tstype", "decoded_key", "decoded_value")
"""What `consume` and kcat say about a record, besides its content."""
EVENT_FIX = "to store whole objects, replace --json by --key FIELD, or leave it out if they have no key"
FIELD_ALIASES = {"payload": "value", "content": "value", "ts": "timestamp"}
"""Other names of fields: those of kcat and of Kafka UI."""
UTF_16_FIX = "iconv -f UTF-16LE -t UTF-8 FILE"
EXCERPT_CHARS = 20


def parse_event(line: bytes, key_field: str, headers: Headers) -> Record:
    """Return a record whose value is this JSON object, and whose key is one of its fields. Raises ValueError."""
    fields = _parse(line)
    if not isinstance(fields, dict) or key_field not in fields:
        raise ValueError(f"expected an object with the field {key_field!r}; fix: add it, or pass another as --key")
    key = fields[key_field]
    if not isinstance(key, str | int):  # orjson may have rounded it
        key = _parse_exactly(line)[key_field]
    value = orjson.dumps(_parse_exactly(line)) if b"\n" in line else line
    return Record(offset=0, timestamp=NO_TIMESTAMP, key=_to_bytes(key), value=value, headers=headers)


def parse_record(
    line: bytes, headers: Headers, default_partition: int | None, warn: Callable[[str], None]
) -> tuple[int | None, Record]:
    """Parse a JSON object, and return its partition and its record. Raises ValueError or TypeError.

    The record gets `headers`, followed by the headers in the object. An object with a field `offset` counts as exported
    from a topic. It may also use the field names of other tools, such as kcat's `payload`, and their forms of bytes.
    Each tool adds fields of its own, so those go to `warn`. In other objects, an unknown field is an error.
    """
    fields = _parse(line)
    # Keys, values and headers must be stored exactly, but orjson rounds long numbers and drops repeated names. If
    # serializing `fields` reproduces the line, nothing was lost. Otherwise, a slower parser reads the line again.
    exact_fields = fields if orjson.dumps(fields) == line else _parse_exactly(line)
    is_exported = isinstance(fields, dict) and "offset" in map(str.lower, fields)
    if is_exported and "value" not in fields:
        fields = _rename_fields(fields)
        exact_fields = _rename_fields(exact_fields)
    if not isinstance(fields, dict) or "value" not in fields:
        raise ValueError(f'expected an object with "value"; fix: {EVENT_FIX}')
    for name in fields:
        if name not in FIELDS and not is_exported:
            raise ValueError(f"{name!r} would be lost, as a record has only {', '.join(FIELDS)}; fix: {EVENT_FIX}")
        if name not in FIELDS and name not in EXPORT_FIELDS:
            warn(f"the field {name!r}, which is not stored. If it is content: {EVENT_FIX}")
    time_ms = fields.get("timestamp")
    # An exported integer is in milliseconds already. Any other timestamp can have another unit, or be a string.
    if not (is_exported and isinstance(time_ms, int)):
        time_ms = _parse_timestamp(time_ms)
    to_bytes = _exported_to_bytes if is_exported else _to_bytes
    key = to_bytes(exact_fields.get("key"))
    value = to_bytes(exact_fields["value"])
    line_headers = [(name, to_bytes(data)) for name, data in _parse_headers(exact_fields.get("headers"))]
    partition = fields.get("partition", default_partition)
    if partition is not None:
        partition = _parse_integer("partition", partition)
    return partition, Record(offset=0, timestamp=time_ms, key=key, value=value, headers=headers + line_headers)


def split_array(line: bytes) -> list[bytes]:
    """Return each element of a JSON array as JSON. Raises ValueError."""
    _parse(line)  # only validates: its error message names a fix, and that of `_parse_exactly` does not
    return [orjson.dumps(element) for element in _parse_exactly(line)]


def _parse(line: bytes) -> Any:
    """Parse JSON. Raises ValueError with the reason and a fix."""
    try:
        return orjson.loads(line)
    except orjson.JSONDecodeError as error:
        raise ValueError(_explain_error(line, error)) from None


def _parse_exactly(line: bytes) -> Any:
    """Parse JSON without losing the digits of numbers, or the repeated names in nested objects.

    Numbers and such objects become `orjson.Fragment`s: pieces of JSON that `orjson.dumps` writes out unchanged. Raises
    ValueError if the outermost object repeats a name, because its fields would be ambiguous.
    """

    def build_object(members: list[tuple[str, Any]]) -> Any:
        """Return an object's members as a dict, or as serialized JSON if a name is repeated, so that none is lost."""
        fields = dict(members)
        if len(fields) == len(members):
            return fields
        encoded_members = [orjson.dumps(name) + b":" + orjson.dumps(value) for name, value in members]
        return orjson.Fragment(b"{%s}" % b",".join(encoded_members))

    document = json.loads(line, object_pairs_hook=build_object, parse_float=orjson.Fragment, parse_int=orjson.Fragment)
    has_repeated_field = isinstance(document, orjson.Fragment) and line.startswith(b"{")
    if has_repeated_field:
        raise ValueError("it has the same field twice")
    return document


def _rename_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Return a record that another tool has exported with our field names, such as `value` for kcat's `payload`.

    Headers in the form `{name: [value, …]}` become one `[name, value]` pair for each value.
    """
    renamed = {FIELD_ALIASES.get(name.lower(), name.lower()): value for name, value in fields.items()}
    if len(renamed) < len(fields):
        raise ValueError(f"it has two names for the same field; fix: {EVENT_FIX}")
    headers = renamed.get("headers")
    if isinstance(headers, dict) and all(isinstance(values, list) for values in headers.values()):
        renamed["headers"] = []
        for name, values in headers.items():
            renamed["headers"] += [[name, value] for value in values]
    return renamed


def _parse_timestamp(value: Any) -> int:
    """Return milliseconds since 1970 for a number or an ISO time, and `NO_TIMESTAMP` for None. Raises ValueError."""
    if value is None:
        return NO_TIMESTAMP
    is_whole_float = isinstance(value, float) and value.is_integer()
    word = str(int(value)) if is_whole_float else str(value)
    try:
        # A short number is taken as milliseconds, without guessing its unit: test data often has timestamps like 1000.
        if len(word) < 10 and word.lstrip("-").isdecimal():
            return int(word)
        return parse_time_ms(word)
    except ValueError:
        raise ValueError(f"timestamp {value!r} is not a time; fix: use milliseconds since 1970") from None


def _parse_integer(field: str, value: Any) -> int:
    """Return 3 for `3`, `3.0` or `"3"`. For a fraction, a bool or anything else, raise ValueError about the field."""
    with suppress(ValueError, TypeError):
        if not isinstance(value, bool) and int(value) == float(value):
            return int(value)
    raise ValueError(f"{field} {value!r} is not a whole number")


def _parse_headers(headers: Any) -> Iterable[tuple[str, Any]]:
    """Return headers as pairs of name and JSON value. Raises ValueError for an unknown form.

    The forms are `{name: value}`, `[[name, value], …]`, `[{"key": name, "value": value}, …]` and `[name, value, …]`.
    """
    if not headers:
        return ()
    if isinstance(headers, dict):
        return headers.items()
    pairs: list[tuple[Any, Any]] = []
    if isinstance(headers, list):
        if all(isinstance(header, list) and len(header) == 2 for header in headers):
            pairs = [(name, value) for name, value in headers]
        elif all(isinstance(header, dict) and {"key"} <= header.keys() <= {"key", "value"} for header in headers):
            pairs = [(header["key"], header.get("value")) for header in headers]
        elif len(headers) % 2 == 0:
            pairs = [*zip(headers[::2], headers[1::2], strict=True)]
    if not pairs or not all(isinstance(name, str | int | orjson.Fragment) for name, _ in pairs):
        raise ValueError('expected headers as {"name": "value"} or [["name", "value"]]')
    # A name that is a number becomes a string. Depending on the parser, a number is an int or an `orjson.Fragment`.
    return [(name if isinstance(name, str) else orjson.dumps(name).decode(), value) for name, value in pairs]


def _to_bytes(value: Any) -> bytes | None:
    """Convert a JSON value: a string is encoded, `{"base64": …}` decoded, null is None, anything else stays JSON."""
    if value is None:
        return None
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return b64decode(value["base64"], validate=True)
    return orjson.dumps(value)


def _exported_to_bytes(value: Any) -> bytes | None:
    """Convert a JSON value of an exported record to bytes, also Node.js's `{"type": "Buffer", "data": [1, 2]}`."""
    if isinstance(value, dict) and value.keys() == {"type", "data"} and value["type"] == "Buffer":
        # The numbers can be unparsed `orjson.Fragment`s. Serializing and parsing them again turns them into ints.
        return bytes(orjson.loads(orjson.dumps(value["data"])))
    return _to_bytes(value)


def _explain_error(line: bytes, error: orjson.JSONDecodeError) -> str:
    """Return why a line is not JSON, and how to fix it."""
    if b"\0" in line:
        return f"it has zero bytes, as UTF-16 text; fix: {UTF_16_FIX}"
    try:
        line.decode()
    except UnicodeDecodeError:
        return "it is not UTF-8 text; fix: iconv -f WINDOWS-1252 -t UTF-8 FILE"
    if b"\r" in line:
        return "its lines end as on old Macs; fix: tr '\\r' '\\n' < FILE"
    rest = error.doc[error.pos :]
    if not rest:
        return "the JSON continues in the next line; fix: write each object on one line"
    if not line.startswith((b"{", b"[")):
        return "it is no JSON object; fix: if the file is CSV, use --csv --key COLUMN"
    if rest.lstrip("-").startswith(("NaN", "Infinity")):
        invalid_number = rest.split(",")[0].rstrip("}] ")
        return f"{invalid_number} is not JSON; fix: use null or a string"
    return f"{error.msg}: {rest[:EXCERPT_CHARS]}"
