"""The span of a batch handler. A span has only one parent, so it has a link to the trace of each record instead."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from redbroker.client.tracing import opentelemetry, processing
from redbroker.client.types import ConsumerRecord

COUNT = "messaging.batch.message_count"


@contextlib.contextmanager
def processing_batch(records: Sequence[ConsumerRecord], group: str) -> Iterator[Any]:
    """`processing` for several records of a partition. The span begins a trace, and has the first offset."""
    api = opentelemetry()
    with processing(records[0]._replace(value=records, headers=()), group) as span:
        if api is not None and span.is_recording():
            span.set_attribute(COUNT, len(records))
            for record in records:
                if carrier := {name: value.decode(errors="replace") for name, value in record.headers if value}:
                    sender = api.trace.get_current_span(api.propagate.extract(carrier, api.context.Context()))
                    if sender.get_span_context().is_valid:
                        span.add_link(sender.get_span_context())
        yield span
