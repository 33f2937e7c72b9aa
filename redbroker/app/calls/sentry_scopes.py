"""Gives each attempt its own scope of Sentry, as Sentry's integrations do for each web request.

Sentry keeps the user, tags and breadcrumbs in a mutable scope, which all copies of the context variables share.
This module does nothing, and does not load Sentry, unless the program has initialised it.
"""

import contextlib
import contextvars
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

SENTRY_MODULE = "sentry_sdk"


def uses_sentry() -> bool:
    """Return whether the program has imported and initialised Sentry."""
    sentry = sys.modules.get(SENTRY_MODULE)
    # The function is missing while another thread imports the module.
    return sentry is not None and hasattr(sentry, "is_initialized") and bool(sentry.is_initialized())


def fork_scope() -> AbstractContextManager[object]:
    """Return a block that has a copy of the current scope."""
    if not uses_sentry():
        return contextlib.nullcontext()
    import sentry_sdk

    return sentry_sdk.isolation_scope()


@contextlib.contextmanager
def open_attempt_scope() -> Iterator[None]:
    """Run a block with a copy of the current scope, but with a new trace and no breadcrumbs."""
    with fork_scope():
        if uses_sentry():
            import sentry_sdk

            for scope in (sentry_sdk.Scope.get_isolation_scope(), sentry_sdk.Scope.get_current_scope()):
                scope.clear_breadcrumbs()
                scope.set_new_propagation_context()
                scope.span = None  # the app may have been started within one
        yield


@contextlib.contextmanager
def mute_scope() -> Iterator[None]:
    """Run a block that sends no spans, and whose breadcrumbs end with it."""
    with fork_scope():
        if uses_sentry():
            import sentry_sdk

            with contextlib.suppress(AttributeError):  # Sentry 2 lacks it, but sends no span without a parent
                sentry_sdk.Scope.get_current_scope().span = sentry_sdk.traces.NoOpSpan()
        yield


def is_scope(value: object) -> bool:
    """Return whether a value is a scope of Sentry."""
    return type(value).__module__ == f"{SENTRY_MODULE}.scope"


def read_scope() -> dict[str, Any]:
    """Return what the current scope would add to an event. A scope itself often cannot be pickled."""
    if not uses_sentry():
        return {}
    import sentry_sdk

    scope = sentry_sdk.Scope.get_isolation_scope().fork()
    scope.update_from_scope(sentry_sdk.Scope.get_current_scope())
    event: Any = {}  # Sentry's `Event`, a TypedDict
    contextvars.Context().run(scope.apply_to_event, event, {})  # the scope's event processors expect real events
    event.get("contexts", {}).pop("trace", None)
    return dict(event)


def write_scope(event: dict[str, Any]) -> None:
    """Put what `read_scope` has returned in another process into the current scope."""
    if not uses_sentry() or not event:
        return
    import sentry_sdk

    scope = sentry_sdk.Scope.get_isolation_scope()
    scope.set_user(event.get("user"))
    for name, value in event.get("tags", {}).items():
        scope.set_tag(name, value)
    for name, value in event.get("extra", {}).items():
        scope.set_extra(name, value)
    for name, value in event.get("contexts", {}).items():
        scope.set_context(name, value)
    if "fingerprint" in event:
        scope.fingerprint = event["fingerprint"]
    if "level" in event:
        scope.set_level(event["level"])
    if "transaction" in event:
        scope.set_transaction_name(event["transaction"])
    scope.clear_breadcrumbs()
    for breadcrumb in event.get("breadcrumbs", {}).get("values", ()):
        with contextlib.suppress(Exception):  # the program's `before_breadcrumb` may need the original hint
            scope.add_breadcrumb(breadcrumb)
