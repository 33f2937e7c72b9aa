"""Delayed events that wait in Redis, in transactions and in an outbox."""

import asyncio
import os
import signal
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import sqlalchemy

from redbroker import Context, Producer, RedBroker, outbox_tables
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports.catalog import TOPIC_DELAYED_EVENTS
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine import Engine
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import run, until
from tests.system.stored.repairs import create_uncompared_topics

DATABASE = "deadlines.db"
TOPICS = ("deadlines", "reminders")
"""A producer sends to the first, and an outbox to the second."""
SOON = timedelta(seconds=10)
IN_2055 = datetime(2055, 1, 1, tzinfo=UTC)
"""An event can wait for at most 30 years."""
IN_2055_MS = 2_682_374_400_000
STORED_NAMES = (b"\r\nevents\r\n", b"\r\nstaged #")
"""Parts of the fields that `begin` must leave in Redis."""
RESULTS: dict[str, dict[str, Any]] = {
    "deadlines": {
        "handled": [f"{value} k b'\\x00\\xff' at its time" for value in ("first", "second", "committed", "last")],
        "waiting": {"count": 2, "overdue": 0, "next_due_ms": IN_2055_MS, "undecided": 0},
    },
    "reminders": {
        "handled": ["paid k None", "overdue k b'\\x00\\xff'"],
        "waiting": {"count": 1, "overdue": 0, "next_due_ms": IN_2055_MS, "undecided": 0},
    },
}
"""What `finish` must return. No event of an unfinished transaction comes, and `overdue` does not pass the payment."""


class Service:
    """The app with the outbox, and what it has handled in each topic."""

    def __init__(self, storage: str, folder: Path) -> None:
        self.app = RedBroker(storage)
        self.database = sqlalchemy.create_engine(f"sqlite:///{folder}/{DATABASE}", poolclass=sqlalchemy.NullPool)
        self.outbox = self.app.outbox(self.database)
        self.topics = {name: self.app.topic(name, key=str, value=str) for name in TOPICS}
        self.handled: dict[str, list[str]] = {name: [] for name in TOPICS}
        for name, topic in self.topics.items():
            topic.subscribe(group=name, auto_offset_reset="earliest")(self.handle)

    async def handle(self, value: str, ctx: Context) -> None:
        headers = dict(ctx.headers)
        line = f"{value} {ctx.key} {headers.get('h')!r}"
        if headers.get("due") == b"%d" % ctx.record.timestamp_ms:
            line += " at its time"
        self.handled[ctx.record.topic].append(line)


def build_options(at: datetime) -> dict[str, Any]:
    """Return the options of an event whose handler knows when it was due."""
    return {"key": "k", "at": at, "headers": {"h": b"\0\xff", "due": b"%d" % (at.timestamp() * 1000)}}


async def send_deadlines(storage: str) -> None:
    """Send events in another order than that of their times, and die in a transaction."""
    async with Producer(storage, transactional_id="deadlines") as in_transactions, Producer(storage) as producer:
        soon = datetime.now(UTC).replace(microsecond=0) + SOON
        await producer.send("deadlines", "in 2055", **build_options(IN_2055))
        await producer.send("deadlines", "last", **build_options(soon + timedelta(seconds=2)))
        for value in ("first", "second"):
            await producer.send("deadlines", value, **build_options(soon))
        async with in_transactions.transaction() as transaction:
            transaction.send("deadlines", "committed", **build_options(soon + timedelta(seconds=1)))
        async with in_transactions.transaction() as transaction:
            await transaction.send("deadlines", "not committed", **build_options(soon))
            os.kill(os.getpid(), signal.SIGKILL)


async def begin(storage: str, folder: Path) -> None:
    """Leave events that are due soon, and in 2055. No worker may run, because it would append the former."""
    service = Service(storage, folder)
    reminders = service.topics["reminders"]
    outbox_tables(tables := sqlalchemy.MetaData())
    tables.create_all(service.database)
    with service.database.begin() as db:
        service.outbox.add(db, reminders, "in 2055", key="k", at=IN_2055)
        service.outbox.add(db, reminders, "overdue", key="k", delay="1s", headers={"h": b"\0\xff"})
        service.outbox.add(db, reminders, "paid", key="k")
    async with open_engine(Settings(storage_url=storage)) as engine:  # so the server outlives the sender
        await create_uncompared_topics(storage, *TOPICS)
        await run("tests.system.stored.deadlines", storage)
        assert (await load_waiting(engine, "deadlines"))["count"] >= 4, "the events were not sent, or have come already"


async def load_waiting(engine: Engine, topic: str) -> dict[str, Any]:
    """Return how many events wait in a topic, and when the next one is due."""
    [row] = await OverRedis(engine, ADMIN_EXTENSIONS).load_report(TOPIC_DELAYED_EVENTS, topic)
    return {name: value for name, value in row.items() if name in ("count", "overdue", "next_due_ms", "undecided")}


async def finish(storage: str, folder: Path) -> dict[str, Any]:
    """Replace the open transaction, and send the outbox. Return what is handled in each topic, and what waits."""
    service = Service(storage, folder)

    async def is_done() -> bool:
        return all(len(service.handled[name]) >= len(RESULTS[name]["handled"]) for name in TOPICS)

    async with Producer(storage, transactional_id="deadlines") as producer, producer.transaction() as transaction:
        transaction.send("deadlines", "after 2055", **build_options(IN_2055 + SOON))
    async with service.app, open_engine(Settings(storage_url=storage)) as engine:
        await until(is_done)
        await asyncio.sleep(0.3)  # what comes too early or too often is wrong
        return {
            name: {"handled": service.handled[name], "waiting": await load_waiting(engine, name)} for name in TOPICS
        }


if __name__ == "__main__":
    asyncio.run(send_deadlines(sys.argv[1]))
