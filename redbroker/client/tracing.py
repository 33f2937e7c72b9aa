"""Passes OpenTelemetry's trace context from senders to handlers, in record headers.

    span of the sender ──► headers `traceparent`, `tracestate`, `baggage` ──► child span "process orders" of the handler

Records that the handler sends, and its retries, continue the trace. Outside of a span, headers are sent unchanged, so
a forwarded record keeps its trace. Spans and attributes have OpenTelemetry's names for messaging with Kafka. Attributes
that version 1.45 of its semantic conventions has renamed are set under both names. Without `opentelemetry-api`, this
module does nothing.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.late_module import IMPORT_LOCK
from redbroker.client.types import ConsumerRecord, EncodedHeaders

if TYPE_CHECKING:
    from redbroker.client.opentelemetry_api import OpenTelemetry

__all__ = ["load_opentelemetry", "make_trace_headers", "merge_headers", "processing", "record_error"]

SYSTEM = "messaging.system.name"
SYSTEM_LEGACY = "messaging.system"
OPERATION = "messaging.operation.name"
OPERATION_TYPE = "messaging.operation.type"
TOPIC = "messaging.destination.name"
PARTITION = "messaging.destination.partition.id"
GROUP = "messaging.consumer.group.name"
OFFSET = "kafka.offset"
OFFSET_LEGACY = "messaging.kafka.offset"
TOMBSTONE = "kafka.message.tombstone"
TOMBSTONE_LEGACY = "messaging.kafka.message.tombstone"
BODY_BYTES = "messaging.message.body.size"
BATCH_COUNT = "messaging.batch.message_count"
ERROR_TYPE = "error.type"


type GetContext = Callable[[], object]
"""OpenTelemetry's `get_current`. Its result is false outside of a trace."""


@functools.cache
def load_opentelemetry() -> OpenTelemetry | None:
    """Return OpenTelemetry's API; None if it is not installed. Clients import it before they connect."""
    try:
        with IMPORT_LOCK:
            from redbroker.client.opentelemetry_api import OpenTelemetry
    except ImportError:
        return None
    return OpenTelemetry()


def load_for_sending() -> GetContext | None:
    """Return what `make_trace_headers` needs; None without OpenTelemetry.

    Unless the program traces already, this imports only OpenTelemetry's small module `context`.
    """
    if "opentelemetry.trace" not in sys.modules:
        return _load_get_context()
    api = load_opentelemetry()
    return None if api is None else api.get_context


@functools.cache
def _load_get_context() -> GetContext | None:
    try:
        with IMPORT_LOCK:
            from opentelemetry import context
    except ImportError:
        return None
    return context.get_current


def make_trace_headers(get_context: GetContext) -> EncodedHeaders:
    """Return the headers that carry the current trace context. Outside of a span, there are none."""
    api = load_opentelemetry() if get_context() else None
    if api is None:
        return ()
    carrier: dict[str, str] = {}
    api.inject(carrier)
    return tuple((name, value.encode()) for name, value in carrier.items())


def merge_headers(headers: EncodedHeaders, added: EncodedHeaders) -> EncodedHeaders:
    """Return a record's headers and the added ones, which replace those of the same name."""
    added_names = {name for name, _ in added}
    kept = (header for header in headers if header[0] not in added_names)
    return (*kept, *added)


@contextlib.contextmanager
def processing(record: ConsumerRecord, group: str | None = None) -> Iterator[Any]:
    """Run a block in a new span that continues the record's trace. Returns the span; None without OpenTelemetry.

    The span records an exception that leaves the block. Handlers of an app run in such a span already.

        async for record in consumer:
            with processing(record, "billing"):
                await bill(record)
    """
    api = load_opentelemetry()
    if api is None:
        yield None
        return
    attributes = make_span_attributes(record, group)
    context = api.extract(make_carrier(record.headers)) if record.headers else api.make_empty_context()
    # `start_as_current_span` would take three times as long (14 µs), even if the service records no spans.
    span = api.start_span(record.topic, context, attributes)
    token = api.attach(api.add_span(span, context))
    try:
        yield span
    except Exception as error:
        record_error(span, error)
        raise
    finally:
        api.detach(token)
        span.end()


def make_span_attributes(record: ConsumerRecord, group: str | None, count: int = 1) -> dict[str, Any]:
    """Return the attributes of a span that processes a record, or a batch of `count` records that begins with it."""
    attributes: dict[str, Any] = {
        SYSTEM: "kafka",
        SYSTEM_LEGACY: "kafka",
        OPERATION: "process",
        OPERATION_TYPE: "process",
        TOPIC: record.topic,
        PARTITION: str(record.partition),
        OFFSET: record.offset,
        OFFSET_LEGACY: record.offset,
    }
    if group is not None:
        attributes[GROUP] = group
    if count > 1:
        attributes[BATCH_COUNT] = count
    elif record.value is None:
        attributes[TOMBSTONE] = True
        attributes[TOMBSTONE_LEGACY] = True
    elif isinstance(record.value, bytes):
        attributes[BODY_BYTES] = len(record.value)
    return attributes


def record_error(span: Any, error: BaseException) -> None:
    """Record an error in a span of `processing`. Exceptions that leave the block are recorded without this call."""
    api = load_opentelemetry()
    if api is not None and span is not None and span.is_recording():
        span.set_attribute(ERROR_TYPE, type(error).__qualname__)
        api.mark_as_failed(span, error)


def make_carrier(headers: Sequence[tuple[str, bytes | None]]) -> dict[str, str]:
    """Return headers as propagators read them: a string for each name. If a name repeats, the last value counts."""
    return {name: value.decode(errors="replace") for name, value in headers if value is not None}
