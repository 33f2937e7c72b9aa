"""A service that books each order in its database, and the backups of that database."""

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from redbroker import BatchContext, Connection, RedBroker, outbox_tables
from tests.support.reading import committed
from tests.support.waiting import until

METADATA = sa.MetaData()
outbox_tables(METADATA)
BOOKINGS = sa.Table(
    "bookings", METADATA, sa.Column("id", sa.Integer, primary_key=True), sa.Column("number", sa.Integer)
)
KEY_COUNT = 5


class Books:
    """A database. Only one of SQLite can be saved and restored."""

    def __init__(self, url: sa.URL | Path, **options: Any) -> None:
        self.engine = sa.create_engine(f"sqlite:///{url}" if isinstance(url, Path) else url, **options)
        METADATA.create_all(self.engine)

    def read(self) -> list[int]:
        """Return the booked orders, in the order of their bookings."""
        with self.engine.connect() as db:
            return list(db.scalars(sa.select(BOOKINGS.c.number).order_by(BOOKINGS.c.id)))

    def run(self, sql: str) -> None:
        with self.engine.begin() as db:
            db.exec_driver_sql(sql)

    def save(self) -> bytes:
        with self._connect() as live, contextlib.closing(sqlite3.connect(":memory:")) as backup:
            live.backup(backup, sleep=0.001)
            return backup.serialize()

    def restore(self, saved: bytes) -> None:
        """Go back between two transactions. No connection notices it."""
        with self._connect() as live, contextlib.closing(sqlite3.connect(":memory:")) as backup:
            backup.deserialize(saved)
            backup.backup(live, sleep=0.001)

    async def wait_for(self, numbers: Iterable[int]) -> None:
        """Wait until these orders are booked. Fail if one is booked twice, or before an earlier one of its key."""
        expected = sorted(numbers)
        await until(lambda: len(self.read()) >= len(expected))
        booked = sorted(self.read(), key=get_key)
        assert booked == sorted(expected, key=get_key), booked

    def _connect(self) -> contextlib.closing[sqlite3.Connection]:
        return contextlib.closing(sqlite3.connect(self.engine.url.database))


class Billing:
    """One process of the service. Its handler fails for the orders in `bad`."""

    def __init__(self, url: str, engine: sa.Engine, *, keep: str = "14d", partitions: Any = 2, **options: Any) -> None:
        self.url = url
        self.app = RedBroker(url, service_name="billing")
        self.orders = self.app.topic(options.pop("topic", "orders"), key=str, value=int, partitions=partitions)
        self.group = options.setdefault("group", "billing")
        self.bad: set[int] = set()
        self.calls: list[int] = []
        self.inbox = self.app.inbox(engine, keep=keep)
        self.engine = engine
        if options.pop("calls_is_new", False):
            self.orders.subscribe(**options)(self.book_with_is_new)
        else:
            self.orders.subscribe(inbox=self.inbox, **options)(self.book_all if "batch" in options else self.book)

    def book(self, number: int, ctx: Any) -> None:
        self.calls.append(number)
        if number in self.bad:
            raise LookupError(number)
        ctx.db.execute(BOOKINGS.insert(), {"number": number})

    def book_with_is_new(self, number: int, ctx: Any) -> None:
        self.calls.append(number)
        with self.engine.begin() as db:
            if self.inbox.is_new(db, ctx):
                db.execute(BOOKINGS.insert(), {"number": number})

    def book_all(self, numbers: list[int], ctx: BatchContext) -> None:
        for number in numbers:
            self.book(number, ctx)

    async def send(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            await self.orders.send(number, key=str(get_key(number)))

    async def wait_for_commits(self, count: int) -> None:
        """Wait until the commits in `orders` have passed so many records."""
        async with Connection(self.url) as connection, asyncio.timeout(30):
            while True:
                offsets = await committed(connection, self.group)
                if offsets and sum(offset for key, offset in offsets.items() if key.topic == "orders") == count:
                    return
                await asyncio.sleep(0.02)

    @property
    def failure(self) -> str:
        return self.app.health()["failure"] or ""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Billing]:
        async with self.app:
            yield self

    async def run_once(self, numbers: range, books: Books) -> None:
        """Start, send orders, and stop when all up to these are booked."""
        async with self.app:
            await self.send(numbers)
            await books.wait_for(range(numbers.stop))


def get_key(number: int) -> int:
    return number % KEY_COUNT
