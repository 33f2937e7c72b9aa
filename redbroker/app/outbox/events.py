"""Turns a record or a job into a row of the outbox, without any server, and sends such a row."""

from __future__ import annotations

import hashlib
import json
import secrets
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.jobs.job import result_keep_ms
from redbroker.app.jobs.plain import refusal
from redbroker.app.jobs.queue import Queue, check_unique, own_headers
from redbroker.app.values.encoding import encode_parts
from redbroker.client.errors import SerializationError
from redbroker.client.producer.validation import encode_record
from redbroker.client.tracing import context_headers, merge_headers, opentelemetry
from redbroker.engine.shares.delayed import Place, new_id
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import ID, RESULT, UNIQUE

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.base.durations import Duration
    from redbroker.jobs.records import Priority

HEADER = "outbox-id"
"""`<topic>/<id>`. With the topic, a record to which a handler has copied the headers is not taken for the event."""
REGISTRY_S = 1.0
"""How long the events of other topics wait for a schema registry."""


class Event(NamedTuple):
    """The columns that `Outbox.add` fills.

    key_hash   of topic and key: events with the same one are sent in order
    details    JSON with `headers` in Latin-1; `schemas`, the texts for a key or value that lacks its schema id; `job`
    """

    event_id: str
    topic: str
    key_hash: int
    key: bytes | None
    value: bytes | None
    details: str


def of_record(topic: TypedTopic[Any, Any], value: Any, *, key: Any = None, headers: Any = ()) -> Event:
    """Raises `SerializationError`, as `TypedTopic.send` does."""
    encoders = {"key": topic._key.encode, "value": topic._value.encode}
    encoders |= {each.part: each.without_id for each in topic.schemas}
    key, value = encode_parts(topic.name, key, value, encoders["key"], encoders["value"], SerializationError)
    schemas = {each.part: each.text for each in topic.schemas}
    return _event(secrets.token_hex(16), topic.name, key, value, headers, schemas=schemas)


def of_job(
    queue: Queue[Any],
    value: Any,
    *,
    key: str | bytes | None = None,
    headers: Any = (),
    delay: Duration | None = None,
    at: datetime | None = None,
    unique: str | None = None,
    priority: Priority = "normal",
    result: bool | Duration = False,
    **others: Any,
) -> Event:
    """The arguments are those of `Queue.send`."""
    if others:
        raise TypeError(f"A job in the outbox cannot have {min(others)}=. Fix: remove it.")
    id = new_id()
    topic = queue.options.level(priority)
    due_ms, delay_ms = queue._when(delay, at)
    headers = [*own_headers(headers or ()), (ID, id)]
    keep_ms = result_keep_ms(result) if result else 0
    if result:
        headers.append((RESULT, str(keep_ms)))
    if unique is not None:
        check_unique(unique)
        headers.append((UNIQUE, unique))
    job = {
        "queue": queue.name,
        "function": queue._function_of(value),
        "unique": unique or "",
        "keep_ms": keep_ms,
        "due_ms": due_ms or (delay_ms and queue.sender.clock.now_ms() + delay_ms),
    }
    return _event(id, topic, key, queue.sender.to_bytes(topic, None, value)[1], headers, job=job)


def _event(id: str, topic: str, key: Any, value: bytes | None, headers: Any, **details: Any) -> Event:
    key, value, headers, _ = encode_record(topic, key, value, headers, None, None)
    trace = context_headers(api) if (api := opentelemetry()) else ()
    headers = merge_headers(headers, (*trace, (HEADER, f"{topic}/{id}".encode())))
    details["headers"] = [(name, None if data is None else data.decode("latin-1")) for name, data in headers]
    digest = hashlib.blake2b(id.encode() if key is None else topic.encode() + b"/" + key, digest_size=8).digest()
    return Event(id, topic, int.from_bytes(digest, signed=True), key, value, json.dumps(details))


async def send(declared: Declarations, event: Event) -> None:
    """Return when the event is stored in its topic."""
    details = json.loads(event.details)
    topic = declared.topics.get(event.topic)
    schemas = details.get("schemas", {})
    if topic is None or schemas.keys() - {each.part for each in topic.schemas}:
        raise LookupError(f"The process that sends does not declare {event.topic}, or its schema. Fix: import it there")
    headers = [(name, None if text is None else text.encode("latin-1")) for name, text in details["headers"]]
    parts = {part: bytes(data) for part, data in (("key", event.key), ("value", event.value)) if data is not None}
    for each in topic.schemas:
        if each.part in parts and each.part in schemas:
            parts[each.part] = await each.head_for(schemas[each.part], REGISTRY_S) + parts[each.part]
    sender = declared.sender
    record = (event.topic, parts.get("value"), parts.get("key"), headers)
    if (job := details.get("job")) is None:
        await sender.store(*record)
        return
    queue = declared.queues[job["queue"]]
    id = event.event_id
    origin = Origin(job["function"], job["keep_ms"], job["due_ms"]) if job["keep_ms"] else None
    if (origin or job["due_ms"] or job["unique"]) and queue._waiting.store.is_plain:
        raise refusal(queue.name, "delay=, at=, unique= or result=")
    if job["due_ms"] or job["unique"]:
        await queue._waiting.add(await sender.encode_bytes(*record), job["due_ms"], 0, id, job["unique"], origin)
        return
    sent = await sender.store(*record, queue._next_partition(event.topic, event.key))
    if origin is not None:
        place = Place(await sender.existing_topic(event.topic), sent.partition, id, sent.offset)
        await queue._waiting.register(id, origin, place)
