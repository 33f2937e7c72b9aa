"""How a service of the shop stores its effects: with psycopg in synchronous handlers, or with asyncpg in async ones."""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

from sqlalchemy import Column, Integer, MetaData, String, Table, create_engine, func, select
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import Context, Job, RedBroker, outbox_tables

STATEMENT_TIMEOUT_S = 2

tables = MetaData()
effects = Table(
    "effects",
    tables,
    Column("position", Integer, primary_key=True),
    Column("name", String),
    Column("number", Integer),
)
outbox_tables(tables)


class Change(NamedTuple):
    """An effect of an order. With a `target`, which is a topic or a job function, `value` goes into the outbox."""

    effect: str
    order: int
    target: Any = None
    value: Any = None
    key: str | None = None
    is_slow: bool = False

    def build_statement(self) -> Any:
        if self.is_slow:
            return select(func.pg_sleep(2 * STATEMENT_TIMEOUT_S))
        return effects.insert().values(name=self.effect, number=self.order)

    def build_options(self) -> dict[str, str]:
        return {"key": self.key} if self.key else {}


Decide = Callable[[Any, Context], list[Change]]


class PsycopgDatabase:
    """The database of a service, with a synchronous engine."""

    def __init__(self, app: RedBroker, url: str) -> None:
        self._engine = create_engine(url, connect_args={"options": f"-c statement_timeout={STATEMENT_TIMEOUT_S}s"})
        self._outbox = app.outbox(self._engine)
        self.inbox = app.inbox(self._engine)

    def build_handler(self, decide: Decide, *, has_inbox: bool = True) -> Callable[..., Any]:
        """Return a handler that stores what `decide` returns: in `ctx.db`, or else in a transaction of its own."""

        def handle(event: Any, ctx: Context) -> None:
            changes = decide(event, ctx)
            if has_inbox:
                self._store(ctx.db, changes)
            elif changes:
                self._commit(changes, ctx)

        handle.__name__ = decide.__name__
        handle.__qualname__ = decide.__qualname__
        return handle

    async def commit(self, changes: list[Change], once_for: Context | Job | None = None) -> None:
        await asyncio.to_thread(self._commit, changes, once_for)

    def _commit(self, changes: list[Change], once_for: Context | Job | None) -> None:
        with self._engine.begin() as db:
            if once_for is None or self.inbox.is_new(db, once_for):
                self._store(db, changes)

    def _store(self, db: Any, changes: list[Change]) -> None:
        for change in changes:
            db.execute(change.build_statement())
            if change.target is not None:
                self._outbox.add(db, change.target, change.value, **change.build_options())


class AsyncpgDatabase:
    """The database of a service, with an async engine."""

    def __init__(self, app: RedBroker, url: str) -> None:
        connect_args = {"server_settings": {"statement_timeout": f"{STATEMENT_TIMEOUT_S}s"}}
        self._engine = create_async_engine(url.replace("+psycopg", "+asyncpg"), connect_args=connect_args)
        self._outbox = app.outbox(self._engine)
        self.inbox = app.inbox(self._engine)

    def build_handler(self, decide: Decide, *, has_inbox: bool = True) -> Callable[..., Any]:
        """Return a handler that stores what `decide` returns: in `ctx.db`, or else in a transaction of its own."""

        async def handle(event: Any, ctx: Context) -> None:
            changes = decide(event, ctx)
            if has_inbox:
                await self._store(ctx.db, changes)
            elif changes:
                await self.commit(changes, ctx)

        handle.__name__ = decide.__name__
        handle.__qualname__ = decide.__qualname__
        return handle

    async def commit(self, changes: list[Change], once_for: Context | Job | None = None) -> None:
        async with self._engine.begin() as db:
            if once_for is None or await self.inbox.is_new(db, once_for):
                await self._store(db, changes)

    async def _store(self, db: Any, changes: list[Change]) -> None:
        for change in changes:
            await db.execute(change.build_statement())
            if change.target is not None:
                await self._outbox.add(db, change.target, change.value, **change.build_options())


DRIVERS = {"psycopg": PsycopgDatabase, "asyncpg": AsyncpgDatabase}
