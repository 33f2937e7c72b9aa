"""Spans of streams. A task processes records in batches, so all spans of a batch have its duration.

    a record of a sampled trace ──► a child span ──► the headers of the record's results name that span
    the batch                   ──► a span with links to those. It is the current one while functions run

Other records get neither a span nor headers: that would take longer than to process them.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from redbroker.client import tracing
from redbroker.features.streams.run.batch_size import TooManyResults

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Span

    from redbroker.client.opentelemetry_api import OpenTelemetry
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.streams.run.tasks.inputs import Run


LINKS_MAX = 128
"""OpenTelemetry's default limit."""


class StreamSpans:
    """Creates the OpenTelemetry spans for the batches of one application."""

    def __init__(self, api: OpenTelemetry, application_id: str) -> None:
        self._api = api
        self._group = application_id

    @property
    def are_recorded(self) -> bool:
        """Whether the program has set a tracer provider."""
        return self._api.has_provider()

    @contextlib.contextmanager
    def trace_batch(self, runs: Sequence[Run]) -> Iterator[Sequence[Run]]:
        """Run a block within the tracing span of a batch. `runs` has the batch, as pairs of an input and its records.

        Each record of a sampled trace also gets a span of its own. This yields a copy of `runs` in which these records
        have the headers of their new span, so that their results continue the trace.

        If the block fails for several records, or with `TooManyResults`, the task processes them again in smaller
        parts. The spans are then never ended, so that only those of the later attempts are exported.
        """
        api = self._api
        spans: list[Span] = []
        trace_headers = api.list_header_names()
        traced: list[Run] = []
        for task_input, records in runs:
            traced_records = [
                self._continue_trace(record, trace_headers, spans) if record.headers else record for record in records
            ]
            traced.append((task_input, traced_records))
        count = sum(len(records) for _, records in runs)
        _, first_records = runs[0]
        first_record = first_records[0]
        if count > 1 or not spans:  # a single record with a span of its own needs no extra span for the batch
            spans.append(self._start_span(first_record, api.make_empty_context(), spans[:LINKS_MAX], count))
        token = api.attach(api.add_span(spans[-1]))
        is_final = True
        try:
            yield traced
        except Exception as error:
            is_final = count == 1 and not isinstance(error, TooManyResults)
            tracing.record_error(spans[-1], error)
            raise
        finally:
            api.detach(token)
            if is_final:
                for span in spans:
                    span.end()

    def _continue_trace(self, record: ConsumerRecord, trace_headers: set[str], spans: list[Span]) -> ConsumerRecord:
        """If a record belongs to a sampled trace, start a child span and append it to `spans`.

        Return the record with the headers of that span, or else unchanged. `trace_headers` are the names of these
        headers.
        """
        api = self._api
        carrier = tracing.make_carrier([header for header in record.headers if header[0] in trace_headers])
        # The flags "00" mean that the trace is not sampled. Checking that here saves the 10 µs of `extract`.
        if not carrier or carrier.get("traceparent", "").endswith("-00"):
            return record
        context = api.extract(carrier)
        if not api.get_span_context(context).trace_flags.sampled:
            return record
        span = self._start_span(record, context)
        if not span.is_recording():
            return record
        spans.append(span)
        api.inject(carrier, api.add_span(span, context))
        added = tuple((name, value.encode()) for name, value in carrier.items())
        return record._replace(headers=tracing.merge_headers(tuple(record.headers), added))

    def _start_span(
        self, record: ConsumerRecord, context: Context, linked: Sequence[Span] = (), count: int = 1
    ) -> Span:
        """Start a consumer span `process <topic>` within `context`, for `count` records that begin with this one."""
        attributes = tracing.make_span_attributes(record, self._group, count)
        return self._api.start_span(record.topic, context, attributes, linked)
