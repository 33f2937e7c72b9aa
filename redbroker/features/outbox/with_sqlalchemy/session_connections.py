"""Chooses among the connections of a session of SQLAlchemy, and refuses writes to our database on a second one.

A session has one connection for each `Engine` object, and commits them one after the other.
"""

import contextlib
import functools
import weakref
from typing import Any

from sqlalchemy import URL, Connection, Engine
from sqlalchemy.orm import Session, SessionTransaction

from redbroker.features.outbox.with_sqlalchemy.internals import (
    as_if_flushing,
    get_open_transaction,
    list_connections,
    list_mappers,
)
from redbroker.features.outbox.with_sqlalchemy.writes import track_writes

TWO_CONNECTIONS = (
    "A session writes on two connections to the database {database} in a transaction with outbox.add or inbox.is_new."
    " They commit separately, so a failure could store rows without their event, or the reverse. Fix: let `bind`,"
    " `binds` and `get_bind` give one Engine object for this database. Each call of engine.execution_options() makes"
    " another one."
)

type Bind = Engine | Connection

_watched_transactions = weakref.WeakKeyDictionary[SessionTransaction, dict[str, weakref.ref[Connection]]]()
"""For the transaction of a session: the connection that has our rows, by its database."""


@functools.lru_cache(maxsize=1_000)
def describe_database(url: URL) -> str:
    """Return `host:port/database` for a URL of SQLAlchemy, or the file of SQLite. It has no user and no password.

    The query of a URL can override each part, as in `?dbname=shop`. So the dialect says what it passes to its driver.
    """
    if url.get_backend_name() != "postgresql":
        return str(url.database)
    dialect = url.get_dialect()()
    _, arguments = dialect.create_connect_args(url)
    host = _join_values(arguments.get("host") or arguments.get("hostaddr") or "")
    if host.startswith("/"):  # the folder of a socket, which may be the one that a URL without a host means
        host = ""
    port = _join_values(arguments.get("port") or 5432)
    database = arguments.get("dbname") or arguments.get("database")
    return f"{host}:{port}/{database}"


def check_database(url: URL, expected_url: URL) -> None:
    """Raise ValueError if the URL of a transaction names another database than `expected_url`."""
    if not _is_same_database(url, expected_url):
        raise ValueError(
            f"The transaction is in the database {describe_database(url)}, not in {describe_database(expected_url)}."
            " Fix: use the same engine, or write both URLs in the same way."
        )


def _is_same_database(url: URL, other_url: URL) -> bool:
    return url is other_url or describe_database(url) == describe_database(other_url)  # even a URL's hash is slow


def _join_values(value: object) -> str:
    """Return hosts or ports as psycopg takes them. asyncpg takes several as a list."""
    return ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)


def commits_each_statement(connection: Connection) -> bool:
    """Return whether a connection has no real transaction, because of AUTOCOMMIT."""
    if connection.dialect.name == "sqlite":
        driver: Any = connection.connection.driver_connection
        return driver.isolation_level is None and not driver.in_transaction
    sync_driver: Any = connection.connection.dbapi_connection
    return bool(sync_driver.autocommit)


def choose_connection(session: Session, url: URL) -> Connection:
    """Return the connection on which a session writes to this database. If it has none, return one to another database.

    That is the one that it has opened, or else the one that a flush would use. Only the session's own binds count: any
    other engine would commit the event apart from all of the user's rows.
    """
    candidates: list[Bind] = [
        connection
        for connection in list_connections(session)
        if _can_write(connection, url) and not commits_each_statement(connection)
    ]
    if len(candidates) != 1:
        flush_bind = _find_flush_bind(session, url)
        if flush_bind is not None:
            flush_connections = [connection for connection in candidates if connection.engine is flush_bind.engine]
            candidates = flush_connections or candidates or [flush_bind]
    if candidates:
        connection = session.connection(bind_arguments={"bind": candidates[0]})
        if not commits_each_statement(connection):
            return connection
    return _choose_any_connection(session, url)


def watch_connections(session: Session, own_connection: Connection, database: str) -> None:
    """Raise RuntimeError if the session writes to this database on another connection than ours, now or later."""
    _watched_transactions.setdefault(get_open_transaction(session), {})[database] = weakref.ref(own_connection)
    for connection in list_connections(session):
        if connection is not own_connection and describe_database(connection.engine.url) == database:
            _forbid_writes(connection, own_connection, database)


def check_new_connection(session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
    """Do the later part of `watch_connections`. It is a listener for `after_begin`."""
    for database, reference in _watched_transactions.get(get_open_transaction(session), {}).items():
        own_connection = reference()
        if own_connection is None or own_connection is connection:
            continue
        if describe_database(connection.engine.url) == database:
            _forbid_writes(connection, own_connection, database)


def _forbid_writes(connection: Connection, own_connection: Connection, database: str) -> None:
    """Raise RuntimeError if the transaction of `connection` has written, and otherwise at its first write."""

    def refuse() -> None:
        own_connection.invalidate()  # it may have our row, which must not commit if the caller catches the error
        connection.invalidate()
        raise RuntimeError(TWO_CONNECTIONS.format(database=database))

    writes = track_writes(connection)
    if writes.has_changes:
        refuse()
    writes.before_write = refuse


def _can_write(bind: Bind, url: URL) -> bool:
    """Return whether an engine or connection may write to our tables. Another user may lack the permission."""
    bind_url = bind.engine.url
    if not _is_same_database(bind_url, url) or bind_url.username != url.username:
        return False
    return not bind.get_execution_options().get("postgresql_readonly")


def _find_flush_bind(session: Session, url: URL) -> Bind | None:
    """Return the bind on which a flush writes all models of this database, else its default, else None."""
    has_own_routing = type(session).get_bind is not Session.get_bind
    if not has_own_routing and not session.binds:
        return None
    with as_if_flushing(session):
        binds = {_ask_for_bind(session, mapper=mapper) for mapper in list_mappers()}
        default_bind = _ask_for_bind(session)
    model_binds = [bind for bind in binds if bind is not None and _can_write(bind, url)]
    if len(model_binds) == 1:
        return model_binds[0]
    return default_bind if default_bind is not None and _can_write(default_bind, url) else None


def _choose_any_connection(session: Session, url: URL) -> Connection:
    """Return the connection of the first bind with this database, beginning with the default, or else of any bind."""
    default_bind = _ask_for_bind(session)
    candidates = (default_bind, *list_connections(session), *session.binds.values())
    binds = [bind for bind in candidates if bind is not None]
    if not binds:
        return session.connection()
    matching_binds = (bind for bind in binds if _is_same_database(bind.engine.url, url))
    return session.connection(bind_arguments={"bind": next(matching_binds, binds[0])})


def _ask_for_bind(session: Session, **arguments: Any) -> Bind | None:
    """Return the result of `get_bind`, or None if it has none. That of a subclass can then raise anything."""
    with contextlib.suppress(Exception):
        return session.get_bind(**arguments)
    return None
