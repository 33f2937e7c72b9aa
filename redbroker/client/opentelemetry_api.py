"""Imports OpenTelemetry's API. It may not be installed: see `tracing.load_opentelemetry`."""


class Modules:
    """Has the modules of `opentelemetry-api` that are used, so that they can be passed on as one optional value."""

    from opentelemetry import context, propagate, trace


type OpenTelemetry = type[Modules]
"""The class itself is passed on, because mypy does not see into the modules of an instance."""
