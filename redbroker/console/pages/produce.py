"""Sends a message that a person has written, or an existing one again."""

import json
import re
from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, Any

import orjson
from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.app.checking.known_readers import load_known_readers
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.text_files import CONTROL_BYTES
from redbroker.client.producer.producer import Producer
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user, load_topic
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.pages.message import MESSAGE_PATH, get_partition_and_offset, read_message
from redbroker.console.rendering import render_page
from redbroker.console.values import display_bytes
from redbroker.wire.record_set import Record

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine.metadata.topic import Topic


EMPTY_FORM = {
    "partition": "",
    "key": "",
    "key_as": "text",
    "value": "",
    "value_as": "text",
    "headers": "",
    "unchecked": "",
}
UNCHECKED_ADVICE = 'Nothing was sent. To send it anyway, select "Send it unchecked".'

HEADERS_MAX = 1_000
HEADER_LINE = re.compile(r'\s*(?:(?P<quoted>"(?:[^"\\]|\\.)*")(?=:|$)|(?P<plain>[^:]*))(?P<colons>:?:?) ?(?P<value>.*)')


async def produce(request: Request) -> Response:
    """Show the form for a new message, or for POST, send it: `/topics/NAME/produce`.

    `?copy=PARTITION:OFFSET` fills the form with an existing message.
    """
    topic = await load_topic(request, Permission.WRITE_TOPIC, change=True)
    if request.method == "GET":
        initial_fields = await _load_initial_fields(request, topic)
        return render_page(request, "messages/produce.html", topic=topic, fault="", **initial_fields)
    fields = EMPTY_FORM | await read_form(request)
    try:
        record = parse_record(fields)
        partition = _parse_partition(topic, fields["partition"])
        if not fields["unchecked"]:
            await _require_decodable(request, topic, record)
        return await _send_and_redirect(request, topic, record, partition)
    except (UsageError, KafkaError) as error:
        return _render_refusal(request, topic, error, fields)


async def send_again(request: Request) -> Response:
    """Send the exact bytes of a message to its partition again. If a group cannot decode it, show it in the form."""
    partition, offset = get_partition_and_offset(request)
    topic = await load_topic(request, Permission.WRITE_TOPIC, change=True)
    get_user(request).require(Permission.READ_TOPIC, topic.name)
    message_or_reason = await read_message(get_console(request).engine, topic, partition, offset)
    if isinstance(message_or_reason, str):
        raise UsageError(message_or_reason)
    record = message_or_reason.record
    try:
        await _require_decodable(request, topic, record)
    except UsageError as error:
        return _render_refusal(request, topic, error, _fill_form(record) | {"partition": str(partition)})
    return await _send_and_redirect(request, topic, record, partition)


async def _require_decodable(request: Request, topic: Topic, record: Record) -> None:
    """Raise `UsageError` if a running group that the user may see cannot decode a record."""
    readers = await load_known_readers(get_cluster(request), topic.name)
    if problem := readers.explain(record.key, record.value):
        raise UsageError(f"{problem} {UNCHECKED_ADVICE}")


def _render_refusal(request: Request, topic: Topic, error: UsageError | KafkaError, fields: dict[str, str]) -> Response:
    """Return the form with an error, and with the fields as they were."""
    typed_fields: dict[str, Any] = {field: fields[field] for field in EMPTY_FORM}
    return render_page(
        request,
        "messages/produce.html",
        get_http_status(error),
        topic=topic,
        fault=format_error(error),
        **typed_fields,
    )


async def _send_and_redirect(request: Request, topic: Topic, record: Record, partition: int | None) -> Response:
    """Store a record, write that to the audit log, and redirect to the page of the record."""
    async with (
        Producer(get_console(request).connection, {"delivery_timeout_ms": DELIVERY_TIMEOUT_MS}) as producer,
        get_user(request).audit_block("send message", topic=topic.name) as audit_fields,
    ):
        sent = await producer.send(
            topic.name, record.value, key=record.key, headers=record.headers, partition=partition
        )
        audit_fields.update(partition=str(sent.partition), offset=str(sent.offset))
    return RedirectResponse(f"/topics/{topic.name}/messages/{sent.partition}/{sent.offset}?sent=1", 303)


def _parse_partition(topic: Topic, field_value: str) -> int | None:
    """Return the partition in a field, or None if it is empty. Raise `UsageError` if the topic has no such one."""
    if not field_value:
        return None
    partition = int(field_value) if re.fullmatch(r"\d{1,9}", field_value, re.ASCII) else -1  # -1 is rejected below
    if not 0 <= partition < topic.partitions:
        raise UsageError(topic.partition_error(partition))
    return partition


# --- the fields of the form ---------------------------------------------------------------------------------------


def parse_record(fields: dict[str, str]) -> Record:
    """Return the record that the fields of the form describe. Raise `UsageError` if a field is invalid.

    `key_as` and `value_as` name the input formats. An empty key in the format `text` means that there is no key.
    """
    key: bytes | None = parse_bytes(fields["key"], fields["key_as"], "key")
    if not fields["key"] and fields["key_as"] == "text":
        key = None
    value = None if fields["value_as"] == "null" else parse_bytes(fields["value"], fields["value_as"], "value")
    return Record(offset=0, timestamp=0, key=key, value=value, headers=parse_headers(fields["headers"]))


def parse_bytes(field_value: str, input_format: str, field_name: str) -> bytes:
    """Return the bytes of a field in the format `text`, `json` or `base64`. Raise `UsageError` if it is invalid."""
    field_value = field_value.replace("\r\n", "\n")  # browsers change the ends of lines
    if input_format == "base64":
        try:
            return b64decode("".join(field_value.split()), validate=True)
        except ValueError as error:
            raise UsageError(f"The {field_name} is not Base64: {error}.") from None
    if input_format == "json":
        try:
            orjson.loads(field_value)
        except ValueError as error:
            raise UsageError(f"The {field_name} is not JSON: {error}.") from None
    return field_value.encode()


def parse_headers(field_value: str) -> list[tuple[str, bytes | None]]:
    """Parse record headers from a form field with one header per line. Raise `UsageError` if a line is invalid.

    `name: text` has a text value, `name:: dGV4dA==` a Base64 value, and `name` alone a null value. A name can
    be a JSON string, such as `"a:b"`.
    """
    lines = [line for line in field_value.splitlines() if line.strip()]
    if len(lines) > HEADERS_MAX:
        raise UsageError(f"The message has more than {HEADERS_MAX:,} headers.")
    return [_parse_header(line) for line in lines]


def _parse_header(line: str) -> tuple[str, bytes | None]:
    match = HEADER_LINE.fullmatch(line)
    assert match is not None  # each part is optional
    if match["quoted"]:
        name = orjson.loads(parse_bytes(match["quoted"], "json", f"header name {match['quoted']}"))
    elif not (name := match["plain"].strip()):
        raise UsageError(f"This header has no name: {line}")
    if not match["colons"]:
        return name, None
    input_format = "base64" if match["colons"] == "::" else "text"
    return name, parse_bytes(match["value"], input_format, f"header {name}")


def _format_header(name: str, data: bytes | None) -> str:
    """Return the line from which `parse_headers` reads exactly this header."""
    if not name.isprintable() or not re.fullmatch(r'[^:" ]+', name):
        name = json.dumps(name, ensure_ascii=not name.isprintable())
    text, input_format = _format_for_editing(data, one_line=True)
    colons = {"null": "", "base64": ":: ", "text": ": "}[input_format]
    return f"{name}{colons}{text}"


async def _load_initial_fields(request: Request, topic: Topic) -> dict[str, Any]:
    """Return the fields of the form with the message that `?copy=PARTITION:OFFSET` names, or empty ones without it."""
    source = re.fullmatch(r"(\d{1,9}):(\d{1,18})", request.query_params.get("copy", ""))
    if not source:
        return EMPTY_FORM
    get_user(request).require(Permission.READ_TOPIC, topic.name)
    message_or_reason = await read_message(get_console(request).engine, topic, int(source[1]), int(source[2]))
    if isinstance(message_or_reason, str):
        raise UsageError(message_or_reason)
    return _fill_form(message_or_reason.record)


def _fill_form(record: Record) -> dict[str, str]:
    """Return the fields of the form with the key, the value and the headers of a record."""
    key, key_as = _format_for_editing(record.key, one_line=True)
    value, value_as = _format_for_editing(record.value)
    if display_bytes(record.value).kind == "json" and value_as == "text":
        value_as = "json"  # the edited value is then validated, so a typing error cannot break its consumers
    return EMPTY_FORM | {
        "key": key,
        "key_as": "text" if record.key is None else key_as,
        "value": value,
        "value_as": value_as,
        "headers": "\n".join(_format_header(name, data) for name, data in record.headers),
    }


def _format_for_editing(data: bytes | None, *, one_line: bool = False) -> tuple[str, str]:
    """Return bytes as a string that a person can edit, and its format: `text`, `base64` or `null`.

    `one_line`: the field cannot have a line break, so a string with one becomes Base64.
    """
    if data is None:
        return "", "null"
    try:
        text = data.decode()
        # Browsers change line breaks in forms, so a string whose bytes would not come back unchanged becomes Base64.
        survives_form = text.splitlines() == [text] if one_line else "\r" not in text
        if data and survives_form and not CONTROL_BYTES.search(data):
            return text, "text"
    except UnicodeDecodeError:
        pass
    return b64encode(data).decode(), "base64"


routes = [
    Route("/topics/{topic}/produce", produce, methods=["GET", "POST"]),
    Route(MESSAGE_PATH + "/send-again", send_again, methods=["POST"]),
]
