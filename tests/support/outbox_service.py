"""A service with an outbox and an inbox, with each library. As a program, it sends itself a signal at one step.

python -m tests.support.outbox_service STORAGE DATABASE sqlalchemy|django STEP SIGNAL FIRST COUNT
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from redbroker import Context, RedBroker, outbox_tables
from redbroker.features.outbox import dispatcher, reader, sent_rows
from redbroker.features.outbox.database import Statements

METADATA = sa.MetaData()
KEYS = 3
outbox_tables(METADATA)
for table in ("orders", "invoices"):
    sa.Table(table, METADATA, sa.Column("id", sa.Integer, primary_key=True), sa.Column("number", sa.Integer))


def column(engine: sa.Engine, sql: str) -> list[Any]:
    with engine.begin() as db:
        return list(db.exec_driver_sql(sql).scalars())


def django_database(url: sa.URL) -> dict[str, Any]:
    backend = "django.db.backends." + url.get_backend_name().replace("sqlite", "sqlite3")
    return {"ENGINE": backend, "NAME": url.database, "HOST": url.host, "PORT": url.port, "USER": url.username}


async def main(storage: str, address: str, library: str, step: str, name: str, first: str, count: str) -> None:
    url = sa.make_url(address)
    left = 5 if step in ("added", "committed", "sending", "recorded", "handled") else 1

    def reach(reached: str) -> None:
        nonlocal left
        if reached == step and (left := left - 1) == 0:
            os.kill(os.getpid(), signal.Signals[name])

    async def run(self: Statements, sql: str, *arguments: Any, run: Any = Statements.run, **options: Any) -> Any:
        is_deletion = sent_rows.DELETE in sql  # on PostgreSQL, the statement also keeps the rows
        reach("sent" if is_deletion else "")
        rows = await run(self, sql, *arguments, **options)
        if is_deletion:
            reach("deleted")
        elif sql == reader.NEW and rows:
            reach("read")
        else:
            reach("")
        return rows

    async def send(*arguments: Any, send: Any = dispatcher.send_event, **options: Any) -> Any:
        reach("sending")
        return await send(*arguments, **options)

    Statements.run = run
    dispatcher.send_event = send
    if library == "django":
        from django.conf import settings
        from django.db import connection, transaction

        settings.configure(DATABASES={"default": django_database(url)})
        engine: Any = "default"
    else:
        engine = (create_async_engine if url.get_dialect().is_async else sa.create_engine)(url)

    async def store(call: Callable[[Any], Any], table: str, number: int, step: str) -> None:
        """One transaction, which stores a row if the call returns something. A negative number rolls it back."""
        sql = f"INSERT INTO {table} (number) VALUES ({number})"

        def finish(db: Any, result: Any) -> None:
            if result:
                db.cursor().execute(sql) if library == "django" else db.execute(sa.text(sql))
            reach(step)
            if number < 0 and table == "orders":
                raise InterruptedError

        def plain() -> None:
            if library == "django":
                with transaction.atomic():
                    return finish(connection, call(connection))
            with Session(engine) as db, db.begin():
                return finish(db, call(db))

        with contextlib.suppress(InterruptedError):
            if url.get_dialect().is_async:
                async with AsyncSession(engine) as db, db.begin():
                    await db.run_sync(finish, await call(db))
            else:
                await asyncio.to_thread(plain)

    app = RedBroker(storage, session_timeout_ms=2_000, heartbeat_interval_ms=200)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    outbox = app.outbox(engine, poll=None, lock="1s")
    inbox = app.inbox(engine)

    async def bill(number: int, ctx: Context) -> None:
        await store(lambda db: inbox.is_new(db, ctx), "invoices", number, "recorded")
        reach("handled")

    if name != "SIGSTOP":  # a frozen handler would keep the locks of its own transaction
        orders.subscribe(group="billing", auto_offset_reset="earliest")(bill)
    for number in (-1, *range(int(first), int(first) + int(count))):
        await store(lambda db, n=number: outbox.add(db, orders, n, key=str(n % KEYS)), "orders", number, "added")
        reach("committed")
    async with app:
        await asyncio.sleep(100)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
