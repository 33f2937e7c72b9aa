"""The calls of OpenTelemetry's API. That may not be installed, so use `tracing.load_opentelemetry`."""

import contextlib
import functools
import os
from collections.abc import Iterator, Mapping, Sequence
from contextvars import Token

from opentelemetry import context, propagate, trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanContext
from opentelemetry.util.types import Attributes


class OpenTelemetry:
    """Works with spans and trace contexts. A *carrier* has the headers of a record as strings."""

    get_context = staticmethod(context.get_current)
    """Returns the current context. It is false outside of a trace."""

    def has_provider(self) -> bool:
        """Return whether the program has set a tracer provider. It can do that at any time."""
        # Without a provider, `get_tracer_provider` searches the environment each time, which is slow. If a later
        # OpenTelemetry lacks this private name, only the shortcut is lost.
        is_unset = getattr(trace, "_TRACER_PROVIDER", "unknown") is None and not _is_provider_in_environment()
        if is_unset and trace.get_tracer_provider.__module__ == "opentelemetry.trace":  # a test may have patched it
            return False
        return not isinstance(trace.get_tracer_provider(), (trace.ProxyTracerProvider, trace.NoOpTracerProvider))

    def flush(self) -> None:
        """Export the spans that the provider still holds."""
        provider = trace.get_tracer_provider()
        if hasattr(provider, "force_flush"):
            provider.force_flush()

    def list_header_names(self) -> set[str]:
        """Return the names of the headers that can carry a trace."""
        return propagate.get_global_textmap().fields

    def make_empty_context(self) -> Context:
        """Return a context without a trace. A span in it starts a new one, even if the caller is in a span."""
        return Context()

    def extract(self, carrier: Mapping[str, str]) -> Context:
        """Return the context that a carrier names. It has nothing of the current one."""
        return propagate.extract(carrier, Context())

    def inject(self, carrier: dict[str, str], source: Context | None = None) -> None:
        """Write the headers for a context into a carrier. The default is the current context."""
        propagate.inject(carrier, source)

    def get_span_context(self, source: Context) -> SpanContext:
        """Return the ids and flags of the span that a context has. Without a span, they are not valid."""
        return trace.get_current_span(source).get_span_context()

    def add_span(self, span: Span, base: Context | None = None) -> Context:
        """Return a copy of a context that has this span. The default is the current context."""
        return trace.set_span_in_context(span, base)

    def attach(self, new_context: Context) -> Token[Context]:
        """Make a context the current one, until `detach` gets the result."""
        return context.attach(new_context)

    def detach(self, token: Token[Context]) -> None:
        """Restore the context that was current before `attach`."""
        context.detach(token)

    @contextlib.contextmanager
    def suppress_instrumentation(self) -> Iterator[None]:
        """Run a block in which the instrumentations of libraries create no spans."""
        # They obey this plain key. Their own function for it is in a package that the API does not include.
        suppressed = context.set_value("suppress_instrumentation", True)
        token = context.attach(suppressed)
        try:
            yield
        finally:
            if context.get_current() is suppressed:  # not if Python garbage collects a coroutine in another context
                context.detach(token)

    def start_span(self, topic: str, parent: Context, attributes: Attributes, linked: Sequence[Span] = ()) -> Span:
        """Start the consumer span `process <topic>` within `parent`, with links to other spans."""
        links = [trace.Link(span.get_span_context()) for span in linked]
        return get_tracer().start_span(f"process {topic}", parent, trace.SpanKind.CONSUMER, attributes, links)

    def mark_as_failed(self, span: Span, error: BaseException) -> None:
        """Give a span the status of an error, and record the exception in it."""
        with contextlib.suppress(Exception):  # str(error) may fail
            span.set_status(trace.Status(trace.StatusCode.ERROR, str(error)))
            span.record_exception(error)


@functools.cache
def get_tracer() -> trace.Tracer:
    """Return the tracer of all spans. It also works if the service sets its tracer provider later."""
    return trace.get_tracer("redbroker")


@functools.cache
def _is_provider_in_environment() -> bool:
    return "OTEL_PYTHON_TRACER_PROVIDER" in os.environ
