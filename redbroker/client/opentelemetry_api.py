"""Imports OpenTelemetry's API. It may not be installed: see `tracing.load_opentelemetry`."""


class OpenTelemetry:
    """Has the modules of `opentelemetry-api` that are used, so that they can be passed on as one optional value."""

    from opentelemetry import context, propagate, trace
