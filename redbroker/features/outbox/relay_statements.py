"""Runs the statements of the relay, so that they do not queue behind handlers that fill the application's pool.

With SQLAlchemy, the relay goes first: see `pool_priority`. With Django, its thread keeps a connection, unless that is
the only one of a pool.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

from redbroker.client.config import warn_once
from redbroker.features.outbox.database import CLOSE_S, Database, Statements
from redbroker.features.outbox.obstacles import has_spare_connection
from redbroker.features.outbox.pool_priority import CLAIM, Claim, PoolPriority, install_priority
from redbroker.features.outbox.sqlalchemy_internals import describe_sqlalchemy, get_pool_limit, is_unknown_pool

log = logging.getLogger(__name__)

CHECK_S = 5.0
"""How often the relay asks whether a connection is spare, while the pool is full."""
LONG_WAIT_S = 5.0
LOG_S = 300.0
POOL_IS_FULL = (
    "The outbox has waited %.0f s for a connection, so its events are late: all connections of the pool are in use, and"
    " it cannot open another one. Fix: enlarge the pool, or run fewer handlers at once."
)
UNKNOWN_POOL = (
    "RedBroker does not know how this pool of {library} works. So while the pool is full, the relay of the outbox waits"
    " for a connection like a handler, and events are late. Fix: upgrade RedBroker, or keep the pool larger than the"
    " number of handlers that run at once."
)


class RelayStatements(Statements):
    """Runs statements one at a time, also while the pool has no free connection."""

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self._priority: PoolPriority | None = None
        self._has_spare = False
        self._is_check_due = False
        self._checked_s = -math.inf
        self._logged_s = -math.inf

    async def close(self) -> None:
        """Give up the connection that the relay keeps, and end the threads."""
        if self._priority is not None:
            with contextlib.suppress(Exception):
                async with asyncio.timeout(CLOSE_S):
                    if self._database.source.dialect.is_async:
                        await import_module("sqlalchemy.util").greenlet_spawn(self._priority.end_turns)
                    else:
                        await self._threads.run(self._priority.end_turns)
        await super().close()

    async def _call[T](self, function: Callable[[Any], T]) -> T:
        source = self._database.source
        if self._database.is_django:
            if _get_django_pool_limit(source) != 1:
                return await super()._call(function)
        elif is_unknown_pool(source.pool):
            _warn_of_unknown_pool()
            return await super()._call(function)
        elif get_pool_limit(source.pool) is None:
            return await super()._call(function)
        else:
            self._priority = install_priority(source)  # each time, because `dispose` replaces the pool
        if self._is_check_due:
            await self._check_spare()
        return await self._call_with_claim(function)

    async def _check_spare(self) -> None:
        """Ask whether the relay may open a connection beyond the pool. Without an answer, it may not."""
        try:
            self._has_spare = await self._call_with_claim(lambda db: has_spare_connection(self._database, db))
        except Exception as error:
            log.debug("Whether the database has a spare connection is unknown: %s", error)
            self._has_spare = False
        self._is_check_due = False
        self._checked_s = time.monotonic()

    async def _call_with_claim[T](self, function: Callable[[Any], T]) -> T:
        claim = Claim(may_open=self._has_spare)
        began_s = time.monotonic()
        has_connected = False

        def call_connected(db: Any) -> T:
            nonlocal has_connected
            if self._database.is_django:
                _connect_django(db, claim)
            has_connected = True
            CLAIM.set(None)  # a hook of the application may take a connection too
            return function(db)

        token = CLAIM.set(claim)
        try:
            result = await super()._call(call_connected)
        finally:
            with contextlib.suppress(ValueError):  # if Python garbage collects this coroutine in another context
                CLAIM.reset(token)
            self._has_spare = claim.may_open
            if claim.found_pool_full:
                self._warn_of_long_wait(claim.waited_s if has_connected else time.monotonic() - began_s)
        if self._priority is not None and self._priority.has_missed(claim, self._database.source):
            _warn_of_unknown_pool()
        # Only after a success, so that an outage does not count as the answer.
        if claim.found_pool_full or self._checked_s == -math.inf:
            self._is_check_due = time.monotonic() - self._checked_s >= CHECK_S
        return result

    def _keeps_django_connection(self, db: Any) -> bool:
        return _get_django_pool_limit(db.alias) != 1

    def _warn_of_long_wait(self, waited_s: float) -> None:
        if waited_s >= LONG_WAIT_S and time.monotonic() - self._logged_s >= LOG_S:
            self._logged_s = time.monotonic()
            log.warning(POOL_IS_FULL, waited_s)


def _warn_of_unknown_pool() -> None:
    warn_once(UNKNOWN_POOL.format(library=describe_sqlalchemy()))


def _get_django_pool_limit(alias: str) -> int | None:
    """Return the size limit of the pool that this thread uses for a database of Django, or None if it uses none."""
    pool = getattr(import_module("django.db").connections[alias], "pool", None)
    return None if pool is None else int(pool.max_size)


def _connect_django(db: Any, claim: Claim) -> None:
    """Connect this thread to a database of Django with a pool of one: outside of the pool, if the claim allows it."""
    if db.connection is not None:
        return
    shared_settings = import_module("django.db").connections.settings[db.alias]
    if claim.may_open:
        db.settings_dict = shared_settings | {"OPTIONS": shared_settings["OPTIONS"] | {"pool": False}}
        with contextlib.suppress(Exception):  # if the database is away, the pool reports that
            db.ensure_connection()
            return
        claim.may_open = False
    db.settings_dict = shared_settings
    began_s = time.monotonic()
    claim.found_pool_full = not db.pool.get_stats()["pool_available"]
    db.ensure_connection()
    claim.waited_s = time.monotonic() - began_s
