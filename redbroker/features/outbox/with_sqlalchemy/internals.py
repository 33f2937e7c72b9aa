"""Uses the parts of SQLAlchemy's sessions, connections and pools that it does not publish.

Any version can change them. That must neither count as the failure of a handler, nor end a guard in silence. So each
function has a slower way without the private name, or reports that there is none.
"""

import contextlib
import inspect
import logging
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import sqlalchemy
from sqlalchemy import Connection, Dialect, Pool, QueuePool, event
from sqlalchemy.orm import Mapper, Session, SessionTransaction, mapperlib
from sqlalchemy.pool import ConnectionPoolEntry

log = logging.getLogger(__name__)

AfterStatement = Callable[[], None]
BeforeStatement = Callable[[], AfterStatement | None]
GetEntry = Callable[..., ConnectionPoolEntry]
PutEntry = Callable[..., None]
USES_EVENTS = "%s has changed its private methods, so inbox= uses its events, which are slower."
POOL_NAMES = ("_pool", "_max_overflow", "_create_connection", "_do_return_conn")

_wrappers = weakref.WeakKeyDictionary[Dialect, "_Wrappers"]()
"""By an engine's dialect object, which its copies with other options share."""
_begun_connections = weakref.WeakKeyDictionary[SessionTransaction, list[weakref.ref[Connection]]]()
"""The connections of the outermost transactions of sessions, if SQLAlchemy does not show them."""


def describe_sqlalchemy() -> str:
    """Return the library's name and version."""
    return f"SQLAlchemy {sqlalchemy.__version__}"


def is_flushing(session: Session) -> bool:
    """Return whether a synchronous session is within `flush`, which calls the application's events."""
    if hasattr(session, "_flushing"):
        return session._flushing
    flush_code = Session.flush.__code__
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code is flush_code and frame.f_locals.get("self") is session:
            return True
        frame = frame.f_back
    return False


@contextlib.contextmanager
def as_if_flushing(session: Session) -> Iterator[None]:
    """Within the block, the `get_bind` of a session that routes by `_flushing` returns its engine for writes."""
    if not hasattr(session, "_flushing"):
        yield
        return
    was_flushing = session._flushing
    session._flushing = True
    try:
        yield
    finally:
        session._flushing = was_flushing


def get_open_transaction(session: Session) -> SessionTransaction:
    """Return the outermost transaction of a session that has opened a connection."""
    transaction = session.get_transaction()
    assert transaction is not None
    return transaction


def note_connection(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    """Remember a connection for `list_connections`, if that needs it. It is a listener for `after_begin`."""
    if not hasattr(transaction, "_connections"):
        _begun_connections.setdefault(get_open_transaction(session), []).append(weakref.ref(connection))


def list_connections(session: Session) -> list[Connection]:
    """Return the connections that the transaction of a session has opened, each once."""
    transaction = session.get_transaction()
    if not transaction:
        return []
    if hasattr(transaction, "_connections"):
        connections = [connection for connection, *_ in transaction._connections.values()]
    else:
        references = _begun_connections.get(transaction, ())
        connections = [connection for reference in references if (connection := reference()) is not None]
    return list(dict.fromkeys(connections))


def list_mappers() -> list[Mapper[Any]]:
    """Return the mappers of all models in this process, or none if SQLAlchemy does not show them."""
    list_registries = getattr(mapperlib, "_all_registries", list)
    return [mapper for registry in list_registries() for mapper in registry.mappers]


@dataclass(slots=True)
class _Wrappers:
    """What the wrappers of private methods have seen on the connections of one engine.

    Until a wrapper was called, each connection also gets a listener. That acts only if the wrapper has not.
    """

    have_seen_statement: bool = False
    have_seen_commit: bool = False
    has_logged_failure: bool = False

    def log_failure(self) -> None:
        """Log once that a listener must do the work of a wrapper."""
        if not self.has_logged_failure:
            self.has_logged_failure = True
            log.info(USES_EVENTS, describe_sqlalchemy())


def call_around_statements(connection: Connection, before: BeforeStatement) -> None:
    """Call `before` before each statement of this `Connection`. If it returns a function, call that after a success.

    That does not return to the pool. Adding a listener to each connection takes about as long as a statement, so this
    wraps a private method where it can.
    """
    wrappers = _wrappers.setdefault(connection.dialect, _Wrappers())
    if hasattr(connection, "_execute_context"):
        _wrap_statements(connection, before, wrappers)
    if wrappers.have_seen_statement:
        return
    after_by_cursor: dict[int, AfterStatement | None] = {}

    def call_before(_connection: Connection, cursor: object, *_: object) -> None:
        if not wrappers.have_seen_statement:
            wrappers.log_failure()
            after_by_cursor[id(cursor)] = before()

    def call_after(_connection: Connection, cursor: object, *_: object) -> None:
        if after := after_by_cursor.pop(id(cursor), None):
            after()

    event.listen(connection, "before_cursor_execute", call_before)
    event.listen(connection, "after_cursor_execute", call_after)


def call_before_commit(connection: Connection, callback: Callable[[], None]) -> None:
    """Call a function before each commit of this `Connection`. If it raises, the connection does not commit."""
    wrappers = _wrappers.setdefault(connection.dialect, _Wrappers())
    if hasattr(connection, "_commit_impl"):
        _wrap_commit(connection, callback, wrappers)
    if wrappers.have_seen_commit:
        return

    def call_before(_connection: Connection) -> None:
        if not wrappers.have_seen_commit:
            wrappers.log_failure()
            callback()

    event.listen(connection, "commit", call_before)


def _wrap_statements(connection: Connection, before: BeforeStatement, wrappers: _Wrappers) -> None:
    execute = connection._execute_context

    def call_and_execute(*args: Any, **kwargs: Any) -> Any:
        wrappers.have_seen_statement = True
        after = before()
        result = execute(*args, **kwargs)
        if after is not None:
            after()
        return result

    vars(connection).update(_execute_context=call_and_execute)


def _wrap_commit(connection: Connection, callback: Callable[[], None], wrappers: _Wrappers) -> None:
    commit = connection._commit_impl

    def call_and_commit(*args: Any, **kwargs: Any) -> Any:
        wrappers.have_seen_commit = True
        callback()
        return commit(*args, **kwargs)

    vars(connection).update(_commit_impl=call_and_commit)


def can_raise_as_own_error(connection: Connection) -> bool:
    """Return whether `raise_as_own_error` works."""
    return hasattr(connection, "_handle_dbapi_exception")


def raise_as_own_error(connection: Connection, error: BaseException, sql: str) -> None:
    """Treat an error of the driver as if this `Connection` had run the statement: replace a broken one, and raise."""
    connection._handle_dbapi_exception(error, sql, None, None, None)


def forget_prepared_statements(connection: Connection) -> bool:
    """Keep a connection to PostgreSQL from using a statement that it has prepared until now. Return whether it can."""
    adapter: Any = connection.connection.dbapi_connection
    driver: Any = connection.connection.driver_connection
    if connection.dialect.driver == "psycopg":
        driver.prepare_threshold = None
    elif connection.dialect.driver == "asyncpg":
        if not (hasattr(adapter, "_prepared_statement_cache") and hasattr(driver, "_stmt_cache")):
            return False
        adapter._prepared_statement_cache = None
        driver._stmt_cache.clear()  # it has the query with which asyncpg asks for types
    return True


def is_unknown_pool(pool: Pool) -> bool:
    """Return whether this is a `QueuePool` that lacks what the functions below need."""
    if not isinstance(pool, QueuePool):
        return False
    if not all(hasattr(pool, name) for name in POOL_NAMES):
        return True
    return not (hasattr(pool._pool, "get") and hasattr(pool._pool, "put"))


def get_pool_limit(pool: Pool) -> int | None:
    """Return how many connections a pool can have, or None if a checkout never waits for one. It must be known."""
    if not isinstance(pool, QueuePool) or pool._max_overflow < 0:
        return None
    return pool.size() + pool._max_overflow


def wrap_pool_queue(pool: QueuePool, get: GetEntry, put: PutEntry) -> tuple[GetEntry, PutEntry]:
    """Replace `get` and `put` of the queue that has the free connections of a `QueuePool`. Return the former two."""
    queue = pool._pool
    former_methods = (queue.get, queue.put)
    vars(queue).update(get=get, put=put)
    return former_methods


def open_uncounted_entry(pool: Pool) -> ConnectionPoolEntry:
    """Connect as a pool does, but without counting towards its limit. Return the `ConnectionPoolEntry`."""
    return pool._create_connection()


def return_entry(pool: Pool, entry: ConnectionPoolEntry) -> None:
    """Return a `ConnectionPoolEntry` that is not checked out to its pool."""
    pool._do_return_conn(entry)
