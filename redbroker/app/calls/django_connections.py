"""Closes Django's database connections that are broken or too old, around each call of a handler.

Django does this at the start and end of each web request. Without it, a handler would get a broken connection again and
again after the database was restarted. The first query of a call also checks the connection, as CONN_HEALTH_CHECKS does
in web requests: each thread has its own, so a job could otherwise find a broken one in each attempt.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def with_connections(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function that is not async. Its connections belong to this thread."""
    _close_old()
    try:
        result = function(*args, **kwargs)
    except BaseException:
        for each in _unused():  # a thread ends after a failure
            each.close()
        raise
    _close_old()
    return result


def uses_django() -> bool:
    """Whether this process has imported Django's databases."""
    return "django.db" in sys.modules


async def close_broken_connections() -> None:
    """Prepare the call of an async function. All of them share the connections in the thread of `sync_to_async`."""
    if _connections() is not None:
        from asgiref.sync import sync_to_async

        await sync_to_async(_close_broken)()


def forget_connections() -> list[Any]:
    """After a fork: let Django open new connections and pools. Returns the parent's, which must not be deleted."""
    connections = _connections()
    inherited = connections.all(initialized_only=True) if connections else []
    for each in inherited:
        del connections[each.alias]
    postgresql = getattr(sys.modules.get("django.db.backends.postgresql.base"), "DatabaseWrapper", None)
    pools = getattr(postgresql, "_connection_pools", {})
    inherited = [*inherited, *pools.values()]
    pools.clear()
    return inherited


def _close_old() -> None:
    for each in _unused():
        each.health_check_enabled = True  # Django then checks it before the first query of the next call
        each.close_if_unusable_or_obsolete()


def _close_broken() -> None:
    for each in _unused():
        each.health_check_enabled = True
        each.health_check_done = False
        if each.errors_occurred:  # others may be in use by another call
            each.close_if_unusable_or_obsolete()


def _unused() -> list[Any]:
    """The open connections of this thread. A test may have begun a transaction in one, which stays as it is."""
    connections = _connections()
    return [each for each in connections.all(initialized_only=True) if not each.in_atomic_block] if connections else []


def _connections() -> Any:
    """Django's connections, or None if this process does not use Django with a database."""
    django = sys.modules.get("django.db")
    conf = sys.modules.get("django.conf")
    return django.connections if django is not None and conf is not None and conf.settings.configured else None
