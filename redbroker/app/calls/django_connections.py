"""Closes Django's database connections that are broken or too old, around each call of a handler.

Django does this at the start and end of each web request. Without it, a handler would get a broken connection again and
again after the database was restarted. The first query of a call also checks the connection, as CONN_HEALTH_CHECKS does
in web requests: each thread has its own, so a job could otherwise find a broken one in each attempt.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def call_with_connections(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a synchronous function, and close this thread's broken or old Django connections before and after it.

    If it raises, all of them are closed. Without Django, this only calls the function.
    """
    _close_old()
    try:
        result = function(*args, **kwargs)
    except BaseException:
        # A handler thread ends after a failed call, so its connections would never be used or closed again.
        for connection in _list_idle_connections():
            connection.close()
        raise
    _close_old()
    return result


def uses_django() -> bool:
    """Return whether this process has imported `django.db`."""
    return "django.db" in sys.modules


async def close_broken_connections() -> None:
    """Close Django's broken connections before the call of an async function.

    All async functions share the connections in the thread of `sync_to_async`, so this runs there.
    """
    if _get_connections() is not None:
        from asgiref.sync import sync_to_async

        await sync_to_async(_close_broken)()


def forget_connections() -> list[Any]:
    """Make Django open new connections and pools after a fork, and return those of the parent.

    The caller must keep a reference to the returned objects. If they were garbage collected, they would close the
    connections that the parent still uses.
    """
    connections = _get_connections()
    inherited = connections.all(initialized_only=True) if connections else []
    for connection in inherited:
        del connections[connection.alias]
    postgresql = getattr(sys.modules.get("django.db.backends.postgresql.base"), "DatabaseWrapper", None)
    pools = getattr(postgresql, "_connection_pools", {})
    inherited = [*inherited, *pools.values()]
    pools.clear()
    return inherited


def _close_old() -> None:
    """Close the idle connections of this thread that are broken or too old."""
    for connection in _list_idle_connections():
        connection.health_check_enabled = True  # Django then checks it before the first query of the next call
        connection.close_if_unusable_or_obsolete()


def _close_broken() -> None:
    """Close this thread's connections that are in no transaction, have had an error, and are unusable or too old.

    All others are flagged, so that Django checks their health before the next query.
    """
    for connection in _list_idle_connections():
        connection.health_check_enabled = True
        connection.health_check_done = False
        if connection.errors_occurred:  # a connection without errors may be in use by another async call
            connection.close_if_unusable_or_obsolete()


def _list_idle_connections() -> list[Any]:
    """Return the open connections of this thread that are not in a transaction.

    A connection in a transaction must stay open: Django's tests, for example, run within one.
    """
    connections = _get_connections()
    if not connections:
        return []
    return [connection for connection in connections.all(initialized_only=True) if not connection.in_atomic_block]


def _get_connections() -> Any:
    """Return Django's connections, or None if this process does not use Django with a database."""
    django_db = sys.modules.get("django.db")
    django_conf = sys.modules.get("django.conf")
    if django_db is None or django_conf is None or not django_conf.settings.configured:
        return None
    return django_db.connections
