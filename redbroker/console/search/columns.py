"""The columns that a user chooses for a list of messages: fields of JSON values, and headers.

A column is a string in the URL: a path as the search takes it, such as `customer.city`, or `header:NAME`.
"""

import json
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from redbroker.base.errors import UsageError
from redbroker.base.value_limits import check_json
from redbroker.console.search.fields import INDEX, NAME_CHARS_MAX, PARSE_ERRORS, FieldPath
from redbroker.console.values import JSON_BYTES, PREVIEW_CHARS, escape_invisible

HEADER_PREFIX = "header:"
COLUMNS_MAX = 20
VISITS_MAX = 2_000
"""How many objects and lists of one value are searched for fields to offer."""
ELEMENTS_MAX = 20
"""How many elements of each list are searched."""
FIELDS_MAX = 300
"""How many fields of one value are offered. An object can have a million, for example one for each user."""
DECODER = json.JSONDecoder(parse_int=str.encode, parse_float=str.encode, parse_constant=str.encode)
"""Returns each number as the bytes of its digits, so that none is rounded or written in another way."""


@dataclass(frozen=True)
class Columns:
    """The chosen columns. Fields take the place of the value, and headers that of the number of headers."""

    fields: tuple[str, ...] = ()
    headers: tuple[str, ...] = ()
    """The names of the headers, without `HEADER_PREFIX`."""

    @classmethod
    def parse(cls, parameters: Iterable[str]) -> Columns:
        """Read the parameters `column` of a URL. Raise `UsageError` if they are too many or too long."""
        columns = [column for column in dict.fromkeys(parameters) if column]
        if len(columns) > COLUMNS_MAX or any(len(column) > NAME_CHARS_MAX for column in columns):
            raise UsageError(f"A list has at most {COLUMNS_MAX} columns, each with {NAME_CHARS_MAX} characters.")
        fields = [column for column in columns if not column.startswith(HEADER_PREFIX)]
        headers = [column.removeprefix(HEADER_PREFIX) for column in columns if column.startswith(HEADER_PREFIX)]
        return cls(tuple(fields), tuple(headers))

    @property
    def parameters(self) -> list[str]:
        """The columns as the URL has them."""
        return [*self.fields, *(HEADER_PREFIX + name for name in self.headers)]


def parse_value(data: bytes | None) -> dict[str, Any] | list[Any] | None:
    """Parse a JSON object or list with `DECODER`. Return None for other data, and for too large or too deep JSON."""
    if not data or len(data) > JSON_BYTES:
        return None
    try:
        value = DECODER.decode(check_json(data).decode("utf-8-sig"))
    except PARSE_ERRORS:
        return None
    return value if isinstance(value, (dict, list)) else None


def format_line(values: Iterable[Any]) -> str:
    """Write results of `DECODER` as JSON in one line, with commas between them. It is cut after `PREVIEW_CHARS`."""
    line = ""
    for piece in _write_elements(values):
        line += piece
        if len(line) > PREVIEW_CHARS:
            break
    return cut_line(line)


def cut_line(text: str) -> str:
    """Return the beginning of a string, with escapes for the characters that are invisible or not valid Unicode."""
    line = text if len(text) <= PREVIEW_CHARS else text[:PREVIEW_CHARS] + "…"
    return escape_invisible(line.encode(errors="backslashreplace").decode())


def _write_elements(values: Iterable[Any]) -> Iterator[str]:
    for index, value in enumerate(values):
        if index:
            yield ", "
        yield from _write_json(value)


def _write_json(value: Any) -> Iterator[str]:
    """Yield JSON in small pieces. Each level yields one before the next, so a reader that stops limits the depth."""
    if isinstance(value, dict):
        yield "{"
        for index, (name, member) in enumerate(value.items()):
            if index:
                yield ", "
            yield from _write_json(name)
            yield ": "
            yield from _write_json(member)
        yield "}"
    elif isinstance(value, list):
        yield "["
        yield from _write_elements(value)
        yield "]"
    elif isinstance(value, bytes):
        yield value[: PREVIEW_CHARS + 1].decode()
    elif isinstance(value, str):
        yield json.dumps(value[:PREVIEW_CHARS], ensure_ascii=False)
    else:
        yield json.dumps(value)


def build_field_column(parent: str, name: str, *, is_in_list: bool) -> str | None:
    """Return the column for a field of the object at the path `parent`, or None if no path selects this field."""
    if len(name) > NAME_CHARS_MAX or not name.isprintable():
        return None
    if not name or name != name.strip() or INDEX.search(name):
        return None
    if is_in_list and name.partition(".")[0].isdecimal():  # it would select an element of the list
        return None
    if parent:
        column = f"{parent}.{name}"
    elif name.startswith(HEADER_PREFIX) or name == "$":
        column = f"$.{name}"
    else:
        column = name
    is_usable = len(column) <= NAME_CHARS_MAX and FieldPath(column).text.endswith(name)
    return column if is_usable else None


def build_header_column(name: str) -> str | None:
    """Return the column for a header, or None if its name is too long or has invisible characters."""
    column = HEADER_PREFIX + name
    return column if len(column) <= NAME_CHARS_MAX and column.isprintable() else None


def find_fields(value: Any) -> Iterator[tuple[str, str, Any]]:
    """Yield the fields of a parsed value that contain no objects, the outer ones first.

    Each is the path of its object, its own column, and its content. A field in a list comes once for each element.
    """
    waiting: deque[tuple[Any, str, bool]] = deque([(value, "", False)])  # each with its path, and if it is in a list
    field_count = 0
    for _ in range(VISITS_MAX):
        if not waiting:
            return
        container, parent, is_in_list = waiting.popleft()
        if isinstance(container, list):
            waiting += [(element, parent, True) for element in container[:ELEMENTS_MAX] if _has_fields(element)]
            continue
        for name, member in container.items():
            field_count += 1
            if field_count > FIELDS_MAX:
                return
            column = build_field_column(parent, name, is_in_list=is_in_list)
            if column and _has_fields(member):
                waiting.append((member, column, False))
            elif column:
                yield parent, column, member


def _has_fields(value: Any) -> bool:
    """Return True for an object with fields, and for a list that has objects or lists among its first elements."""
    if isinstance(value, list):
        return any(isinstance(element, (dict, list)) for element in value[:ELEMENTS_MAX])
    return isinstance(value, dict) and bool(value)
