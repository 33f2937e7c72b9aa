"""During a deployment, rows of the new version are sent while the old version holds the lock."""

import contextlib
from collections.abc import AsyncIterator

import pytest
import sqlalchemy as sa

from redbroker import Avro, RedBroker
from redbroker.app.outbox import lock, relay
from tests.support.apps import host_of
from tests.support.outbox_service import column
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)


@contextlib.asynccontextmanager
async def run_old_version(storage: str, engine: sa.Engine) -> AsyncIterator[RedBroker]:
    """Run an app that declares nothing, and holds the lock."""
    app = RedBroker(storage)
    app.outbox(engine, lock="1h")
    async with app:
        await until(lambda: app.health()["outbox"]["state"] == "sending")
        yield app


async def test_a_relay_sends_to_topics_and_queues_that_it_does_not_declare(valkey: Server, engine: sa.Engine) -> None:
    new = RedBroker(valkey.url)
    refunds = new.topic("refunds", value=int)
    mails = new.queue("mails", value=str)
    outbox = new.outbox(engine)
    async with run_old_version(valkey.url, engine) as old, new:
        with engine.begin() as db:
            outbox.add(db, refunds, 1)
            outbox.add(db, mails, "ann")
        await until(lambda: old.counts()[0] == {"refunds": 1, "mails": 1})


async def test_a_relay_creates_no_topic_that_it_does_not_declare(valkey: Server, engine: sa.Engine) -> None:
    new = RedBroker(valkey.url)
    refunds = new.topic("refunds", value=int, partitions=7)
    outbox = new.outbox(engine)
    async with run_old_version(valkey.url, engine) as old:
        with engine.begin() as db:
            outbox.add(db, refunds, 1)
        await until(lambda: "refunds, which does not exist" in (old.health()["outbox"]["error"] or ""))
        assert await host_of(old).declared.sender.engine.topics.find("refunds") is None


async def test_a_standby_sends_the_rows_that_need_its_declarations(valkey: Server, engine: sa.Engine) -> None:
    new = RedBroker(valkey.url, schema_registry_url="mock://handover")
    refunds = new.topic("refunds", key=str, value=int, value_schema=Avro('{"type": "int"}'))
    mails = new.queue("mails", value=str)
    outbox = new.outbox(engine)
    seen: list[int] = []
    mailed: list[str] = []

    @refunds.subscribe(group="billing", auto_offset_reset="earliest")
    async def refund(number: int) -> None:
        seen.append(number)

    @mails.worker
    async def mail(name: str) -> None:
        mailed.append(name)

    async with run_old_version(valkey.url, engine) as old, new:
        with engine.begin() as db:
            for number in range(20):
                outbox.add(db, refunds, number, key="ann")
            outbox.add(db, mails, "ann", unique="ann")
        await until(lambda: len(seen) >= 20 and mailed and not column(engine, "SELECT id FROM redbroker_outbox"))
        assert seen == list(range(20))
        assert old.health()["outbox"]["sent"] == 0
        assert (new.health()["outbox"]["state"], new.health()["outbox"]["sent"]) == ("standby", 21)
