"""Describes what an app has declared as an AsyncAPI 3 document. It has no servers, because URLs can have passwords."""

import functools
import inspect
import json
import re
from collections.abc import Container
from types import NoneType
from typing import TYPE_CHECKING, Any, get_origin

from redbroker.app.values.json_schemas import as_draft_7, written_schema
from redbroker.app.values.value_types import fields_of, format_type, members_of
from redbroker.base.types import BROADCAST
from redbroker.client.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.values.encoding import Encoding

Json = dict[str, Any]
BINARY = "application/octet-stream"
JSON = "application/json"
AVRO = "application/vnd.apache.avro+json;version=1.9.0"


class Document:
    """Builds the AsyncAPI document of an app from its declarations.

    The document has a channel for each topic and queue, a message for each type, and an operation for each function.
    """

    def __init__(self, declared: Declarations) -> None:
        self.channels: Json = {}
        self._operations: Json = {}
        self._schemas: Json = {}
        self._message_references: dict[tuple[str, Any], Json] = {}  # references, by topic and type or job function
        self._unread_topics = set(declared.topics)
        self._add_topics(declared)
        self._add_handlers(declared)
        for feature in declared.jobs, declared.streams:
            if feature is not None:
                feature.add_to_api(self)
        # If the app declares a topic and does not read it, assume that it sends to it.
        for name in sorted(self._unread_topics):
            self.add_sends(name)

    def as_json(self, title: str, version: str, description: str | None) -> Json:
        """Return the whole document, ready for `json.dumps`."""
        return {
            "asyncapi": "3.0.0",
            "info": _without_empty(title=title, version=version, description=description),
            "channels": self.channels,
            "operations": self._operations,
            "components": {"schemas": self._schemas},
        }

    def _add_topics(self, declared: Declarations) -> None:
        """Add a channel for each topic, with a message for each type of its values."""
        for name, topic in declared.topics.items():
            self.channels[name] = _without_empty(address=name, bindings=_kafka_bindings(partitions=topic.partitions))
            key_encoding, value_encoding = topic._encodings
            key_type, _ = topic.types
            key_payload = None
            if not key_encoding.schema:
                key_payload = self._describe_encoding(f"{name}.key", key_type, key_encoding).get("payload")
            members = members_of(topic.value_type)
            message_types = [member for member in members if member is not NoneType]
            if value_encoding.schema or not all(map(fields_of, message_types)):
                message_types = [topic.value_type]  # only a union of record classes has a message for each member
            for message_type in message_types:
                type_name = format_type(message_type)
                content = self._describe_encoding(f"{name}.{type_name}", message_type, value_encoding)
                description = read_docstring(message_type) if fields_of(message_type) else None
                bindings = _kafka_bindings(key=key_payload)
                self.add_message(name, message_type, type_name, description=description, **content, bindings=bindings)

    def _add_handlers(self, declared: Declarations) -> None:
        """Add the operations of each subscription: what it receives, and the topics to which it sends."""
        for subscription in declared.list_handlers():
            for event_type, function in subscription.functions.items():
                self.add_receive(subscription.topic.name, subscription.group, event_type, function)
            self.add_sends(subscription.options["to"], subscription.dlq)

    def _describe_encoding(self, name: str, data_type: Any, encoding: Encoding) -> Json:
        """Return the fields of a message that say how a type is encoded. Its JSON Schema is added as `name`."""
        schema = encoding.schema
        if schema is not None:
            fields: Json = {"contentType": BINARY, "summary": f"{type(schema).__name__}, after the id of its schema."}
            if schema._format == "PROTOBUF":
                fields["x-protobuf-message"] = schema._message_name
            elif schema._format == "JSON":
                json_schema = json.loads(schema._text) if schema._text else written_schema(data_type)
                fields["payload"] = self.add_schema(name, json_schema)
            elif schema._text:
                fields["payload"] = {"schemaFormat": AVRO, "schema": json.loads(schema._text)}
            return fields
        if data_type is bytes or encoding.serializer or encoding.deserializer:
            return {"contentType": BINARY}
        if data_type is str or WindowedKey in (data_type, get_origin(data_type)):
            return {"contentType": "text/plain", "payload": {"type": "string"}}
        return {"contentType": JSON, "payload": self.add_schema(name, written_schema(data_type))}

    def add_schema(self, name: str, schema: Any) -> Json:
        """Add a JSON Schema to the components of the document, and return a reference to it."""
        key = _make_unique_key(name, self._schemas)
        pointer = f"#/components/schemas/{key}"
        self._schemas[key] = as_draft_7(schema, pointer)
        return {"$ref": pointer}

    def add_message(self, topic: str, selector: Any, name: str, **fields: Any) -> Json:
        """Add a message to the channel of a topic, and return a reference to it.

        Operations find it by `selector`: a type, or a function's name.
        """
        messages = self.channels[topic].setdefault("messages", {})
        key = _make_unique_key(name, messages)
        messages[key] = _without_empty(name=name, **fields)
        reference = {"$ref": f"#/channels/{topic}/messages/{key}"}
        if isinstance(selector, type | str):
            self._message_references[topic, selector] = reference
        return reference

    def find_message(self, topic: str, selector: Any) -> Json | None:
        """Return a reference to the message that was added with this `selector`, or None."""
        return self._message_references.get((topic, selector))

    def add_receive(self, topic: str, group: str, selector: Any, function: Any, reply: Json | None = None) -> None:
        """Add the operation with which a group reads a topic.

        `selector` says which messages it reads: a type of event, the name of a job function, or Any for all.
        """
        has_group = group != BROADCAST
        name = f"receive.{topic}.{group if has_group else 'broadcast'}"
        if isinstance(selector, str):
            name += f".{selector}"
        elif selector is not Any:
            name += f".{format_type(selector)}"
        message = self.find_message(topic, selector)
        self._unread_topics.discard(topic)
        key = _make_unique_key(name, self._operations)
        self._operations[key] = _without_empty(
            action="receive",
            channel={"$ref": f"#/channels/{topic}"},
            messages=[message] if message else None,
            reply=reply,
            description=read_docstring(function) if function else None,
            bindings=_kafka_bindings(groupId={"type": "string", "enum": [group]} if has_group else None),
        )

    def add_sends(self, *topics: str | None, reply: Json | None = None) -> None:
        """Add an operation that sends to each of these topics, and its channel if that is missing. None is skipped."""
        for topic in filter(None, topics):
            self.channels.setdefault(topic, {"address": topic})
            operation = _without_empty(action="send", channel={"$ref": f"#/channels/{topic}"}, reply=reply)
            self._operations.setdefault(f"send.{topic}", operation)


def _without_empty(**fields: Any) -> Json:
    """Return the keyword arguments as a dictionary, without those that are empty or None."""
    return {name: value for name, value in fields.items() if value}


def _kafka_bindings(**fields: Any) -> Json:
    """Return the `bindings` of AsyncAPI with these fields for Kafka. It is empty if all fields are."""
    return _without_empty(kafka=_without_empty(**fields))


def _make_unique_key(name: str, used_keys: Container[str]) -> str:
    """Return `name` with only the characters that AsyncAPI allows in a key, and with `_` appended until it is new."""
    key = re.sub(r"[^A-Za-z0-9._-]+", "_", name)
    while key in used_keys:
        key += "_"
    return key


def read_docstring(class_or_function: Any) -> str | None:
    """Return the docstring that the user wrote. None if Python has generated it: that of a dataclass shows defaults."""
    if isinstance(class_or_function, functools.partial):
        class_or_function = class_or_function.func
    docstring = class_or_function.__doc__ or ""
    if isinstance(class_or_function, type) and docstring.startswith(f"{class_or_function.__name__}("):
        return None
    return inspect.cleandoc(docstring)
