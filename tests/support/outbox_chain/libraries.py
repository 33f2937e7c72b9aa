"""Transactions of SQLAlchemy and Django behind one interface, so that the users' code is written once."""

import asyncio
import inspect
import time
import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from tests.support.outbox_service import django_database

SQLITE_TIMEOUT_S = 60


class Transaction:
    """An open transaction, for synchronous code. `db` is what users pass to the outbox and the inbox.

    With an async driver, that code runs in a greenlet of SQLAlchemy, from which it can await.
    """

    def __init__(self, db: Any) -> None:
        self.db = db
        self._is_django = hasattr(db, "vendor")
        self._is_async = hasattr(db, "run_sync")

    def resolve(self, result: Any) -> Any:
        """Return the result of a call that got `db`. Await it if necessary."""
        return await_only(result) if inspect.isawaitable(result) else result

    def execute(self, sql: str) -> None:
        if self._is_django:
            with self.db.cursor() as cursor:
                cursor.execute(sql)
        else:
            self.resolve(self.db.execute(sa.text(sql)))

    def begin_savepoint(self) -> AbstractContextManager[Any]:
        if self._is_django:
            from django.db import transaction

            return transaction.atomic()
        session = self.db.sync_session if self._is_async else self.db
        return session.begin_nested()

    def sleep(self, seconds: float) -> None:
        if self._is_async:
            await_only(asyncio.sleep(seconds))
        else:
            time.sleep(seconds)


class Library:
    """A service's access to its database. `source` is what users pass to `app.outbox` and `app.inbox`."""

    def __init__(self, name: str, url: sa.URL, *, has_pgbouncer: bool) -> None:
        self._is_django = name == "django"
        self.is_async = url.get_dialect().is_async
        self.source = _configure_django(url) if self._is_django else _create_engine(url, has_pgbouncer=has_pgbouncer)

    async def run_transaction(self, work: Callable[[Transaction], None]) -> None:
        """Call `work` in a new transaction. Commit it, unless `work` raises."""
        if self.is_async:
            async with AsyncSession(self.source) as db, db.begin():
                await db.run_sync(lambda _: work(Transaction(db)))
        else:
            await asyncio.to_thread(self._run_in_thread, work)

    def _run_in_thread(self, work: Callable[[Transaction], None]) -> None:
        if not self._is_django:
            with Session(self.source) as db, db.begin():
                work(Transaction(db))
            return
        from django.db import close_old_connections, connection, transaction

        close_old_connections()  # as before each request
        with transaction.atomic():
            work(Transaction(connection))


def _configure_django(url: sa.URL) -> str:
    import django
    from django.conf import settings

    database = {**django_database(url), "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}
    if url.get_backend_name() == "sqlite":
        database["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": SQLITE_TIMEOUT_S}
    settings.configure(DATABASES={"default": database}, LOGGING_CONFIG=None)
    django.setup()
    return "default"


def _create_engine(url: sa.URL, *, has_pgbouncer: bool) -> Any:
    """Return an engine with the defaults of SQLAlchemy, and with what its manual prescribes for PgBouncer."""
    options: dict[str, Any] = {"pool_pre_ping": True}
    if url.get_backend_name() == "sqlite":
        options["connect_args"] = {"timeout": SQLITE_TIMEOUT_S}
    elif has_pgbouncer and url.get_driver_name() == "asyncpg":
        options = {"poolclass": sa.NullPool}
        options["connect_args"] = {
            "prepared_statement_name_func": lambda: f"statement_{uuid.uuid4().hex}",
            "prepared_statement_cache_size": 0,
            "statement_cache_size": 0,
        }
    elif has_pgbouncer and url.get_driver_name() != "psycopg2":
        options["connect_args"] = {"prepare_threshold": None}
    create = create_async_engine if url.get_dialect().is_async else sa.create_engine
    return create(url, **options)
