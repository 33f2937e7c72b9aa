"""A service with an outbox and an inbox, for either release: `python -m … alembic|django DATABASE FOLDER STEP`.

migrate   writes a migration into the folder if the models need one, and applies it
add       adds an order for each line of its input
a URL     does so, too, and runs with this storage: it bills each order, and books each invoice
"""

import asyncio
import contextlib
import logging
import sys
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from redbroker import Context, RedBroker, outbox_tables

ENV = """
from alembic import context

with context.config.attributes["engine"].begin() as connection:
    context.configure(connection=connection, target_metadata=context.config.attributes["metadata"])
    context.run_migrations()
"""


class WithAlembic:
    def __init__(self, url: sa.URL, folder: Path) -> None:
        self.database = sa.create_engine(url)
        self._folder = folder

    def migrate(self) -> None:
        from alembic import command, config

        metadata = sa.MetaData()
        outbox_tables(metadata)
        sa.Table("entries", metadata, sa.Column("kind", sa.Text), sa.Column("number", sa.Integer))
        settings = config.Config(
            self._folder / "alembic.ini", attributes={"engine": self.database, "metadata": metadata}
        )
        scripts = self._folder / "migrations"
        settings.set_main_option("script_location", str(scripts))
        if not scripts.exists():
            command.init(settings, str(scripts))
            (scripts / "env.py").write_text(ENV)
        command.revision(settings, autogenerate=True)
        command.upgrade(settings, "head")
        command.check(settings)

    def begin(self) -> Any:
        return self.database.begin()

    def write(self, db: Any, sql: str) -> None:
        db.execute(sa.text(sql))


class WithDjango:
    database = "default"

    def __init__(self, url: sa.URL, folder: Path) -> None:
        import django
        from django.conf import settings

        (folder / "shop").mkdir(exist_ok=True)
        (folder / "shop" / "models.py").write_text("from redbroker import outbox_tables\noutbox_tables(__name__)")
        sys.path.append(str(folder))
        backend = "django.db.backends." + url.get_backend_name().replace("sqlite", "sqlite3")
        database = {"ENGINE": backend, "NAME": url.database, "HOST": url.host, "PORT": url.port, "USER": url.username}
        settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["shop"])
        django.setup()

    def migrate(self) -> None:
        from django.core.management import call_command

        for command in ("makemigrations shop --noinput", "migrate", "makemigrations --check"):
            call_command(*command.split())
        with self.begin() as db:
            self.write(db, "CREATE TABLE IF NOT EXISTS entries (kind text, number integer)")

    @contextlib.contextmanager
    def begin(self) -> Any:
        from django.db import connection, transaction

        with transaction.atomic():
            yield connection

    def write(self, db: Any, sql: str) -> None:
        db.cursor().execute(sql)


async def serve(app: RedBroker, add_orders: Any) -> None:
    async with app:
        print("running", flush=True)
        await asyncio.to_thread(add_orders)


def main(library_name: str, address: str, folder: str, step: str) -> None:
    logging.basicConfig(format="%(levelname)s %(message)s")
    library = (WithDjango if library_name == "django" else WithAlembic)(sa.make_url(address), Path(folder))
    if step == "migrate":
        library.migrate()
        return
    app = RedBroker("redis://127.0.0.1:1" if step == "add" else step, service_name="shop", heartbeat_interval_ms=200)
    outbox = app.outbox(library.database)
    inbox = app.inbox(library.database)
    orders = app.topic("orders", key=str, value=int, partitions=4)
    invoices = app.topic("invoices", key=str, value=int, partitions=4)

    @orders.subscribe(group="billing", inbox=inbox, to=invoices)
    def bill(number: int, ctx: Context) -> int:
        library.write(ctx.db, f"INSERT INTO entries VALUES ('billed', {number})")
        return number

    @invoices.subscribe(group="ledger", inbox=inbox)
    def book(number: int, ctx: Context) -> None:
        library.write(ctx.db, f"INSERT INTO entries VALUES ('booked', {number})")

    def add_orders() -> None:
        for line in sys.stdin:
            with library.begin() as db:
                outbox.add(db, orders, int(line), key=line)

    if step == "add":
        add_orders()
    else:
        asyncio.run(serve(app, add_orders))


if __name__ == "__main__":
    main(*sys.argv[1:])
