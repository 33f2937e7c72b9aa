"""Values of topics without a declared type: JSON, or text.

    {"cents": 5}    a dictionary
    to be           text
    42              a number. With the header `content-type: text/plain`, it is text

`to` stores text as it is, for every client. It adds the header if the text would be read as something else.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from pydantic_core import from_json

from redbroker.base.value_limits import ITEMS_MAX, check_json
from redbroker.streams.values.serdes import JSON, SchemaSerde, Serde
from redbroker.wire.schema_ids import with_id, without_id

if TYPE_CHECKING:
    from redbroker.streams.records import Headers


TEXT_PLAIN = ("content-type", b"text/plain")
NOT_TEXT = re.compile(
    r"[ \t\r\n]*([{\"]|(true|false|null|NaN|-?Infinity|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?)[ \t\r\n]*\Z)"
)
"""Text that is read as a number, true, false or null, or that begins like an object or like text of JSON."""


def _decode(data: bytes | None) -> Any:
    if data is None:
        return None
    if len(data) > ITEMS_MAX:
        check_json(data)
    try:
        return from_json(data)
    except ValueError:
        if data.lstrip()[:1] == b"{":
            return JSON.decode(data)  # raises an error that says where the object is wrong
    return _decode_text(data)


def _decode_text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise ValueError(
            f"a value is neither JSON nor text: {error}. Fix: correct the record, or declare value=bytes"
        ) from None


ANY = Serde(JSON.encode, _decode)


def decode_value(serde: Serde, data: bytes | None, headers: Headers) -> Any:
    """Decode the value of a record, as its headers say. Objects and arrays are always JSON."""
    if headers and type(serde) is SchemaSerde:
        return serde.decode(with_id(data, headers, serde.schema.part))
    if data is None or serde.decode is not _decode or TEXT_PLAIN not in headers:
        return serde.decode(data)
    found = _json(check_json(data))
    return found if isinstance(found, dict | list) else _decode_text(data)


def without_ids(headers: Headers, *serdes: Serde) -> Headers:
    """The headers of a record without the ids of the schemas with which it was decoded."""
    for each in serdes:
        if type(each) is SchemaSerde:
            headers = without_id(headers, each.schema.part)
    return headers


def reads_as_text(text: str) -> bool:
    """Whether `text` is read as the same text, without a header."""
    try:
        return bool(_decode(text.encode()) == text)
    except ValueError:
        return False


def with_content_types(
    values: Sequence[Any], data: Iterable[bytes | None], headers: Sequence[Headers]
) -> Sequence[Headers]:
    """The headers for some records: text that would not be read as text is marked, and nothing else."""
    if str not in set(map(type, values)) and not any(headers):
        return headers
    return [
        _with_content_type(value, encoded, own) if own or (type(value) is str and NOT_TEXT.match(value)) else own
        for value, encoded, own in zip(values, data, headers, strict=True)
    ]


def _with_content_type(value: Any, data: bytes | None, headers: Headers) -> Headers:
    is_text = type(value) is str and data == value.encode()
    is_marked = TEXT_PLAIN in headers
    if is_marked and not is_text:
        return [each for each in headers if each != TEXT_PLAIN]
    if is_marked or not is_text or not NOT_TEXT.match(value) or isinstance(_json(value), dict):  # of json.dumps
        return headers
    if reads_as_text(value):  # only its first character is like JSON
        return headers
    return [*headers, TEXT_PLAIN]


def _json(text: str | bytes) -> Any:
    """The value of a JSON text; None if it is not JSON."""
    try:
        return from_json(text)
    except ValueError:
        return None
