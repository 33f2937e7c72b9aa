"""Keeps what RedBroker does on a connection of its own out of the user's traces and breadcrumbs.

OpenTelemetry and Sentry instrument the drivers of databases and HTTP, so each poll of the relay would begin a trace.
They see neither our client of Redis nor that of the bucket. Statements in the user's transaction stay in its trace.
"""

import contextlib
import sys
from collections.abc import Iterator

from redbroker.app.calls.sentry_scopes import mute_scope
from redbroker.client.tracing import load_opentelemetry


@contextlib.contextmanager
def untraced() -> Iterator[None]:
    """Run a block whose spans and breadcrumbs are dropped. Errors that it logs are still reported.

    That includes the tasks and greenlets that it starts, and calls of `Threads`. It loads no tool that is not in use.
    """
    api = load_opentelemetry() if "opentelemetry.trace" in sys.modules else None
    with mute_scope(), contextlib.nullcontext() if api is None else api.suppress_instrumentation():
        yield
