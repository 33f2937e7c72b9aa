"""Closes Django's database connections that are broken or too old, around each call of a handler.

Django does this at the start and end of each web request. Without it, a handler would get a broken connection again and
again after the database was restarted. The first query of a call also checks the connection, as CONN_HEALTH_CHECKS does
in web requests: each thread has its own, so a job could otherwise find a broken one in each attempt.
"""

import asyncio
import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.base.periodic import repeat

if TYPE_CHECKING:
    from django.db.utils import ConnectionHandler

log = logging.getLogger(__name__)

CLOSE_INTERVAL_S = 1.0
CLOSE_TIMEOUT_S = 2.0
IN_FAILED_TRANSACTION = 3
"""A status of a connection in libpq."""


def call_with_connections(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a synchronous function, and close this thread's broken or old Django connections before and after it.

    If it raises, all of them are closed. Without Django, this only calls the function.
    """
    _close_old()
    try:
        result = function(*args, **kwargs)
    except BaseException:
        # A handler thread ends after a failed call, so its connections would never be used or closed again.
        _close_all()
        raise
    _close_old()
    return result


def uses_django() -> bool:
    """Return whether this process has imported `django.db`."""
    return "django.db" in sys.modules


class SharedConnections:
    """The connections in the thread of `sync_to_async`, which all async functions of the process share.

    Working ones are closed only while no such function runs, because it may have an open cursor. They are not closed
    after each call: connecting again would hold up the only thread.
    """

    def __init__(self) -> None:
        self._running_count = 0
        self._ended_count = 0

    async def begin_call(self) -> None:
        """Close broken connections before the call of an async function. If this returns, `end_call` must follow."""
        if _get_connections() is not None:
            from asgiref.sync import sync_to_async

            await sync_to_async(_close_broken)()
        self._running_count += 1

    def end_call(self) -> None:
        """Note that an async function needs the connections no more."""
        self._running_count -= 1
        self._ended_count += 1

    async def keep_closing_old(self) -> None:
        """Close the connections that are older than CONN_MAX_AGE soon after calls have ended. Runs until cancelled."""
        seen_count = 0

        async def close_old() -> None:
            nonlocal seen_count
            if self._ended_count != seen_count and not self._running_count:  # calls have ended since, and none runs
                seen_count = self._ended_count
                await self._close_unless_used(_close_old)

        await repeat("The closing of Django's connections", close_old, CLOSE_INTERVAL_S)

    async def close_all(self) -> None:
        """Close the connections of any age when an app stops. Django could not drop a test database otherwise."""
        if self._ended_count:
            await self._close_unless_used(_close_all)

    async def _close_unless_used(self, close: Callable[[], None]) -> None:
        """Call `close` in the shared thread if no async function runs by then. Give up if that thread is blocked."""
        if _get_connections() is None:
            return
        from asgiref.sync import sync_to_async

        def close_if_idle() -> None:
            if not self._running_count:
                close()

        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await sync_to_async(close_if_idle)()
        except Exception as error:  # no reason to stop the app: the next call checks the connections again
            log.debug("Django's connections were not closed: %r", error)


SHARED_CONNECTIONS = SharedConnections()


def forget_connections() -> list[Any]:
    """Make Django open new connections and pools after a fork, and return those of the parent.

    The caller must keep a reference to the returned objects. If they were garbage collected, they would close the
    connections that the parent still uses.
    """
    connections = _get_connections()
    inherited: list[object] = []
    if connections is not None:
        for connection in connections.all(initialized_only=True):
            inherited.append(connection)
            del connections[connection.alias]
    postgresql = getattr(sys.modules.get("django.db.backends.postgresql.base"), "DatabaseWrapper", None)
    pools = getattr(postgresql, "_connection_pools", {})
    inherited = [*inherited, *pools.values()]
    pools.clear()
    return inherited


def mark_failed_transactions() -> None:
    """Make each `atomic()` of this thread roll back if PostgreSQL has aborted it, as after a cancelled query.

    Django would otherwise take the end of the block for a commit, and call the functions of `on_commit`.
    """
    if "django.db.backends.postgresql.base" not in sys.modules:  # Django may even be half imported
        return
    connections = _get_connections()
    for connection in connections.all(initialized_only=True) if connections else []:
        is_in_transaction = connection.vendor == "postgresql" and connection.in_atomic_block and connection.connection
        if is_in_transaction and connection.connection.info.transaction_status == IN_FAILED_TRANSACTION:
            connection.set_rollback(True)


def is_in_test_case(connection: Any) -> bool:
    """Return whether a connection is in the transaction of a `TestCase`, which never commits."""
    return any(getattr(block, "_from_testcase", False) for block in getattr(connection, "atomic_blocks", ()))


def _close_all() -> None:
    """Close the idle connections of this thread."""
    for connection in _list_idle_connections():
        connection.close()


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


def _get_connections() -> ConnectionHandler | None:
    """Return Django's connections, or None if this process does not use Django with a database."""
    if not uses_django():
        return None
    import django.conf
    import django.db

    return django.db.connections if django.conf.settings.configured else None
