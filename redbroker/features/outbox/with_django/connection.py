"""Runs statements on a connection of Django."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from redbroker.app.calls.django_connections import is_in_test_case
from redbroker.features.outbox.connection import Execute, Rows, SqlConnection
from redbroker.features.outbox.dialects import execute
from redbroker.features.outbox.drivers import count_with_cursor, read_cursor
from redbroker.features.outbox.other_writes import find_handler_connection, is_write, note_thread_write, refuse_write
from redbroker.features.outbox.own_transactions import run_between_begin_and_commit

UNDOCUMENTED = ("needs_rollback", "execute_wrappers", "queries_logged", "wrap_database_errors")
"""Without these attributes of its connections, all statements go through Django."""
BESIDE_HANDLER = (
    "Another thread writes for a handler with inbox=. It has its own connection, and not ctx.db, so each attempt would"
    " write again. Fix: return the result to the handler, and write it there. For changes that must stay if the handler"
    " fails, use a second alias in DATABASES."
)


class DjangoConnection(SqlConnection):
    """Wraps what `django.db.connections[alias]` returns. It belongs to one thread."""

    parameter_style = "format"
    is_async = False

    def __init__(self, db: BaseDatabaseWrapper) -> None:
        self._db = db
        self.dialect = db.vendor

    @property
    def unwrapped(self) -> BaseDatabaseWrapper:
        return self._db

    @property
    def driver(self) -> Any:
        return self._db.connection

    @property
    def translated_schema(self) -> None:
        return None

    def fetch_rows(self, sql: str, arguments: Sequence[Any]) -> Rows:
        with self._db.cursor() as cursor:
            cursor.execute(sql, arguments)
            return read_cursor(cursor)

    def change_rows(self, sql: str, arguments: Sequence[Any]) -> int:
        with self._db.cursor() as cursor:
            cursor.execute(sql, arguments)
            return int(cursor.rowcount)

    def open_driver_cursor(self) -> Any:
        return self._db.cursor().cursor

    def run_and_commit(self, execute_in_schema: Execute[Rows], sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement, commit it, and return its rows. The transaction of a test stays open."""
        if self._db.in_atomic_block:
            return execute_in_schema(self, sql, arguments)
        if not self._db.get_autocommit():
            self._db.set_autocommit(True)
        if self.dialect == "postgresql":
            return run_between_begin_and_commit(self, execute_in_schema, sql, arguments)
        return execute(self, sql, arguments)

    def discard(self) -> None:
        """Close the connection for good, unless it has the transaction of a test."""
        if self._db.in_atomic_block:
            return
        if self.dialect == "postgresql" and self.driver is not None:
            self.driver.close()  # Django's `close` alone would return it to its pool, if there is one
        self._db.close()

    def can_count_rows(self) -> bool:
        return self._db.get_autocommit()

    def count_rows(self, query: str) -> int:
        return count_with_cursor(self.driver, query)

    def has_foreign_pool(self) -> bool:
        return False

    def may_be_bypassed(self) -> bool:
        is_known_version = all(hasattr(self._db, name) for name in UNDOCUMENTED)
        return is_known_version and not self._db.needs_rollback

    def has_statement_hooks(self) -> bool:
        """Return whether Django logs its queries, or has another wrapper than those of this module."""
        wrapper_modules = {getattr(wrapper, "__module__", None) for wrapper in self._db.execute_wrappers}
        is_patched = hasattr(CursorWrapper.execute, "__wrapped__")  # as by Sentry
        return bool(is_patched or self._db.queries_logged or wrapper_modules - {__name__})

    def convert_errors(self, sql: str) -> AbstractContextManager[object]:
        return self._db.wrap_database_errors

    def call_before_statements(self, check: Callable[[], None]) -> AbstractContextManager[object]:
        def check_and_run(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            check()
            return run(*args, **kwargs)

        return self._db.execute_wrapper(check_and_run)

    def show_statements(self, look: Callable[[str], None]) -> AbstractContextManager[object]:
        def look_and_run(run: Callable[..., Any], sql: object, *args: Any, **kwargs: Any) -> Any:
            look(str(sql))
            return run(sql, *args, **kwargs)

        return self._db.execute_wrapper(look_and_run)

    def call_at_commit(self, callback: Callable[[], None]) -> None:
        if self._db.in_atomic_block and not is_in_test_case(self._db):  # a test may count the callbacks
            self._db.on_commit(callback)

    def list_commit_callbacks(self) -> Iterable[object]:
        entries = getattr(self._db, "run_on_commit", ())  # it is not documented
        return (callback for _, callback, *_ in reversed(entries))

    def is_transaction_intact(self) -> bool:
        return not getattr(self._db, "closed_in_transaction", False)


def prepare_connection(db: BaseDatabaseWrapper) -> None:
    """Prepare a connection of the application to the database of an outbox or inbox. It may be prepared already."""
    # The relay writes in the background. A deferred transaction that has read cannot wait for that, and fails at once.
    if db.vendor == "sqlite" and not db.settings_dict["OPTIONS"].get("transaction_mode"):
        vars(db)["transaction_mode"] = "IMMEDIATE"
    wrappers = getattr(db, "execute_wrappers", [])
    if _refuse_write_beside_handler not in wrappers:
        wrappers.insert(0, _refuse_write_beside_handler)  # an open `execute_wrapper` block removes the last one


def _refuse_write_beside_handler(run: Callable[..., Any], sql: str, arguments: Any, many: bool, context: Any) -> Any:
    db = context["connection"]

    def writes_beside(handler_db: object) -> bool:
        return handler_db is not db and getattr(handler_db, "alias", None) == db.alias and is_write(sql)

    if writes_beside(find_handler_connection()):
        refuse_write(BESIDE_HANDLER)
    note_thread_write(writes_beside)
    return run(sql, arguments, many, context)
