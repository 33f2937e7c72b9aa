"""Describes what an app has declared as an AsyncAPI 3 document. It has no servers, because URLs can have passwords."""

from __future__ import annotations

import functools
import inspect
import json
import re
from collections.abc import Container
from types import NoneType
from typing import TYPE_CHECKING, Any, get_origin

from redbroker.app.values.json_schemas import as_draft_7, written_schema
from redbroker.app.values.value_types import fields_of, members_of, text_of
from redbroker.schemas.protobuf import Protobuf
from redbroker.streams.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.values.encoding import Encoding

Json = dict[str, Any]
BINARY = "application/octet-stream"
JSON = "application/json"
AVRO = "application/vnd.apache.avro+json;version=1.9.0"


class Document:
    """A channel for each topic and queue, a message for each type, and an operation for each function."""

    def __init__(self, declared: Declarations) -> None:
        self._channels: Json = {}
        self._operations: Json = {}
        self._schemas: Json = {}
        self._messages: dict[tuple[str, Any], Json] = {}  # references, by topic and type or job function
        self._unused = set(declared.topics)
        self._add_topics(declared)
        self._add_handlers(declared)
        self._add_queues(declared)
        self._add_streams(declared)
        for name in sorted(self._unused):
            self._send(name)

    def as_json(self, title: str, version: str, description: str | None) -> Json:
        """The whole document."""
        return {
            "asyncapi": "3.0.0",
            "info": _present(title=title, version=version, description=description),
            "channels": self._channels,
            "operations": self._operations,
            "components": {"schemas": self._schemas},
        }

    def _add_topics(self, declared: Declarations) -> None:
        for name, topic in declared.topics.items():
            self._channels[name] = _present(address=name, bindings=_kafka(partitions=topic.partitions))
            keys, values = topic._encodings
            key = None if keys.schema else self._content(f"{name}.key", topic.types[0], keys).get("payload")
            members = [each for each in members_of(topic.value_type, with_aliases=True) if each is not NoneType]
            for kind in members if not values.schema and all(map(fields_of, members)) else [topic.value_type]:
                content = self._content(f"{name}.{text_of(kind)}", kind, values)
                about = _docstring(kind) if fields_of(kind) else None
                self._message(name, kind, text_of(kind), description=about, **content, bindings=_kafka(key=key))

    def _add_handlers(self, declared: Declarations) -> None:
        for each in declared.subscriptions:
            for kind, function in each.functions.items():
                self._receive(each.topic.name, each.group, kind, function)
            self._send(each.to, each.dlq)

    def _add_queues(self, declared: Declarations) -> None:
        for queue in declared.queues.values():
            targets = queue.workers[0].targets if queue.workers else {}
            for topic in queue.options.topics:
                self._channels[topic]["description"] = f"Jobs of the queue {queue.name}. One worker gets each job."
                if any(each.signature for each in targets.values()):
                    del self._channels[topic]["messages"]
                for name, each in targets.items():
                    if each.signature is not None:
                        schema = written_schema(each.signature._adapter)
                        schema["properties"]["function"]["const"] = name
                        payload = self._schema(f"{topic}.{name}", schema)
                        self._message(topic, name, name, contentType=JSON, payload=payload)
                    self._receive(topic, queue.name, name or Any, each.function)
            self._send(queue.options.dlq if targets else None, queue.name if queue.schedules else None)

    def _add_streams(self, declared: Declarations) -> None:
        topology = declared.topology
        for source in topology.sources.values():
            if not source.internal:
                self._receive(source.topic, declared.application_id, Any, None)
                self._send(source.dlq)
        self._send(*(node.topic for node in topology.nodes if node.parents and node.topic not in topology.internal))

    def _content(self, name: str, kind: Any, encoding: Encoding) -> Json:
        """The fields of a message that say how a type is encoded."""
        if (schema := encoding.schema) is not None:
            found: Json = {"contentType": BINARY, "summary": f"{type(schema).__name__}, after the id of its schema."}
            if isinstance(schema, Protobuf):
                found["x-protobuf-message"] = schema._message and schema._message.DESCRIPTOR.full_name
            elif schema._format == "JSON":
                found["payload"] = self._schema(
                    name, json.loads(text) if (text := schema._text) else written_schema(kind)
                )
            elif schema._text:
                found["payload"] = {"schemaFormat": AVRO, "schema": json.loads(schema._text)}
            return found
        if kind is bytes or encoding.serializer or encoding.deserializer:
            return {"contentType": BINARY}
        if kind is str or WindowedKey in (kind, get_origin(kind)):
            return {"contentType": "text/plain", "payload": {"type": "string"}}
        return {"contentType": JSON, "payload": self._schema(name, written_schema(kind))}

    def _schema(self, name: str, schema: Any) -> Json:
        key = _new_key(name, self._schemas)
        self._schemas[key] = as_draft_7(schema, place := f"#/components/schemas/{key}")
        return {"$ref": place}

    def _message(self, topic: str, kind: Any, name: str, **fields: Any) -> None:
        messages = self._channels[topic].setdefault("messages", {})
        messages[key := _new_key(name, messages)] = _present(name=name, **fields)
        if isinstance(kind, type | str):
            self._messages[topic, kind] = {"$ref": f"#/channels/{topic}/messages/{key}"}

    def _receive(self, topic: str, group: str, kind: Any, function: Any) -> None:
        """`kind` is a type of event, the name of a job function, or Any."""
        name = "" if kind is Any else f".{kind if isinstance(kind, str) else text_of(kind)}"
        message = self._messages.get((topic, kind))
        self._unused.discard(topic)
        self._operations[_new_key(f"receive.{topic}.{group}{name}", self._operations)] = _present(
            action="receive",
            channel={"$ref": f"#/channels/{topic}"},
            messages=message and [message],
            description=function and _docstring(function),
            bindings=_kafka(groupId={"type": "string", "enum": [group]}),
        )

    def _send(self, *topics: str | None) -> None:
        for topic in filter(None, topics):
            self._channels.setdefault(topic, {"address": topic})
            self._operations[f"send.{topic}"] = {"action": "send", "channel": {"$ref": f"#/channels/{topic}"}}


def _present(**fields: Any) -> Json:
    return {name: value for name, value in fields.items() if value}


def _kafka(**fields: Any) -> Json:
    return _present(kafka=_present(**fields))


def _new_key(name: str, taken: Container[str]) -> str:
    key = re.sub(r"[^A-Za-z0-9._-]+", "_", name)
    while key in taken:
        key += "_"
    return key


def _docstring(of: Any) -> str | None:
    """Only one that the user wrote. That which Python gives a dataclass shows its defaults."""
    text = (of.func if isinstance(of, functools.partial) else of).__doc__ or ""
    return None if isinstance(of, type) and text.startswith(f"{of.__name__}(") else inspect.cleandoc(text)
