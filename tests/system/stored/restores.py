"""An outbox whose Redis has gone back, and an inbox that has gone back. They have a storage of their own."""

import asyncio
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import sqlalchemy

from redbroker import Admin, Consumer, Context, RedBroker, TopicPartition, outbox_tables
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.inbox_holds import advance_hold, list_readers
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import KEPT, until
from tests.system.stored.cluster import KEPT_MS, WAIT_S, YEAR_2020_MS
from tests.system.stored.deadlines import IN_2055, load_waiting
from tests.system.stored.repairs import create_topics

FOLDER = "restores"
RESULTS = {
    "holds": [0, 1],
    "sales": ["booked", "delayed", "lost by the database", "booked", "lost by Redis", "new"],
    "drafts": [],
    "waiting": 2,
    "handled": ["lost by the database", "lost by Redis", "new"],
}
"""What `finish` must return. The second `booked` is a duplicate, and a deleted topic is no loss."""


def name_storage(folder: Path) -> str:
    return f"embedded:{folder}/data"


class Shop:
    """An app with two databases, so that only that of the inbox goes back."""

    def __init__(self, folder: Path) -> None:
        self.app = RedBroker(name_storage(folder), offsets_retention_minutes=KEPT_MS // 60_000)
        self.sender, self.receiver = (
            sqlalchemy.create_engine(f"sqlite:///{folder}/{name}.db", poolclass=sqlalchemy.NullPool)
            for name in ("outbox", "inbox")
        )
        self.outbox = self.app.outbox(self.sender)
        self.inbox = self.app.inbox(self.receiver, keep=KEPT)
        self.topics = {name: self.app.topic(name, key=str, value=str, partitions=1) for name in ("sales", "drafts")}
        self.handled: list[str] = []

        @self.topics["sales"].subscribe(group="ledger", inbox=self.inbox, auto_offset_reset="earliest")
        def book(sale: str, ctx: Context) -> None:
            self.handled.append(sale)

    def add(self, topic: str, value: str, **options: Any) -> None:
        with self.sender.begin() as db:
            self.outbox.add(db, self.topics[topic], value, key="k", **options)

    async def until_sent(self) -> None:
        async def is_sent() -> bool:
            with self.sender.begin() as db:
                return db.exec_driver_sql("SELECT 1 FROM redbroker_outbox").first() is None

        await until(is_sent)

    async def until_handled(self, sale: str) -> None:
        async def is_handled() -> bool:
            return sale in self.handled

        await until(is_handled)
        await self.until_sent()

    async def clean(self, second: int, *, as_other_service: bool = False) -> int:
        """Move a service's hold on the inbox to a second of 2020. Return the second up to which it may delete rows.

        The inbox itself does that only after a minute, and by the wall clock.
        """
        readers = {"other"} if as_other_service else list_readers(self.app._declared)
        statements = Statements(self.inbox._database)
        try:
            end_ms = await advance_hold(statements, "", readers, YEAR_2020_MS + second * 1000)
        finally:
            await statements.close()
        return (end_ms - YEAR_2020_MS) // 1000


async def send_before_backups(folder: Path) -> None:
    """Send what both backups have."""
    shop = Shop(folder)
    outbox_tables(tables := sqlalchemy.MetaData())
    for database in (shop.sender, shop.receiver):
        tables.create_all(database)
    shop.add("sales", "booked")
    rows = tables.tables["redbroker_outbox"]
    with shop.sender.begin() as db:
        booked = db.execute(rows.select()).one()
    async with Admin(name_storage(folder)) as admin:
        await create_topics(name_storage(folder), *shop.topics)
        async with shop.app:
            shop.add("drafts", "deleted with its topic")
            shop.add("sales", "in 2055", at=IN_2055)
            shop.add("sales", "delayed", delay="2s")
            await shop.until_handled("delayed")
        await admin.delete_topic("drafts")
        await create_topics(name_storage(folder), "drafts")
        back_up(folder / "inbox.db", folder / "inbox.backup")
        shop = Shop(folder)
        shop.add("sales", "lost by the database")
        with shop.sender.begin() as db:  # as if the relay had died before it deleted the row
            db.execute(rows.insert().values(booked._asdict() | {"id": 1000}))
        async with shop.app:
            await shop.until_handled("lost by the database")


def back_up(database: Path, backup: Path) -> None:
    with closing(sqlite3.connect(database)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)


async def begin(parent: Path) -> None:
    """Send events, and restore backups of Redis and of the inbox that each lack some."""
    folder = parent / FOLDER
    folder.mkdir()
    files = folder / "data" / "appendonlydir"
    await send_before_backups(folder)
    shutil.copytree(files, folder / "backup")  # the server has stopped with its last client
    await asyncio.sleep(1)  # a leader epoch counts seconds
    shop = Shop(folder)
    shop.add("sales", "lost by Redis")
    shop.add("sales", "lost in 2055", at=IN_2055)
    async with shop.app:
        await shop.until_handled("lost by Redis")
    shutil.rmtree(files)
    (folder / "backup").rename(files)
    (folder / "inbox.backup").replace(folder / "inbox.db")
    await Shop(folder).clean(0)


async def read_values(storage: str, topic: str) -> list[str]:
    """Return the values of a topic."""
    partition = TopicPartition(topic, 0)
    values: list[str] = []
    async with Consumer(storage=storage, auto_offset_reset="earliest") as consumer, asyncio.timeout(WAIT_S):
        consumer.assign([partition])
        ends = await consumer.end_offsets(partition)
        while await consumer.position(partition) < ends[partition]:
            values += [record.value.decode() for record in await consumer.getmany(timeout_ms=100)]
    return values


async def finish(parent: Path) -> dict[str, Any]:
    """Run the app until it has handled a new event. Return what it has handled, and what Redis has then."""
    folder = parent / FOLDER
    storage = name_storage(folder)
    shop = Shop(folder)
    holds = [await shop.clean(1, as_other_service=True)]
    await shop.clean(2)  # it must know its stored hold
    holds.append(await shop.clean(1, as_other_service=True))
    shop = Shop(folder)
    shop.add("sales", "new")
    shop.add("drafts", "in 2055", at=IN_2055)  # so the relay has checked this topic, too, when the outbox is empty
    async with open_engine(Settings(storage_url=storage)) as engine:
        async with shop.app:
            await shop.until_handled("new")
        values = {topic: await read_values(storage, topic) for topic in shop.topics}
        waiting = await load_waiting(engine, "sales")
    return {"holds": holds, **values, "waiting": waiting["count"], "handled": shop.handled}
