"""Values of topics without a declared type: JSON, or text.

    {"cents": 5}    a dictionary
    to be           text
    42              a number. With the header `content-type: text/plain`, it is text

`to` stores text as it is, for every client. It adds the header if the text would be read as something else.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any

from pydantic_core import from_json

from redbroker.base.value_limits import ITEMS_MAX, check_json
from redbroker.client.values.serdes import JSON, SchemaSerde, Serde
from redbroker.wire.schema_ids import prepend_header_id, remove_id_header

Headers = Sequence[tuple[str, bytes | None]]


TEXT_PLAIN = ("content-type", b"text/plain")
NOT_TEXT = re.compile(
    r"[ \t\r\n]*([{\"]|(true|false|null|NaN|-?Infinity|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?)[ \t\r\n]*\Z)"
)
"""Text that is read as a number, true, false or null, or that begins like an object or like text of JSON."""


def _decode(data: bytes | None) -> Any:
    """Decode a value as JSON, or as a string if it is not JSON.

    Raises ValueError if it begins like a JSON object but is broken, if it has too many items, or if it is not UTF-8.
    """
    if data is None:
        return None
    if len(data) > ITEMS_MAX:  # shorter data cannot have too many items
        check_json(data)
    try:
        return from_json(data)
    except ValueError:
        if data.lstrip()[:1] == b"{":
            return JSON.decode(data)  # raises an error that says where the object is wrong
    return _decode_text(data)


def _decode_text(data: bytes) -> str:
    """Decode UTF-8. Raises a ValueError that names the fix for other bytes."""
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise ValueError(
            f"a value is neither JSON nor text: {error}. Fix: correct the record, or declare value=bytes"
        ) from None


ANY = Serde(JSON.encode, _decode)


def decode_untyped_column(column: Sequence[Any]) -> list[Any]:
    """Decode values as `ANY` does. If all are small JSON, as usual, no Python code runs for each of them."""
    try:
        if max(map(len, column)) <= ITEMS_MAX:
            return list(map(from_json, column))
    except TypeError, ValueError:  # one is None, text or broken
        pass
    return list(map(_decode, column))


def decode_value(serde: Serde, data: bytes | None, headers: Headers) -> Any:
    """Decode the value of a record, with the help of its headers.

    A header can have the id of the value's schema. In a topic without a declared type, `content-type: text/plain` says
    that a value such as `42` is a string. JSON objects and arrays are parsed even with that header.
    """
    if headers and type(serde) is SchemaSerde:
        return serde.decode(prepend_header_id(data, headers, serde.schema.part))
    is_untyped_topic = serde.decode is _decode
    if data is None or not is_untyped_topic or TEXT_PLAIN not in headers:
        return serde.decode(data)
    parsed = _parse_json_or_none(check_json(data))
    return parsed if isinstance(parsed, dict | list) else _decode_text(data)


def remove_schema_ids(headers: Headers, *serdes: Serde) -> Headers:
    """Return the headers of a record without the ids of the schemas with which it was decoded."""
    for serde in serdes:
        if type(serde) is SchemaSerde:
            headers = remove_id_header(headers, serde.schema.part)
    return headers


def is_read_as_string(string: str) -> bool:
    """Return whether a string comes back unchanged from an untyped topic, even without a `content-type` header."""
    try:
        return bool(_decode(string.encode()) == string)
    except ValueError:
        return False


def mark_plain_text(
    values: Sequence[Any], encoded_values: Iterable[bytes | None], header_column: Sequence[Headers]
) -> Sequence[Headers]:
    """Return the headers of each record, with `content-type: text/plain` for strings that would be read as JSON.

    The header is removed from records whose value is not a string.
    """
    if str not in set(map(type, values)) and not any(header_column):
        return header_column
    # This runs for each record, so the condition avoids a call for records whose headers cannot change.
    return [
        _set_content_type(value, data, headers)
        if headers or (type(value) is str and NOT_TEXT.match(value))
        else headers
        for value, data, headers in zip(values, encoded_values, header_column, strict=True)
    ]


def _set_content_type(value: Any, data: bytes | None, headers: Headers) -> Headers:
    """Return a record's headers with `content-type: text/plain` added or removed, as its value needs it.

    `data` is the encoded `value`. The header is added for a string that readers would otherwise parse as JSON, such as
    "42" (`NOT_TEXT` matches these). It is removed if the value is not sent as a plain string.
    """
    is_text = type(value) is str and data == value.encode()
    has_header = TEXT_PLAIN in headers
    if has_header and not is_text:
        return [header for header in headers if header != TEXT_PLAIN]
    if has_header or not is_text or not NOT_TEXT.match(value):
        return headers
    if isinstance(_parse_json_or_none(value), dict):  # the application has called json.dumps, and means an object
        return headers
    if is_read_as_string(value):  # only its first character is like JSON
        return headers
    return [*headers, TEXT_PLAIN]


def _parse_json_or_none(string: str | bytes) -> Any:
    """Parse JSON. Return None if it is not valid."""
    try:
        return from_json(string)
    except ValueError:
        return None
