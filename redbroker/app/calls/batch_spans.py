"""The span of a batch handler. A span has only one parent, so it has a link to the trace of each record instead."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from redbroker.client.tracing import load_opentelemetry, processing
from redbroker.client.types import ConsumerRecord

MESSAGE_COUNT_ATTRIBUTE = "messaging.batch.message_count"


@contextlib.contextmanager
def open_batch_span(records: Sequence[ConsumerRecord], group: str) -> Iterator[Any]:
    """Open one tracing span for handling several records of a partition, and yield it.

    The span begins a new trace, has the first offset, and links to the trace of each record.
    """
    api = load_opentelemetry()
    with processing(records[0]._replace(value=records, headers=()), group) as span:
        if api is not None and span.is_recording():
            span.set_attribute(MESSAGE_COUNT_ATTRIBUTE, len(records))
            for record in records:
                if carrier := {name: value.decode(errors="replace") for name, value in record.headers if value}:
                    sender_context = api.get_span_context(api.extract(carrier))
                    if sender_context.is_valid:
                        span.add_link(sender_context)
        yield span
