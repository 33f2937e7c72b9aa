"""Builds a request of any API from its field table, and finds the errors in any response."""

from collections.abc import Iterator
from typing import Any

from redbroker.wire import schema
from redbroker.wire.tables import Message
from tests.support.worker import a_batch

VALUES: dict[str, Any] = {
    "acks": -1,
    "arguments": b'{"priorities": false}',
    "call": "acknowledge",
    "change": "run",
    "cursor": None,
    "forgotten_topics_data": [],
    "match": None,
    "member_epoch": -1,
    "records": a_batch(),
    "report": "topic.bounds",
    "resource_type": 2,
    "session_epoch": -1,
    "state_filters": [],
    "transactional_id": None,
}
TOPIC_FIELDS = {"name", "topic", "resource_name", "topic_names", "subscribed_topic_names"}


def filled(struct: schema.Struct, version: int, values: dict[str, Any], number: int | None = None) -> dict[str, Any]:
    """Return the fields of a request: from `values`, or the name of a topic or group. Each list has one item.

    `number` is the value of all integers, to send wrong ones.
    """
    result = {}
    exists = {field.name for field in struct.fields if version in field.versions}
    for field in struct.fields:
        if number is not None and field.type in ("i8", "i16", "i32", "i64"):
            result[field.name] = number
        elif field.name in values and (values[field.name] is not None or field.is_nullable(version)):
            result[field.name] = values[field.name]
        elif field.struct is not None:
            item = field.struct.cls(**filled(field.struct, version, values, number))
            result[field.name] = [item] if field.is_array else item
        elif field.type in ("str", "[]str"):
            name = values["topic" if field.name in TOPIC_FIELDS else "group"]
            result[field.name] = [name] if field.is_array else name
        elif field.type == "uuid" and not exists & TOPIC_FIELDS:
            result[field.name] = values["id"]
        elif field.is_array:
            result[field.name] = [0]
    return result


def error_codes(response: Any) -> Iterator[int]:
    """Return all errors in a response."""
    if isinstance(response, list | tuple):
        for item in response:
            yield from error_codes(item)
    elif isinstance(response, Message):
        for name in response.__slots__:
            value = getattr(response, name)
            if name.endswith("error_code") and value:
                yield value
            yield from error_codes(value)
