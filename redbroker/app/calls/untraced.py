"""Keeps RedBroker's own statements and requests out of the user's traces and breadcrumbs.

OpenTelemetry and Sentry instrument the drivers of databases and HTTP, so each poll of the relay would begin a trace.
They see neither our client of Redis nor that of the bucket. The rows that the user adds or marks stay in the trace.
"""

import contextlib
import sys
from collections.abc import Iterator

from redbroker.app.calls.sentry_scopes import mute_scope, uses_sentry
from redbroker.client.tracing import load_opentelemetry


def untraced() -> contextlib.AbstractContextManager[None]:
    """Run a block whose spans and breadcrumbs are dropped. Errors that it logs are still reported.

    That includes the tasks and greenlets that it starts, and calls of `Threads`. It loads no tool that is not in use.
    """
    if "opentelemetry.trace" in sys.modules or uses_sentry():
        return _mute_tools()
    return contextlib.nullcontext()  # the inbox comes here for each event


@contextlib.contextmanager
def _mute_tools() -> Iterator[None]:
    api = load_opentelemetry() if "opentelemetry.trace" in sys.modules else None
    with mute_scope(), contextlib.nullcontext() if api is None else api.suppress_instrumentation():
        yield
