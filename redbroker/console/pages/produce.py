"""Sends a message that a person has written, or an existing one again."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from binascii import Error as Base64Error
from typing import TYPE_CHECKING, Any

import orjson
from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.base.errors import KafkaError, UsageError
from redbroker.client.producer.producer import Producer
from redbroker.console.access import Permission
from redbroker.console.context import console_of, topic_of, visitor_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.pages.message import PATH, message_at, place_of
from redbroker.console.rendering import page
from redbroker.console.values import CONTROLS, shown
from redbroker.wire.record_set import Record

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine.metadata.topic import Topic


EMPTY = {"partition": "", "key": "", "key_as": "text", "value": "", "value_as": "text", "headers": ""}


HEADERS_MAX = 1_000


async def produce(request: Request) -> Response:
    """`/topics/NAME/produce`. `?copy=PARTITION:OFFSET` fills the form with an existing message."""
    topic = await topic_of(request, Permission.WRITE_TOPIC, change=True)
    if request.method == "GET":
        return page(request, "messages/produce.html", topic=topic, fault="", **await _copied(request, topic))
    fields = EMPTY | await form_of(request)
    try:
        return await _send(request, topic, record_of(fields), _partition(topic, fields["partition"]))
    except (UsageError, KafkaError) as error:
        given: dict[str, Any] = {field: fields[field] for field in EMPTY}
        return page(request, "messages/produce.html", status_of(error), topic=topic, fault=sentence_of(error), **given)


async def send_again(request: Request) -> Response:
    """Send the exact bytes of a message to its partition again."""
    partition, offset = place_of(request)
    topic = await topic_of(request, Permission.WRITE_TOPIC, change=True)
    visitor_of(request).require(Permission.READ_TOPIC, topic.name)
    found = await message_at(console_of(request).engine, topic, partition, offset)
    if isinstance(found, str):
        raise UsageError(found)
    return await _send(request, topic, found.record, partition)


async def _send(request: Request, topic: Topic, record: Record, partition: int | None) -> Response:
    """Store a record, and open its page."""
    async with (
        Producer(console_of(request).connection, {"delivery_timeout_ms": DELIVERY_TIMEOUT_MS}) as producer,
        visitor_of(request).changing("send message", topic=topic.name) as logged,
    ):
        sent = await producer.send(
            topic.name, record.value, key=record.key, headers=record.headers, partition=partition
        )
        logged.update(partition=str(sent.partition), offset=str(sent.offset))
    return RedirectResponse(f"/topics/{topic.name}/messages/{sent.partition}/{sent.offset}?sent=1", 303)


def _partition(topic: Topic, text: str) -> int | None:
    if not text:
        return None
    number = int(text) if re.fullmatch(r"\d{1,9}", text, re.ASCII) else -1
    if not 0 <= number < topic.partitions:
        raise UsageError(topic.partition_error(number))
    return number


# --- the fields of the form ---------------------------------------------------------------------------------------


def record_of(fields: dict[str, str]) -> Record:
    """Return the record that the fields describe. Raises `UsageError` if one is wrong."""
    key: bytes | None = data_of(fields["key"], fields["key_as"], "key")
    if not fields["key"] and fields["key_as"] == "text":
        key = None
    value = None if fields["value_as"] == "null" else data_of(fields["value"], fields["value_as"], "value")
    return Record(0, 0, key, value, headers_of(fields["headers"]))


def data_of(text: str, kind: str, name: str) -> bytes:
    """Return the bytes of a field that has text, JSON or Base64."""
    text = text.replace("\r\n", "\n")  # browsers change the ends of lines
    if kind == "base64":
        try:
            return b64decode("".join(text.split()), validate=True)
        except Base64Error as error:
            raise UsageError(f"The {name} is not Base64: {error}.") from None
    if kind == "json":
        try:
            orjson.loads(text)
        except ValueError as error:
            raise UsageError(f"The {name} is not JSON: {error}.") from None
    return text.encode()


def headers_of(text: str) -> list[tuple[str, bytes | None]]:
    """Return the headers of lines: `name: text`, `name:: Base64`, or only `name` for null."""
    lines = [line for line in text.splitlines() if line.strip()]
    if len(lines) > HEADERS_MAX:
        raise UsageError(f"The message has more than {HEADERS_MAX:,} headers.")
    headers: list[tuple[str, bytes | None]] = []
    for line in lines:
        name, colons, value = re.fullmatch(r"([^:]*)(:?:?) ?(.*)", line, re.DOTALL).groups()  # type: ignore[union-attr]
        if not name.strip():
            raise UsageError(f"This header has no name: {line}")
        data = data_of(value, "base64" if colons == "::" else "text", f"header {name}") if colons else None
        headers.append((name.strip(), data))
    return headers


async def _copied(request: Request, topic: Topic) -> dict[str, Any]:
    """Return the fields for a message that `?copy=` names."""
    place = re.fullmatch(r"(\d{1,9}):(\d{1,18})", request.query_params.get("copy", ""))
    if not place:
        return EMPTY
    visitor_of(request).require(Permission.READ_TOPIC, topic.name)
    found = await message_at(console_of(request).engine, topic, int(place[1]), int(place[2]))
    if isinstance(found, str):
        raise UsageError(found)
    record = found.record
    key, key_as = _editable(record.key, one_line=True)
    value, value_as = _editable(record.value)
    if shown(record.value).kind == "json" and value_as == "text":
        value_as = "json"  # a typing error must not stop the apps that read it
    lines = []
    for name, data in record.headers:
        text, kind = _editable(data, one_line=True)
        colons = {"null": "", "base64": ":: "}.get(kind, ": ")
        lines.append(f"{name}{colons}{text}")
    return {
        "partition": "",
        "key": key,
        "key_as": "text" if record.key is None else key_as,
        "value": value,
        "value_as": value_as,
        "headers": "\n".join(lines),
    }


def _editable(data: bytes | None, *, one_line: bool = False) -> tuple[str, str]:
    """Return bytes as a person can edit them, and the kind of the field.

    `one_line`: the field cannot have a line break, so such a text becomes Base64.
    """
    if data is None:
        return "", "null"
    try:
        text = data.decode()
        fits = text.splitlines() == [text] if one_line else "\r" not in text
        if data and fits and not CONTROLS.search(data):
            return text, "text"
    except UnicodeDecodeError:
        pass
    return b64encode(data).decode(), "base64"


routes = [
    Route("/topics/{topic}/produce", produce, methods=["GET", "POST"]),
    Route(PATH + "/send-again", send_again, methods=["POST"]),
]
