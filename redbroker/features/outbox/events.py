"""Turns a record or a job into a row of the outbox, without any server, and sends such a row."""

import contextlib
import hashlib
import json
import secrets
from collections.abc import Awaitable, Callable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.app.calls.after_set import add_after_set_header
from redbroker.app.sending.forwarded_ids import HEADER
from redbroker.app.values.encoding import encode_parts
from redbroker.base.durations import StartTime, parse_event_start
from redbroker.client.producer.validation import encode_record
from redbroker.client.tracing import load_for_sending, make_trace_headers, merge_headers
from redbroker.engine.shares.delayed import ID_CHARACTERS, RecordLocation, new_id
from redbroker.features.jobs.app.checked_options import (
    CheckedOptions,
    build_time_headers,
    check_job_options,
    join_headers,
)
from redbroker.features.jobs.app.declarations import get_queues
from redbroker.features.jobs.app.plain import build_unsupported_error
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.jobs.rules.option_levels import INHERITED, Inherited
from redbroker.features.jobs.rules.records import (
    ID_HEADER,
    LASTING_ID_HEADER,
    RESULT_HEADER,
    UNIQUE_HEADER,
    UNIQUE_UNTIL_HEADER,
)
from redbroker.features.jobs.storage.option_rules import check_not_template
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.outbox.delayed_rows import build_delay_details, parse_due_ms
from redbroker.features.outbox.job_rows import (
    NO_PAST,
    RowPast,
    add_waiting_job,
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
    from redbroker.client.types import EncodedHeaders, Sent
    from redbroker.features.jobs.rules.records import Priority, UniqueUntil
    from redbroker.features.jobs.storage.results import StoredJob

    Store = Callable[..., Awaitable[Sent]]
    """`Sender.store`, or `RelayProducer.store`."""

REGISTRY_S = 1.0
"""How long an attempt to send an event waits for a schema registry."""
NOT_DECLARED = "The process that sends does not declare"
"""Begins the error of a row that another process may be able to send. `handover.py` finds rows by these words."""


class Event(NamedTuple):
    """The columns that `Outbox.add` fills.

    event_id   also that of a job. It is not unique: see `send_ids.py`. Inboxes go by the header `outbox-id`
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


class Stored(NamedTuple):
    """Where Redis has a row. A job that was appended counts as a record, and any other one has no `position`."""

    kind: Literal["record", "delayed event", "job"]
    partition: int
    position: int = -1


class DraftJob(NamedTuple):
    """What a `Draft` of a job has besides its record. `details` is the field `job` of its row."""

    options: CheckedOptions
    headers: list[tuple[str, str]]
    details: dict[str, Any]


class Draft(NamedTuple):
    """An encoded send that has no id yet. `headers` and `start` are those of the user. `due_ms` is as in `Event`."""

    topic: str
    key: bytes | None
    value: bytes | None
    headers: EncodedHeaders
    start: StartTime
    due_ms: int = 0
    schemas: dict[str, str | None] | None = None
    job: DraftJob | None = None

    @property
    def unique(self) -> str:
        """The unique key of a job, or an empty string."""
        return "" if self.job is None else self.job.options.unique


def draft_record(
    sender: Sender, topic: str, key: Any, value: bytes | None, headers: Any = (), start: StartTime | None = None
) -> Draft:
    """Return the draft of an encoded record. A delay counts from now."""
    key, value, headers, _ = encode_record(topic, key, value, headers, encode_key=None, encode_value=None)
    return Draft(topic, key, value, headers, start or StartTime(), _compute_due_ms(sender, start))


def draft_typed_record(
    topic: TypedTopic[Any, Any],
    value: Any,
    *,
    key: Any = None,
    headers: Any = (),
    delay: Duration | None = None,
    at: datetime | None = None,
) -> Draft:
    """Encode a record for the outbox. Raises `SerializationError` if key or value does not have its type.

    Data with a schema is stored without the schema's id, so the user's transaction does not wait for the registry.
    """
    start = parse_event_start(delay, at)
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
    return draft_record(topic._sender, topic.name, key_bytes, value_bytes, headers, start)._replace(schemas=schemas)


def _compute_due_ms(sender: Sender, start: StartTime | None) -> int:
    """Return when an event that is added now is due, or 0 if that is not in the future."""
    if start is None:
        return 0
    now_ms = sender.clock.now_ms()
    due_ms = start.compute_due_ms(now_ms)
    return due_ms if due_ms > now_ms else 0


def draft_job(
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
) -> Draft:
    """Encode a job for the outbox. `delay` and `expires` count from now, not from when the row is sent.

    It takes the arguments of `Queue.send`, and raises TypeError for those that the outbox does not support.
    """
    if unsupported:
        raise TypeError(f"A job in the outbox cannot have {min(unsupported)}=. Fix: remove it.")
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
    job_headers = build_time_headers(options, now_ms, unique_until)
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
    topic = options.topic
    key, value_bytes, headers, _ = encode_record(
        topic, options.key, value_bytes, options.headers, encode_key=None, encode_value=None
    )
    draft_options = options._replace(headers=headers)
    return Draft(topic, key, value_bytes, headers, options.start, job=DraftJob(draft_options, job_headers, job))


def make_event(draft: Draft, send_id: str | None = None) -> Event:
    """Return the row for a draft. `send_id` is from `SendIds`. Without it, the event gets a random id."""
    job = draft.job
    if job is None:
        event_id = send_id or secrets.token_hex(16)
        details = {} if draft.schemas is None else {"schemas": draft.schemas}
        return _build_row(draft, event_id, event_id, draft.headers, details)
    outbox_id = send_id[:ID_CHARACTERS] if send_id else new_id()
    job_id = outbox_id
    job_headers = job.headers
    if send_id and (job.options.keep_ms or job.options.unique or job.options.start.is_later):
        # Redis remembers such a job by its id, and would drop it although a restore has undone its work. With a new
        # id, it reaches its worker, whose inbox decides.
        job_id = new_id()
        job_headers = [*job_headers, (LASTING_ID_HEADER, outbox_id)]
    headers = join_headers(job.options, [(ID_HEADER, job_id), *job_headers])
    return _build_row(draft, job_id, outbox_id, headers, {"job": job.details})


def _build_row(draft: Draft, event_id: str, outbox_id: str, headers: Any, details: dict[str, Any]) -> Event:
    """Return a row. Add the headers with the trace and with the id by which inboxes know it, and hash its key."""
    topic = draft.topic
    headers = add_after_set_header(headers)
    key, value, headers, _ = encode_record(topic, draft.key, draft.value, headers, encode_key=None, encode_value=None)
    get_trace_context = load_for_sending()
    trace_headers = make_trace_headers(get_trace_context) if get_trace_context else ()
    id_header = (HEADER, f"{topic}/{outbox_id}".encode())
    headers = merge_headers(headers, (*trace_headers, id_header))
    details["headers"] = [(name, None if data is None else data.decode("latin-1")) for name, data in headers]
    if key is not None:
        ordering_key = topic.encode() + b"/" + key
    elif draft.unique:  # of two such jobs, the first one must be stored
        ordering_key = f"{topic} {draft.unique}".encode()
    else:
        ordering_key = event_id.encode()  # it has no order
    digest = hashlib.blake2b(ordering_key, digest_size=8).digest()
    key_hash = int.from_bytes(digest, signed=True)
    if draft.due_ms:
        key_hash = ~key_hash
        details = build_delay_details(draft.due_ms) | details
    return Event(event_id=event_id, topic=topic, key_hash=key_hash, key=key, value=value, details=json.dumps(details))


async def send_event(declared: Declarations, event: Event, store: Store, past: RowPast = NO_PAST) -> Stored | None:
    """Send a row of the outbox, and return where it is stored. Its key and value get their schema ids now.

    The result is None for a job that is a duplicate, or needs no sending.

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
    with _mark_as_relayed(declared.sender, dict(headers).get(HEADER) or b""):
        if event.due_ms:
            sent = await store(event.topic, value, key, headers, start=StartTime(due_ms=event.due_ms))
            return Stored("delayed event", sent.partition, sent.offset)
        if job is not None and job["queue"] in declared.queues:
            return await _send_job(declared, event, job, store, key=key, value=value, headers=headers, past=past)
        if job is not None and (job["due_ms"] or get_unique_key(job) or job["keep_ms"]):
            raise LookupError(f"{NOT_DECLARED} the queue {job['queue']}. Fix: import it there")
        sent = await store(event.topic, value, key, headers)
        return Stored("record", sent.partition, sent.offset)


@contextlib.contextmanager
def _mark_as_relayed(sender: Sender, outbox_id: bytes) -> Iterator[None]:
    """Keep the producer from reporting an event as missing if its send fails during the block.

    The mark stays after a cancellation: the app stops then, and its producer still has the record.
    """
    sender.relayed_ids.add(outbox_id)
    try:
        yield
    except Exception:
        sender.relayed_ids.discard(outbox_id)
        raise
    sender.relayed_ids.discard(outbox_id)


async def _send_job(
    declared: Declarations,
    event: Event,
    job: dict[str, Any],
    store: Store,
    *,
    key: bytes | None,
    value: bytes | None,
    headers: Any,
    past: RowPast,
) -> Stored | None:
    """Send a row that is a job. `job` has its options, as `draft_job` has stored them.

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
    if state is not None and not needs_sending(state, is_resent=past.is_resent):
        if origin is not None and state.attempt and not state.sent:  # a relay has died before it could register it
            await queue._waiting_jobs.register(job_id, origin, location=None)
        return _find_stored_job(sender, event.topic, state)
    if job["due_ms"] or get_unique_key(job):
        record = await sender.encode_bytes(event.topic, value, key, headers)
        location = await add_waiting_job(queue, job_id, job, record, origin, past)
        if location.id == job_id:
            return Stored("job", location.partition)
        await store_duplicate(sender, event.topic, job_id, job, first_id=location.id)
        return None  # sent again, it could find its key free, and run beside the job that has stood for it
    partition = queue._choose_partition(event.topic, event.key)
    sent = await store(event.topic, value, key, headers, partition)
    if origin is not None:
        topic = await sender.ensure_topic(event.topic)
        await queue._waiting_jobs.register(job_id, origin, RecordLocation(topic, sent.partition, job_id, sent.offset))
    return Stored("record", sent.partition, sent.offset)


def _find_stored_job(sender: Sender, topic_name: str, state: StoredJob) -> Stored | None:
    """Return where an earlier attempt has stored a job that has not ended. Return None if its state does not say."""
    origin = Origin.from_state(state)
    topic = sender.engine.topics.get(topic_name)
    if state.value is not None or topic is None or origin.topic_id != str(topic.id):
        return None
    return Stored("job", origin.partition)
