"""Lets our own statements share a connection to PostgreSQL if the engine has a `NullPool`, as is usual behind a pooler.

Otherwise, a relay that polls would log in 50 times a second.
"""

import contextlib
from collections import deque
from collections.abc import Callable

from sqlalchemy import Connection, Engine

from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.drivers import is_idle
from redbroker.features.outbox.obstacles import may_keep_unpooled
from redbroker.features.outbox.own_transactions import call_or_discard
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from redbroker.features.outbox.with_sqlalchemy.internals import forget_prepared_statements


class KeptConnection:
    """Keeps a connection between calls, until `close`. With an async engine, its methods must run in a greenlet.

    A call takes the connection out while it runs. So one that hangs in its thread shares it with no later call.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._idle = deque[Connection]()
        self._may_keep: bool | None = None  # None until the database was asked
        self._is_closed = False

    def call[T](self, function: Callable[[SqlConnection], T]) -> T:
        """Call a function with the connection, which is discarded if it raises. Return its result."""

        def check_and_call(connection: SqlConnection) -> T:
            if self._may_keep is None:
                self._may_keep = may_keep_unpooled(connection)
            return function(connection)

        with contextlib.ExitStack() as cleanup:
            db = cleanup.enter_context(self._take())
            result = call_or_discard(SqlalchemyConnection(db), check_and_call)
            if self._may_keep and _prepare_reuse(db):
                cleanup.pop_all()
                self._idle.append(db)
        if self._is_closed:  # meanwhile, by another thread
            self.close()
        return result

    def close(self) -> None:
        """Close the connection. One that is in use follows when its call ends."""
        self._is_closed = True
        with contextlib.suppress(IndexError):
            while self._idle:
                self._idle.pop().close()

    def _take(self) -> Connection:
        with contextlib.suppress(IndexError):
            return self._idle.pop()
        return self._engine.connect()


def _prepare_reuse(db: Connection) -> bool:
    """Make a connection behave like a new one, and return whether that is possible.

    A pooler may lose prepared statements after each transaction. With a `NullPool`, the engine need not allow for that.
    """
    if db.invalidated or db.in_transaction():
        return False
    return is_idle(db.connection.driver_connection, "postgresql") and forget_prepared_statements(db)
