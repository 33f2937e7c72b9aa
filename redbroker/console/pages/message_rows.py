"""The rows of a list of messages, and what its script requests: other columns, the fields to offer, an opened row.

These requests name the messages that the page shows, as in `?message=0:41&message=2:7`. So a change of the columns
keeps the rows, also those of a search or a live view.
"""

import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from markupsafe import Markup, escape
from starlette.routing import Route

from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.colours import colour_content, colour_json, colour_preview
from redbroker.console.context import get_console, load_topic
from redbroker.console.pages.message import Message, get_partition_and_offset, read_message
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.rendering import render_page
from redbroker.console.search.columns import (
    FIELDS_MAX,
    Columns,
    build_header_column,
    cut_line,
    find_fields,
    format_line,
    parse_value,
)
from redbroker.console.search.fields import FieldPath
from redbroker.console.search.matching import EVERYTHING
from redbroker.console.search.query import Query
from redbroker.console.search.scanning import Match
from redbroker.console.values import JSON_BYTES, display_bytes
from redbroker.engine.loads import limit_page_bytes

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record


PARSE_BYTES = 2 << 20
"""One request parses values until it has reached this size. The page then requests the fields of the other rows."""
READ_BYTES = 64 << 20
READ_S = 1.0
"""One request reads the batches of the named messages until it has reached this size or time."""
MESSAGES_MAX = 50
"""How many messages one request may name."""
HEADERS_MAX = 50
"""How many headers an opened row shows, and how many of each message are offered as columns."""
SHORT_CHARS = 36
"""Cells up to this length, that of a UUID, stay in one line."""
MESSAGE_NAME = re.compile(r"([0-9]{1,10}):([0-9]{1,18})")


class Cell(NamedTuple):
    """What a message has in one column. `kind` is its class in CSS."""

    content: Markup
    kind: str = ""


class Row(NamedTuple):
    """A message in a list."""

    partition: int
    record: Record
    key: Cell
    value: Markup
    fields: list[Cell]
    """Empty if the row shows `value` in their place: no fields are chosen, or the value has none."""
    headers: list[Cell]
    is_pending: bool
    """True if the value was not parsed yet, because of `PARSE_BYTES`."""


def build_rows(console: Console, matches: list[Match], columns: Columns, locate: Callable[[bytes], int]) -> list[Row]:
    """Return a row for each message, whose schemas must be loaded. `locate` finds what a preview should include."""
    paths = [FieldPath(field) for field in columns.fields]
    parsed_bytes = 0
    rows = []
    for partition, record in matches:
        is_pending = bool(paths) and parsed_bytes >= PARSE_BYTES
        value = None
        if paths and not is_pending:
            value = _parse_record(console, record)
            parsed_bytes += len(record.value or b"")
        row = Row(
            partition=partition,
            record=record,
            key=_build_cell(_format_bytes(console.decode_for_row(record, "key"), locate)),
            value=_format_bytes(console.decode_for_row(record, "value"), locate),
            fields=[] if value is None else [_build_field_cell(path.find(value)) for path in paths],
            headers=[_build_header_cell(record, name) for name in columns.headers],
            is_pending=is_pending,
        )
        rows.append(row)
    return rows


def _parse_record(console: Console, record: Record) -> Any:
    """Return the parsed value of a record, decoded with its schema if it has one, or None if it has no fields."""
    if len(record.value or b"") > JSON_BYTES:
        return None
    decoded = console.schemas.decode(record, "value")
    return parse_value(decoded.json if decoded else record.value)


def _format_bytes(data: bytes | None, locate: Callable[[bytes], int] = EVERYTHING.locate) -> Markup:
    if not data:
        return Markup('<em class="quiet">{}</em>').format(display_bytes(data).kind)
    return colour_preview(data, locate(data))


def _build_cell(content: Markup) -> Cell:
    return Cell(content, "short" if len(content.striptags()) <= SHORT_CHARS else "long")


def _build_field_cell(found: Iterator[Any]) -> Cell:
    """Return the cell for the values at a path. A single string has no quotes, unless they are needed to see it."""
    values = list(islice(found, 100))  # more do not fit into a line
    if not values:
        return Cell(Markup(), "absent")
    is_single = len(values) == 1
    first = values[0]
    if is_single and isinstance(first, str) and first.strip():
        return _build_cell(escape(cut_line(first)))
    cell = _build_cell(colour_json(format_line(values)))
    if is_single and first is None:
        return cell._replace(kind="short null")
    if is_single and isinstance(first, bytes):
        return cell._replace(kind=f"{cell.kind} numeric")
    return cell


def _build_header_cell(record: Record, name: str) -> Cell:
    """Return the cell for a header. A message can have several with one name."""
    values = list(islice((value for header_name, value in record.headers if header_name == name), 5))
    if not values:
        return Cell(Markup(), "absent")
    content = Markup(", ").join(map(_format_bytes, values[:4]))
    if len(values) > 4:
        content += ", …"
    return _build_cell(content)


async def show_rows(request: Request) -> Response:
    """Return a table with the named messages: `/topics/NAME/rows`, with the parameters of the list.

    If they are large, it has only some of them, but at least one.
    """
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    query = Query.parse(request.query_params)
    matches, reasons = await _read_named_messages(request, topic)
    await console.load_schemas(record for _, record in matches)
    rows = build_rows(console, matches, query.columns, query.build_pattern(console).locate)
    return render_page(request, "messages/rows.html", topic=topic, columns=query.columns, rows=rows, reasons=reasons)


async def show_fields(request: Request) -> Response:
    """Return buttons for the fields and headers that the named messages have: `/topics/NAME/fields`."""
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    matches, _ = await _read_named_messages(request, topic)
    records = [record for _, record in matches]
    await console.load_schemas(records)
    fields: dict[str, tuple[str, Cell]] = {}  # for each column, the path of its object and an example
    headers: dict[str, tuple[str, Markup]] = {}  # for each column, the name of the header and an example
    for record in records:
        value = _parse_record(console, record)
        for parent, column, content in find_fields(value) if value else ():
            is_new = column not in fields and len(fields) < FIELDS_MAX
            if is_new or (column in fields and fields[column][1].kind == "short null"):  # null is a poor example
                fields[column] = (parent, _build_field_cell(iter([content])))
        for name, data in record.headers[:HEADERS_MAX]:
            if (header_column := build_header_column(name)) and len(headers) < HEADERS_MAX:
                headers.setdefault(header_column, (name, _format_bytes(data)))
    objects: dict[str, dict[str, Markup]] = {}
    for column, (parent, example) in fields.items():
        objects.setdefault(parent, {})[column] = example.content
    return render_page(request, "messages/fields.html", objects=objects, headers=headers)


async def show_opened_row(request: Request) -> Response:
    """Return the key, headers and value of a message, or why there is none: `/topics/NAME/rows/PARTITION/OFFSET`."""
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    partition, offset = get_partition_and_offset(request)
    message_or_reason = await read_message(console.engine, topic, partition, offset)
    render = partial(render_page, request, "messages/opened.html", topic=topic, partition=partition, offset=offset)
    if isinstance(message_or_reason, str):
        return render(record=None, sentence=message_or_reason)
    record = message_or_reason.record
    registry_problem = await console.load_schemas([record])
    key = console.decode_for_display(record, "key")
    value = console.decode_for_display(record, "value")
    return render(
        record=record,
        registry_problem=registry_problem,
        key=key,
        key_content=colour_content(key),
        trace_url=build_key_trace_url(key),
        value=value,
        value_content=colour_content(value, with_buttons=True),
        headers=[
            (cut_line(name), build_header_column(name), _format_bytes(data))
            for name, data in record.headers[:HEADERS_MAX]
        ],
    )


async def _read_named_messages(request: Request, topic: Topic) -> tuple[list[Match], dict[str, str]]:
    """Read the messages that the URL names, until a limit is reached. Raise `UsageError` if a name is wrong.

    Also return, by their names, why messages cannot be shown any more.
    """
    names = [MESSAGE_NAME.fullmatch(name) for name in request.query_params.getlist("message")]
    if len(names) > MESSAGES_MAX or not all(names):
        raise UsageError(f"The address of this page must name at most {MESSAGES_MAX} messages, as in message=0:41.")
    positions = sorted((int(name[1]), int(name[2])) for name in names if name)  # those of one batch are neighbours
    engine = get_console(request).engine
    deadline_s = time.monotonic() + READ_S
    read_bytes = 0
    value_bytes = 0
    matches: list[Match] = []
    reasons = {}
    last_message: Message | None = None
    for partition, offset in positions:
        record = None
        if last_message and matches[-1].partition == partition:
            record = last_message.batch.find_record(offset)
        if record is None:
            message_or_reason = await read_message(engine, topic, partition, offset)
            if isinstance(message_or_reason, str):
                reasons[f"{partition}:{offset}"] = message_or_reason
                continue
            last_message = message_or_reason
            record = last_message.record
            read_bytes += last_message.header.nbytes
        matches.append(Match(partition, record))
        value_bytes += len(record.value or b"")
        if value_bytes >= PARSE_BYTES or read_bytes >= limit_page_bytes(READ_BYTES) or time.monotonic() > deadline_s:
            break
    return matches, reasons


routes = [
    Route("/topics/{topic}/rows", show_rows),
    Route("/topics/{topic}/rows/{partition:int}/{offset:int}", show_opened_row),
    Route("/topics/{topic}/fields", show_fields),
]
