"""Reads a record from a line of JSON: of `redbroker consume --format json`, and of other tools that export records."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import orjson

from redbroker.admin.moments import parse_time_ms
from redbroker.wire.records import NO_TIMESTAMP, Record

Headers = list[tuple[str, bytes | None]]

FIELDS = ("value", "key", "headers", "partition", "timestamp")
WHOLE = 'To store each object as a value: jq -c "{value: .}" FILE'
NAMES = {"payload": "value", "content": "value", "ts": "timestamp"}
"""Other names of fields: those of kcat and of Kafka UI."""
UTF_16 = "iconv -f UTF-16LE -t UTF-8 FILE"
EXCERPT = 20


def record_of(line: bytes, headers: Headers, partition: int | None) -> tuple[int | None, Record]:
    """Return the record, and its partition if the line or the argument names one. Raises ValueError or TypeError."""
    fields = _parsed(line)
    # orjson rounds long numbers, and drops all but the last of equal names. Lines without them come back as they were.
    exact = fields if orjson.dumps(fields) == line else _exact(line)
    exported = isinstance(fields, dict) and "offset" in map(str.lower, fields)
    if exported and "value" not in fields:
        fields = _renamed(fields)
        exact = _renamed(exact)
    if not isinstance(fields, dict) or "value" not in fields:
        raise ValueError(
            'expected an object with "value"; fix: jq -c "{value: .}" FILE, or for an array, ".[] | {value: .}"'
        )
    at = fields.get("partition", partition)
    time_ms = fields.get("timestamp")
    to_bytes = _bytes
    if exported:
        to_bytes = _exported_bytes
    if not (exported and isinstance(time_ms, int)):  # others can have another unit
        time_ms = _timestamp(time_ms)
    record = Record(
        0,
        time_ms,
        to_bytes(exact.get("key")),
        to_bytes(exact["value"]),
        headers + [(name, to_bytes(value)) for name, value in _headers(exact.get("headers"))],
    )
    return (None if at is None else _whole("partition", at)), record


def unused(line: bytes) -> list[str]:
    """Return the fields of a record that are not stored. Other tools export more fields, and always the offset."""
    names = _parsed(line)
    return [repr(name) for name in names if name not in (*FIELDS, "topic") and "offset" not in map(str.lower, names)]


def elements_of(line: bytes) -> list[bytes]:
    """Return each element of a JSON array as JSON. Raises ValueError."""
    _parsed(line)
    return [orjson.dumps(each) for each in _exact(line)]


def _parsed(line: bytes) -> Any:
    try:
        return orjson.loads(line)
    except orjson.JSONDecodeError as fault:
        raise ValueError(_reason(line, fault)) from None


def _exact(line: bytes) -> Any:
    """Parse JSON so that `orjson.dumps` returns each number, and equal names in a value, as they are in the line."""

    def of(pairs: list[tuple[str, Any]]) -> Any:
        found = dict(pairs)
        if len(found) == len(pairs):
            return found
        return orjson.Fragment(b"{%s}" % b",".join(orjson.dumps(name) + b":" + orjson.dumps(it) for name, it in pairs))

    found = json.loads(line, object_pairs_hook=of, parse_float=orjson.Fragment, parse_int=orjson.Fragment)
    if isinstance(found, orjson.Fragment) and line.startswith(b"{"):
        raise ValueError("it has the same field twice")
    return found


def _renamed(fields: dict[str, Any]) -> dict[str, Any]:
    """The fields of another tool with our names."""
    found = {NAMES.get(name.lower(), name.lower()): value for name, value in fields.items()}
    if isinstance(headers := found.get("headers"), dict) and all(isinstance(each, list) for each in headers.values()):
        found["headers"] = [[name, value] for name, values in headers.items() for value in values]
    return found


def _timestamp(given: Any) -> int:
    """Milliseconds since 1970 from a number or an ISO time. Few digits are milliseconds: topics for tests have them."""
    if given is None:
        return NO_TIMESTAMP
    word = str(int(given) if isinstance(given, float) and given.is_integer() else given)
    try:
        return int(word) if len(word) < 10 and word.lstrip("-").isdecimal() else parse_time_ms(word)
    except ValueError:
        raise ValueError(f"timestamp {given!r} is not a time; fix: use milliseconds since 1970") from None


def _whole(name: str, given: Any) -> int:
    with suppress(ValueError, TypeError):
        if not isinstance(given, bool) and (number := int(given)) == float(given):
            return number
    raise ValueError(f"{name} {given!r} is not a whole number")


def _headers(given: Any) -> Iterable[tuple[str, Any]]:
    """Headers as pairs: from `{name: value}`, `[[name, value]]`, `[{"key": name, "value": value}]`, `[name, value]`."""
    if not given:
        return ()
    if isinstance(given, dict):
        return given.items()
    pairs: list[tuple[Any, Any]] = []
    if isinstance(given, list):
        if all(isinstance(each, list) and len(each) == 2 for each in given):
            pairs = [(name, value) for name, value in given]
        elif all(isinstance(each, dict) and {"key"} <= each.keys() <= {"key", "value"} for each in given):
            pairs = [(each["key"], each.get("value")) for each in given]
        elif len(given) % 2 == 0:
            pairs = [*zip(given[::2], given[1::2], strict=True)]
    if not pairs or not all(isinstance(name, str | int | orjson.Fragment) for name, _ in pairs):
        raise ValueError('expected headers as {"name": "value"} or [["name", "value"]]')
    return [(name if isinstance(name, str) else orjson.dumps(name).decode(), value) for name, value in pairs]


def _bytes(value: Any) -> bytes | None:
    """A JSON value as bytes: strings as they are, `{"base64": …}` decoded, null as null, anything else as JSON."""
    if value is None or isinstance(value, str):
        return None if value is None else value.encode()
    if isinstance(value, dict) and value.keys() == {"base64"}:
        return b64decode(value["base64"], validate=True)
    return orjson.dumps(value)


def _exported_bytes(value: Any) -> bytes | None:
    """The same for exported records, in which Node.js writes bytes as `{"type": "Buffer", "data": [1, 2]}`."""
    if isinstance(value, dict) and value.keys() == {"type", "data"} and value["type"] == "Buffer":
        return bytes(orjson.loads(orjson.dumps(value["data"])))
    return _bytes(value)


def _reason(line: bytes, fault: orjson.JSONDecodeError) -> str:
    """Why a line is not JSON, and how to fix it."""
    if b"\0" in line:
        return f"it has zero bytes, as UTF-16 text; fix: {UTF_16}"
    try:
        line.decode()
    except UnicodeDecodeError:
        return "it is not UTF-8 text; fix: iconv -f WINDOWS-1252 -t UTF-8 FILE"
    if b"\r" in line:
        return "its lines end as on old Macs; fix: tr '\\r' '\\n' < FILE"
    rest = fault.doc[fault.pos :]
    if not rest:
        return "the JSON continues in the next line; fix: jq -c . FILE"
    if rest.lstrip("-").startswith(("NaN", "Infinity")):
        return f"{rest.split(',')[0].rstrip('}] ')} is not JSON; fix: use null or a string"
    return f"{fault.msg}: {rest[:EXCERPT]}"
