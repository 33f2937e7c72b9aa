"""Uses the parts of SQLAlchemy's sessions, connections and pools that it does not publish, and those of its drivers.

Any version can change them. That must neither count as the failure of a handler, nor end a guard in silence. So each
function has a slower way without the private name, or reports that there is none.
"""

import contextlib
import inspect
import logging
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from typing import Any

log = logging.getLogger(__name__)

AfterStatement = Callable[[], None]
BeforeStatement = Callable[[], AfterStatement | None]
USES_EVENTS = "%s has changed its private methods, so inbox= uses its events, which are slower."
POOL_NAMES = ("_pool", "_max_overflow", "_create_connection", "_do_return_conn")

_wrappers = weakref.WeakKeyDictionary[Any, "_Wrappers"]()
"""By an engine's dialect object, which its copies with other options share."""
_begun_connections = weakref.WeakKeyDictionary[Any, list[Any]]()
"""The connections of the outermost transactions of sessions, if SQLAlchemy does not show them."""


def describe_sqlalchemy() -> str:
    """Return the library's name and version."""
    return f"SQLAlchemy {import_module('sqlalchemy').__version__}"


def is_flushing(session: Any) -> bool:
    """Return whether a synchronous session is within `flush`, which calls the application's events."""
    if hasattr(session, "_flushing"):
        return bool(session._flushing)
    flush_code = import_module("sqlalchemy.orm").Session.flush.__code__
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code is flush_code and frame.f_locals.get("self") is session:
            return True
        frame = frame.f_back
    return False


@contextlib.contextmanager
def as_if_flushing(session: Any) -> Iterator[None]:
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


def note_connection(session: Any, transaction: Any, connection: Any) -> None:
    """Remember a connection for `list_connections`, if that needs it. It is a listener for `after_begin`."""
    if not hasattr(transaction, "_connections"):
        _begun_connections.setdefault(session.get_transaction(), []).append(weakref.ref(connection))


def list_connections(session: Any) -> list[Any]:
    """Return the connections that the transaction of a session has opened, each once."""
    transaction = session.get_transaction()
    if not transaction:
        return []
    if hasattr(transaction, "_connections"):
        connections = [connection for connection, *_ in transaction._connections.values()]
    else:
        connections = [reference() for reference in _begun_connections.get(transaction, ())]
    return list(dict.fromkeys(connections))


def list_mappers() -> list[Any]:
    """Return the mappers of all models in this process, or none if SQLAlchemy does not show them."""
    list_registries = getattr(import_module("sqlalchemy.orm.mapper"), "_all_registries", list)
    return [mapper for registry in list_registries() for mapper in registry.mappers]


def is_in_outermost_savepoint(connection: Any) -> bool | None:
    """Return whether a connection has exactly one open savepoint, or None if that is unknown."""
    savepoint = connection.get_nested_transaction()
    if savepoint is None:
        return False
    if not hasattr(savepoint, "_previous_nested"):
        return None
    return savepoint._previous_nested is None


def get_sqlite3_connection(connection: Any) -> Any:
    """Return the `sqlite3.Connection` of a connection to SQLite, also if aiosqlite wraps it."""
    driver = connection.connection.driver_connection
    return getattr(driver, "_conn", driver)


def is_pg8000_idle(driver: Any) -> bool:
    """Return whether this is a connection of pg8000 that is known to have no transaction."""
    return getattr(driver, "_transaction_status", "unknown") in (b"I", None)  # None before its first statement


def get_pg8000_process_id(driver: Any) -> int | None:
    """Return the process id that the server has sent to a connection of pg8000, or None if that is unknown."""
    key_data = getattr(driver, "_backend_key_data", None)
    return int.from_bytes(key_data[:4], signed=True) if isinstance(key_data, bytes) else None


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


def call_around_statements(connection: Any, before: BeforeStatement) -> None:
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

    def call_before(_connection: Any, cursor: Any, *_: Any) -> None:
        if not wrappers.have_seen_statement:
            wrappers.log_failure()
            after_by_cursor[id(cursor)] = before()

    def call_after(_connection: Any, cursor: Any, *_: Any) -> None:
        if after := after_by_cursor.pop(id(cursor), None):
            after()

    events = import_module("sqlalchemy.event")
    events.listen(connection, "before_cursor_execute", call_before)
    events.listen(connection, "after_cursor_execute", call_after)


def call_before_commit(connection: Any, callback: Callable[[], None]) -> None:
    """Call a function before each commit of this `Connection`. If it raises, the connection does not commit."""
    wrappers = _wrappers.setdefault(connection.dialect, _Wrappers())
    if hasattr(connection, "_commit_impl"):
        _wrap_commit(connection, callback, wrappers)
    if wrappers.have_seen_commit:
        return

    def call_before(_connection: Any) -> None:
        if not wrappers.have_seen_commit:
            wrappers.log_failure()
            callback()

    import_module("sqlalchemy.event").listen(connection, "commit", call_before)


def _wrap_statements(connection: Any, before: BeforeStatement, wrappers: _Wrappers) -> None:
    execute = connection._execute_context

    def call_and_execute(*args: Any, **kwargs: Any) -> Any:
        wrappers.have_seen_statement = True
        after = before()
        result = execute(*args, **kwargs)
        if after is not None:
            after()
        return result

    connection._execute_context = call_and_execute


def _wrap_commit(connection: Any, callback: Callable[[], None], wrappers: _Wrappers) -> None:
    commit = connection._commit_impl

    def call_and_commit(*args: Any, **kwargs: Any) -> Any:
        wrappers.have_seen_commit = True
        callback()
        return commit(*args, **kwargs)

    connection._commit_impl = call_and_commit


def can_raise_as_own_error(connection: Any) -> bool:
    """Return whether `raise_as_own_error` works."""
    return hasattr(connection, "_handle_dbapi_exception")


def raise_as_own_error(connection: Any, error: BaseException, sql: str) -> None:
    """Treat an error of the driver as if this `Connection` had run the statement: replace a broken one, and raise."""
    connection._handle_dbapi_exception(error, sql, None, None, None)


def is_unknown_pool(pool: Any) -> bool:
    """Return whether this is a `QueuePool` that lacks what the functions below need."""
    if not isinstance(pool, import_module("sqlalchemy").QueuePool):
        return False
    if not all(hasattr(pool, name) for name in POOL_NAMES):
        return True
    return not (hasattr(pool._pool, "get") and hasattr(pool._pool, "put"))


def get_pool_limit(pool: Any) -> int | None:
    """Return how many connections a pool can have, or None if a checkout never waits for one. It must be known."""
    if not isinstance(pool, import_module("sqlalchemy").QueuePool) or pool._max_overflow < 0:
        return None
    return int(pool.size() + pool._max_overflow)


def wrap_pool_queue(pool: Any, get: Callable[..., Any], put: Callable[..., None]) -> tuple[Any, Any]:
    """Replace `get` and `put` of the queue that has the free connections of a `QueuePool`. Return the former two."""
    queue = pool._pool
    former_methods = (queue.get, queue.put)
    queue.get = get
    queue.put = put
    return former_methods


def open_uncounted_entry(pool: Any) -> Any:
    """Connect as a pool does, but without counting towards its limit. Return the `ConnectionPoolEntry`."""
    return pool._create_connection()


def return_entry(pool: Any, entry: Any) -> None:
    """Return a `ConnectionPoolEntry` that is not checked out to its pool."""
    pool._do_return_conn(entry)
