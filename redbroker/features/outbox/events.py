"""Turns a record or a job into a row of the outbox, without any server, and sends such a row."""

import contextlib
import hashlib
import json
import secrets
from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.calls.after_set import add_after_set_header
from redbroker.app.sending.forwarded_ids import HEADER
from redbroker.app.values.encoding import encode_parts
from redbroker.base.durations import StartTime, parse_event_start
from redbroker.client.producer.validation import encode_record
from redbroker.client.tracing import load_for_sending, make_trace_headers, merge_headers
from redbroker.engine.shares.delayed import RecordLocation, new_id
from redbroker.features.jobs.app.checked_options import build_time_headers, check_job_options, join_headers
from redbroker.features.jobs.app.declarations import get_queues
from redbroker.features.jobs.app.plain import build_unsupported_error
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.jobs.rules.option_levels import INHERITED, Inherited
from redbroker.features.jobs.rules.records import ID_HEADER, RESULT_HEADER, UNIQUE_HEADER, UNIQUE_UNTIL_HEADER
from redbroker.features.jobs.storage.option_rules import check_not_template
from redbroker.features.outbox.delayed_rows import build_delay_details, parse_due_ms
from redbroker.features.outbox.job_rows import (
    build_origin,
    get_unique_key,
    load_job_state,
    needs_sending,
    store_duplicate,
)

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.features.jobs.rules.records import Priority, UniqueUntil

REGISTRY_S = 1.0
"""How long an attempt to send an event waits for a schema registry."""
NOT_DECLARED = "The process that sends does not declare"
"""Begins the error of a row that another process may be able to send. `handover.py` finds rows by these words."""


class Event(NamedTuple):
    """The columns that `Outbox.add` fills.

    key_hash   of topic and key: events with the same one are sent in order
    details    a JSON object. `headers` has the record's headers, with values decoded as Latin-1. `schemas` has the
               source of the schema of key or value, which are stored without a schema id. `job` has a job's options.
               For a delayed event, see `delayed_rows.py`
    """

    event_id: str
    topic: str
    key_hash: int
    key: bytes | None
    value: bytes | None
    details: str

    @property
    def due_ms(self) -> int:
        """When it is due if it is a delayed event, and otherwise 0."""
        return parse_due_ms(self.details)

    @property
    def ordinary_hash(self) -> int:
        """The `key_hash` that the ordinary rows with its topic and key have."""
        return ~self.key_hash if self.due_ms else self.key_hash


def make_record_event(
    topic: TypedTopic[Any, Any],
    value: Any,
    *,
    key: Any = None,
    headers: Any = (),
    delay: Duration | None = None,
    at: datetime | None = None,
) -> Event:
    """Encode a record as a row of the outbox. Raises `SerializationError` if key or value does not have its type.

    Data with a schema is stored without the schema's id, so the user's transaction does not wait for the registry.
    """
    due_ms = compute_event_due_ms(topic._sender, parse_event_start(delay, at))
    encoders = {"key": topic._key_serde.encode, "value": topic._value_serde.encode}
    encoders |= {schema.part: schema.encode_without_id for schema in topic.schemas}
    key_bytes, value_bytes = encode_parts(
        topic.name,
        key,
        value,
        encode_key=encoders["key"],
        encode_value=encoders["value"],
    )
    schemas = {schema.part: schema.source for schema in topic.schemas}
    return _make_event(
        secrets.token_hex(16), topic.name, key_bytes, value_bytes, headers, due_ms=due_ms, schemas=schemas
    )


def compute_event_due_ms(sender: Sender, start: StartTime | None) -> int:
    """Return when an event that is added now is due, or 0 if that is not in the future."""
    if start is None:
        return 0
    now_ms = sender.clock.now_ms()
    due_ms = start.compute_due_ms(now_ms)
    return due_ms if due_ms > now_ms else 0


def make_job_event(
    queue: Queue[Any],
    value: Any,
    *,
    key: str | bytes | None = None,
    headers: Any = (),
    delay: Duration | None = None,
    at: datetime | None = None,
    expires: Duration | datetime | Inherited | None = INHERITED,
    unique: str | None = None,
    unique_until: UniqueUntil = "end",
    priority: Priority = "normal",
    result: bool | Duration | Inherited = INHERITED,
    timeout_s: Duration | Inherited | None = INHERITED,
    soft_timeout_s: Duration | Inherited | None = INHERITED,
    **unsupported: Any,
) -> Event:
    """Encode a job as a row of the outbox. `delay` and `expires` count from now, not from when the row is sent.

    It takes the arguments of `Queue.send`, and raises TypeError for those that the outbox does not support.
    """
    if unsupported:
        raise TypeError(f"A job in the outbox cannot have {min(unsupported)}=. Fix: remove it.")
    job_id = new_id()
    if key is None and queue._uses_keys:
        key = queue._build_key(value)
    options = check_job_options(
        queue.options,
        key=key,
        headers=headers,
        delay=delay,
        at=at,
        expires=expires,
        unique=unique,
        unique_until=unique_until,
        priority=priority,
        result=result,
        timeout_s=timeout_s,
        soft_timeout_s=soft_timeout_s,
    )
    check_not_template(unique, value)
    now_ms = queue.sender.clock.now_ms()
    job_headers = [(ID_HEADER, job_id), *build_time_headers(options, now_ms, unique_until)]
    if options.keep_ms:
        job_headers.append((RESULT_HEADER, str(options.keep_ms)))
    if options.unique:
        job_headers.append((UNIQUE_HEADER, options.unique))
    job = {
        "queue": queue.name,
        "function": queue._find_function_name(value),
        "unique": options.unique,
        "keep_ms": options.keep_ms,
        "due_ms": options.start.compute_due_ms(now_ms),
    }
    if unique_until == "start":
        job_headers.append((UNIQUE_UNTIL_HEADER, unique_until))
    if queue._stores_calls:
        job["stores_call"] = True
    _, value_bytes = queue.sender.to_bytes(options.topic, None, value)
    all_headers = join_headers(options, job_headers)
    return _make_event(job_id, options.topic, options.key, value_bytes, all_headers, job=job)


def _make_event(
    event_id: str, topic: str, key: Any, value: bytes | None, headers: Any, *, due_ms: int = 0, **details: Any
) -> Event:
    """Return the row for an encoded record. Add the headers with the trace and the event's id, and hash its key."""
    headers = add_after_set_header(headers)
    key, value, headers, _ = encode_record(topic, key, value, headers, encode_key=None, encode_value=None)
    get_trace_context = load_for_sending()
    trace_headers = make_trace_headers(get_trace_context) if get_trace_context else ()
    id_header = (HEADER, f"{topic}/{event_id}".encode())
    headers = merge_headers(headers, (*trace_headers, id_header))
    details["headers"] = [(name, None if data is None else data.decode("latin-1")) for name, data in headers]
    if key is not None:
        ordering_key = topic.encode() + b"/" + key
    elif unique := get_unique_key(details.get("job", {})):  # of two such jobs, the first one must be stored
        ordering_key = f"{topic} {unique}".encode()
    else:
        ordering_key = event_id.encode()  # it has no order
    digest = hashlib.blake2b(ordering_key, digest_size=8).digest()
    key_hash = int.from_bytes(digest, signed=True)
    if due_ms:
        key_hash = ~key_hash
        details = build_delay_details(due_ms) | details
    return Event(event_id=event_id, topic=topic, key_hash=key_hash, key=key, value=value, details=json.dumps(details))


async def send_event(declared: Declarations, event: Event) -> None:
    """Send a row of the outbox, and return when it is stored. Its key and value get their schema ids now.

    The row has all that a record needs, so this process need not declare its topic. Raises LookupError if it needs a
    declaration that it lacks: to create the topic, to register a schema, or for a job with options.
    """
    details = json.loads(event.details)
    topic = declared.topics.get(event.topic)
    schemas = () if topic is None else topic.schemas
    schema_sources = details.get("schemas", {})
    if schema_sources.keys() - {schema.part for schema in schemas}:
        raise LookupError(f"{NOT_DECLARED} the schema of {event.topic}. Fix: import it there")
    # The producer would create a missing topic with the defaults, and not as the process that has added the row wants.
    if topic is None and await declared.sender.engine.topics.find(event.topic) is None:
        raise LookupError(f"{NOT_DECLARED} {event.topic}, which does not exist. Fix: import it there")
    headers = [(name, None if value is None else value.encode("latin-1")) for name, value in details["headers"]]
    parts = {part: bytes(data) for part, data in (("key", event.key), ("value", event.value)) if data is not None}
    for schema in schemas:
        if schema.part in parts and schema.part in schema_sources:
            id_prefix = await schema.load_id_prefix(schema_sources[schema.part], REGISTRY_S)
            parts[schema.part] = id_prefix + parts[schema.part]
    key = parts.get("key")
    value = parts.get("value")
    job = details.get("job")
    with _mark_as_relayed(declared.sender, event):
        if event.due_ms:
            await declared.sender.store(event.topic, value, key, headers, start=StartTime(due_ms=event.due_ms))
        elif job is not None and job["queue"] in declared.queues:
            await _send_job(declared, event, job, key=key, value=value, headers=headers)
        elif job is not None and (job["due_ms"] or get_unique_key(job) or job["keep_ms"]):
            raise LookupError(f"{NOT_DECLARED} the queue {job['queue']}. Fix: import it there")
        else:
            await declared.sender.store(event.topic, value, key, headers)


@contextlib.contextmanager
def _mark_as_relayed(sender: Sender, event: Event) -> Iterator[None]:
    """Keep the producer from reporting an event as missing if its send fails during the block.

    The mark stays after a cancellation: the app stops then, and its producer still has the record.
    """
    outbox_id = f"{event.topic}/{event.event_id}".encode()
    sender.relayed_ids.add(outbox_id)
    try:
        yield
    except Exception:
        sender.relayed_ids.discard(outbox_id)
        raise
    sender.relayed_ids.discard(outbox_id)


async def _send_job(
    declared: Declarations, event: Event, job: dict[str, Any], *, key: bytes | None, value: bytes | None, headers: Any
) -> None:
    """Send a row that is a job. `job` has its options, as `make_job_event` has stored them.

    A delayed or unique job goes to the queue's waiting jobs, and any other one to its topic. One whose result is kept
    is also registered, so that `app.job(id)` finds it. If Redis knows that the row was sent before, it is not sent.
    """
    sender = declared.sender
    queue = get_queues(declared)[job["queue"]]
    job_id = event.event_id
    # Only a job whose result is kept has an `Origin`: the data with which its status is stored.
    origin = build_origin(job, value)
    if (origin or job["due_ms"] or get_unique_key(job)) and queue._waiting_jobs.store.has_only_kafka_apis:
        raise build_unsupported_error(queue.name, "delay=, at=, unique= or result=")
    state = await load_job_state(sender, job_id, job)
    if state is not None and not needs_sending(state):
        if origin is not None and state.attempt and not state.sent:  # a relay has died before it could register it
            await queue._waiting_jobs.register(job_id, origin, location=None)
        return
    if job["due_ms"] or get_unique_key(job):
        record = await sender.encode_bytes(event.topic, value, key, headers)
        location = await queue._waiting_jobs.add(
            record, due_ms=job["due_ms"], delay_ms=0, id=job_id, unique=get_unique_key(job), origin=origin
        )
        if location.id != job_id:
            await store_duplicate(sender, event.topic, job_id, job, first_id=location.id)
        return
    partition = queue._choose_partition(event.topic, event.key)
    sent = await sender.store(event.topic, value, key, headers, partition)
    if origin is not None:
        topic = await sender.ensure_topic(event.topic)
        await queue._waiting_jobs.register(job_id, origin, RecordLocation(topic, sent.partition, job_id, sent.offset))
