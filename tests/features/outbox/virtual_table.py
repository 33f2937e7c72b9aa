"""A SQLite database on the clock of the marker `virtual_time`. Relays run on it with their real intervals."""

import asyncio
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker.client.config import warn_once
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.dialects import execute, execute_in_driver
from redbroker.features.outbox.events import Event
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from tests.support.outbox_service import METADATA, column
from tests.support.relays import RelayWatch, Service


class VirtualTable:
    """Runs the statements of all apps without threads. The send of a value takes `send_s`, or raises its `errors`."""

    def __init__(self, storage: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        warn_once.cache_clear()
        self._storage = storage
        self.engine = sa.create_engine(f"sqlite:///{folder}/virtual.db")
        sa.event.listen(self.engine, "connect", _use_virtual_clock)
        METADATA.create_all(self.engine)
        monkeypatch.setattr(
            Statements, "run", lambda _, sql, *arguments, only_if=None: self._run_for_app(sql, arguments)
        )
        monkeypatch.setattr(Statements, "call", lambda _, function: self._call_for_app(function))
        watch = RelayWatch(monkeypatch)
        watch.before_send = self._begin_send
        self.stored = watch.stored
        self.statements = watch.statements
        self.begun: list[str] = []
        self.send_s: dict[str, float] = {}
        self.errors: dict[str, Exception] = {}
        self.before_statement: Callable[[str], object] = lambda _: None
        self.failing_verb: str | None = None
        self.read_count = 0

    def build_service(self, poll: str = "250ms", lock: str = "4s") -> Service:
        return Service(self._storage, self.engine, poll=poll, lock=lock)

    def commit(self, *values: str, topic: str = "orders") -> None:
        self.build_service().commit(self.engine, *values, topic=topic)

    def run(self, sql: str, *arguments: Any) -> list[Any]:
        with self.engine.begin() as db:
            return execute(SqlalchemyConnection(db), sql, arguments)

    def store_relay_row(self, row_id: str, owner: str, left_s: float) -> None:
        self.run("REPLACE INTO redbroker_relay VALUES (?, ?, NOW_MS + ?)", row_id, owner, left_s * 1000)

    def copy_last_row(self, count: int, *, has_new_keys: bool) -> None:
        self.run(
            "INSERT INTO redbroker_outbox (event_id, topic, key_hash, value, details, added_ms)"
            " SELECT n.key, topic, key_hash + ? * (n.key + 1), newest.value, details, added_ms"
            " FROM (SELECT * FROM redbroker_outbox ORDER BY id DESC LIMIT 1) AS newest, json_each(?) AS n",
            has_new_keys,
            list(range(count)),
        )

    def list_waiting(self) -> list[str]:
        return column(self.engine, "SELECT CAST(value AS text) FROM redbroker_outbox ORDER BY id")

    async def _run_for_app(self, sql: str, arguments: tuple[Any, ...]) -> list[Any]:
        await asyncio.sleep(0.001)
        self.before_statement(sql)
        if self.failing_verb is not None and sql.startswith(self.failing_verb):
            raise ConnectionError("the database is away")
        with self.engine.begin() as db:
            rows = execute_in_driver(SqlalchemyConnection(db), sql, arguments)
        self.read_count += len(rows)
        return rows

    async def _call_for_app(self, function: Callable[[SqlalchemyConnection], object]) -> object:
        with self.engine.connect() as db:
            return function(SqlalchemyConnection(db))

    async def _begin_send(self, event: Event) -> None:
        value = (event.value or b"").decode()
        self.begun.append(value)
        await asyncio.sleep(self.send_s.get(value, 0))
        if value in self.errors:
            raise self.errors[value]


def _use_virtual_clock(connection: sqlite3.Connection, _: object) -> None:
    connection.create_function("julianday", 1, lambda _: time.time() / 86_400 + 2_440_587.5)
    connection.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
