"""A database of Django, which an outbox or inbox names by its alias."""

import contextlib
import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import django.db
from django.conf import settings
from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from redbroker.app.calls.threads import Threads
from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.connector import Connector
from redbroker.features.outbox.database import Database
from redbroker.features.outbox.open_transaction import OpenTransaction
from redbroker.features.outbox.table_schema import TableSchema
from redbroker.features.outbox.with_django.connection import DjangoConnection, prepare_connection
from redbroker.features.outbox.with_django.connector import DjangoConnector, get_pool_limit
from redbroker.features.outbox.with_django.open_transaction import open_atomic_block
from redbroker.features.outbox.with_django.refusal import find_refusal
from redbroker.settings.config import SettingsError


class DjangoDatabase(Database):
    """It can be created before Django has its settings, because it looks the alias up only when it is used."""

    is_django = True

    def __init__(self, alias: str) -> None:
        super().__init__(alias, TableSchema(self._open_new_connection, translated_schema=None))
        self._alias = alias
        _prepare_connections(alias)

    @property
    def dialect(self) -> str:
        return connections[self._alias].vendor

    @property
    def pool_limit(self) -> int | None:
        return get_pool_limit(self._alias)

    def check_supported(self) -> None:
        if settings.configured and self._alias in connections and (refusal := find_refusal(self._alias)):
            raise SettingsError(refusal)

    def create_connector(self, *, is_for_relay: bool) -> Connector:
        return DjangoConnector(self._alias, is_for_relay=is_for_relay)

    async def connect_driver(self, threads: Threads) -> Any:
        return await threads.run(self._connect_driver)

    async def drop_pooled_connections(self) -> None:
        """Do nothing: the connection of a thread is closed after each failed call anyway."""

    def open_transaction(self, handler_name: str) -> AbstractContextManager[OpenTransaction]:
        return open_atomic_block(self._alias, handler_name)

    def call_in_transaction[T](self, db: Any, function: Callable[[SqlConnection], T]) -> T:
        """Call a function with `db`. Raises unless that is the connection to this database, within a transaction."""
        if getattr(db, "alias", None) != self._alias:
            raise TypeError(f"The first argument is wrong. Fix: pass django.db.connections[{self._alias!r}].")
        if db is django.db.connection:  # this proxy searches for the thread's connection again for each attribute
            db = connections[self._alias]
        if db.get_autocommit():
            raise RuntimeError("No transaction is open. Fix: call this within `with transaction.atomic():`.")
        return function(DjangoConnection(db))

    def run_in_test_transaction(self, sql: str, *arguments: Any) -> Rows:
        """Run a statement on the connection of this thread. A `TestCase` never commits, so no other sees its rows."""
        with transaction.atomic(using=self._alias):
            rows: Rows = self.run_in_transaction(connections[self._alias], list, sql, *arguments)
        return rows

    def _connect_driver(self) -> Any:
        db: Any = connections.create_connection(self._alias)  # only the classes of the backends declare `Database`
        return db.Database.connect(**db.get_connection_params())

    @contextlib.contextmanager
    def _open_new_connection(self, _current: SqlConnection) -> Iterator[SqlConnection]:
        with contextlib.closing(connections.create_connection(self._alias)) as db:
            yield DjangoConnection(db)


@functools.cache
def _prepare_connections(alias: str) -> None:
    """Prepare this thread's connection to a database, and each one that connects from now on."""

    def prepare(connection: BaseDatabaseWrapper, **_: object) -> None:
        if connection.alias == alias:
            prepare_connection(connection)

    connection_created.connect(prepare, weak=False)
    if settings.configured:
        for connection in connections.all(initialized_only=True):
            prepare(connection)
