"""Runs our own statements in a thread, on the connection that Django has for that thread."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.connector import CLOSE_S, Claim, Connector
from redbroker.features.outbox.own_transactions import call_or_discard
from redbroker.features.outbox.with_django.connection import DjangoConnection

if TYPE_CHECKING:
    from psycopg_pool import ConnectionPool


class DjangoConnector(Connector):
    """Its thread stays connected until `release`, unless the connection is from a pool and so is needed by others.

    The relay keeps its connection for good, unless it is the only one of a pool. So it need not queue behind handlers.
    """

    def __init__(self, alias: str, *, is_for_relay: bool) -> None:
        super().__init__()
        self._alias = alias
        self._is_for_relay = is_for_relay

    async def call[T](self, function: Callable[[SqlConnection], T]) -> T:
        def call_in_thread() -> T:
            result = call_or_discard(DjangoConnection(connections[self._alias]), function)
            if not self._keeps_connection():
                self._disconnect()
            return result

        return await self._run_in_thread(call_in_thread)

    def prepare_claims(self) -> bool:
        """Return whether the pool has only one connection. Of a larger pool, the relay keeps one."""
        return get_pool_limit(self._alias) == 1

    async def call_with_claim[T](self, function: Callable[[SqlConnection], T], claim: Claim) -> T:
        def connect_and_call(connection: SqlConnection) -> T:
            _connect(connections[self._alias], claim)
            return function(connection)

        return await self.call(connect_and_call)

    @property
    def needs_release(self) -> bool:
        return not self._is_for_relay and connections[self._alias].vendor == "postgresql" and self._keeps_connection()

    async def release(self) -> None:
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_S):
                await self._threads.run(self._disconnect)

    def _keeps_connection(self) -> bool:
        pool_limit = get_pool_limit(self._alias)
        if self._is_for_relay:
            return pool_limit != 1
        return pool_limit is None

    def _disconnect(self) -> None:
        db = connections[self._alias]
        if not db.in_atomic_block:  # a test's transaction must stay open
            db.close()


def get_pool_limit(alias: str) -> int | None:
    """Return the size limit of the pool that this thread uses for a database, or None if it uses none."""
    pool = _get_pool(connections[alias])
    return None if pool is None else pool.max_size


def _get_pool(db: BaseDatabaseWrapper) -> ConnectionPool | None:
    return getattr(db, "pool", None)  # only the backend for PostgreSQL has it


def _connect(db: BaseDatabaseWrapper, claim: Claim) -> None:
    """Connect this thread to a database with a pool of one: outside of the pool, if the claim allows it."""
    if db.connection is not None:
        return
    shared_settings = connections.settings[db.alias]
    if claim.may_open:
        db.settings_dict = shared_settings | {"OPTIONS": shared_settings["OPTIONS"] | {"pool": False}}
        with contextlib.suppress(Exception):  # if the database is away, the pool reports that
            db.ensure_connection()
            return
        claim.may_open = False
    db.settings_dict = shared_settings
    began_s = time.monotonic()
    pool = _get_pool(db)
    claim.found_pool_full = pool is not None and not pool.get_stats()["pool_available"]
    db.ensure_connection()
    claim.waited_s = time.monotonic() - began_s
