"""Describes a queue in the AsyncAPI document of its app."""

import contextlib
from collections.abc import Callable
from types import NoneType
from typing import TYPE_CHECKING, Any

from pydantic import PydanticUserError

from redbroker.app.declarations.asyncapi import JSON, Document, Json, read_docstring
from redbroker.app.values.json_schemas import written_schema
from redbroker.app.values.value_types import format_type
from redbroker.base.callables import resolve_attributes, resolve_signature
from redbroker.features.jobs.app.job_results import find_result_type

if TYPE_CHECKING:
    from redbroker.features.jobs.app.options import Answers
    from redbroker.features.jobs.app.queue import Queue


def add_queue(document: Document, queue: Queue[Any]) -> None:
    """Add the messages and operations of a queue. Job functions replace the message of the topic's type."""
    targets = queue.workers[0].targets if queue.workers else {}
    replies = {
        name: _add_reply(document, queue.name, name, target.function, target.answers)
        for name, target in targets.items()
    }
    # A caller does not declare the type of the reply. Only its answers show that it asks.
    caller_reply = None if targets else _add_reply(document, queue.name, "", None, queue.options.answers)
    for topic in queue.options.topics:
        document.channels[topic]["description"] = f"Jobs of the queue {queue.name}. One worker gets each job."
        if any(target.signature for target in targets.values()):
            del document.channels[topic]["messages"]
        for name, target in targets.items():
            if target.signature is not None:
                schema = written_schema(target.signature._adapter)
                schema["properties"]["function"]["const"] = name
                payload = document.add_schema(f"{topic}.{name}", schema)
                document.add_message(topic, name, name, contentType=JSON, payload=payload)
            # A worker that takes all jobs of the queue has no name. `Any` selects all messages.
            document.add_receive(topic, queue.name, name or Any, target.function, reply=replies[name])
        if caller_reply:
            document.add_sends(topic, reply=caller_reply)
    if targets:
        document.add_sends(queue.options.dlq)
    if queue.schedules:
        document.add_sends(queue.name)


def _add_reply(
    document: Document, queue: str, name: str, function: Callable[..., Any] | None, answers: Answers
) -> Json | None:
    """Add what a caller gets back from the function `name`, and return it as the `reply` of an operation.

    Return None if the function has neither answers nor a type of result that can be stored.
    """
    result_type = find_result_type(function)
    result_schema = _describe_type(result_type)
    if not answers and (result_type is Any or result_schema is None):
        return None
    if function is not None and resolve_signature(function).return_annotation is NoneType:
        result_schema = {"type": "null"}
    channel = f"{queue}:replies"  # no topic can have this name
    description = f"Replies to requests of the queue {queue}. Each goes to the process that has asked."
    document.channels.setdefault(channel, {"address": None, "description": description})
    result_name = f"{name}.reply" if name else "reply"
    result_message = document.add_message(
        channel,
        result_name,
        result_name,
        title=None if result_type is Any else format_type(result_type),
        contentType=JSON,
        payload=document.add_schema(f"{queue}.{result_name}", result_schema) if result_schema else None,
    )
    answer_messages = [_add_answer(document, channel, queue, answer) for answer in answers]
    return {"channel": {"$ref": f"#/channels/{channel}"}, "messages": [result_message, *answer_messages]}


def _add_answer(document: Document, channel: str, queue: str, answer: type[Exception]) -> Json:
    """Add the message of an answer, as `encode_answer` writes it, unless it exists. Return a reference to it."""
    if reference := document.find_message(channel, answer):
        return reference
    name = answer.__name__
    attributes = {}
    for attribute, annotation in resolve_attributes(answer).items():
        if not attribute.startswith("__") and (schema := _describe_type(annotation)):
            attributes[attribute] = document.add_schema(f"{queue}.{name}.{attribute}", schema)
    properties = {
        "classes": {"type": "array", "items": {"type": "string"}, "contains": {"const": name}},
        "message": {"type": "string"},
        "args": {"type": "array"},
        "attributes": {"type": "object", "properties": attributes},
    }
    return document.add_message(
        channel,
        answer,
        name,
        summary="An answer: the caller raises this exception.",
        description=read_docstring(answer),
        contentType=JSON,
        payload={"type": "object", "properties": properties, "required": list(properties)},
    )


def _describe_type(data_type: Any) -> Json | None:
    """Return the JSON Schema of a type, or None if it is unknown or JSON cannot store it."""
    if isinstance(data_type, str):  # an annotation that cannot be evaluated
        return None
    with contextlib.suppress(PydanticUserError, TypeError):
        return written_schema(data_type)
    return None
