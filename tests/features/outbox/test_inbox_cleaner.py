"""A duplicate that has waited for longer than the inbox's `keep` is still skipped, and other rows still expire."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Connection, Context, Job, RedBroker, Retry, TopicPartition, outbox_tables
from redbroker.admin.dead_letters.resend_plan import plan_resend
from redbroker.admin.dead_letters.resending import Selection
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.groups.offsets import Commit
from redbroker.features.outbox import inbox_cleaner
from tests.admin.dead_letters.test_reruns import bury, running
from tests.support.reading import committed
from tests.support.secure_servers import PASSWORDS
from tests.support.servers import Server, wait_until
from tests.support.teams import running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sa.Engine]:
    database = sa.create_engine(f"sqlite:///{tmp_path}/billing.db")
    metadata = sa.MetaData()
    outbox_tables(metadata)
    metadata.create_all(database)
    yield database
    database.dispose()


def count_rows(database: sa.Engine) -> int:
    with database.connect() as db:
        return db.exec_driver_sql("SELECT count(*) FROM redbroker_inbox WHERE id NOT LIKE 'service:%'").scalar_one()


class Billing:
    """A service whose inbox remembers an event for a second. It fails for the order "bad" until it `is_fixed`."""

    def __init__(self, url: str, database: sa.Engine, keep: str = "1s", **settings: Any) -> None:
        self.app = RedBroker(url, **settings)
        self.orders = self.app.topic("orders", key=str, value=str, partitions=1)
        self.billed: list[str] = []
        self.is_fixed = False
        retry = Retry(backoff="fixed", backoff_s=0.2)
        self.orders.subscribe(group="billing", inbox=self.app.inbox(database, keep=keep), retry=retry)(self.bill)

    def bill(self, order: str, ctx: Context) -> None:
        if order == "bad" and not self.is_fixed:
            raise LookupError(order)
        self.billed.append(order)

    async def send(self, order: str, key: str) -> None:
        await self.orders.send(order, key=key, headers={"outbox-id": f"orders/{order}"})

    @property
    def skipped_count(self) -> int:
        return self.app.health()["subscriptions"][0]["inbox_skipped"]


async def test_only_the_row_of_a_duplicate_behind_a_waiting_record_stays(valkey: Server, database: sa.Engine) -> None:
    billing = Billing(valkey.url, database)
    billing.app.inbox(database, keep="1s", replay="unused")  # another inbox cleans the same table
    async with billing.app:
        for order, key in (("tea", "ann"), ("bad", "ann"), ("tea", "ann"), ("milk", "bob"), ("rice", "cid")):
            await billing.send(order, key)
        await until(lambda: len(billing.billed) == 3)
        await until(lambda: count_rows(database) == 1)
        await asyncio.sleep(3)  # a row that was renewed only once would have ended
        billing.is_fixed = True
        await until(lambda: billing.skipped_count == 1)
    assert billing.billed == ["tea", "milk", "rice", "bad"]


@pytest.mark.parametrize("records_max", [1, inbox_cleaner.RECORDS_MAX])
async def test_a_service_that_was_stopped_for_long_skips_what_it_had_not_committed(
    valkey: Server, connection: Connection, database: sa.Engine, monkeypatch: pytest.MonkeyPatch, records_max: int
) -> None:
    monkeypatch.setattr(inbox_cleaner, "RECORDS_MAX", records_max)
    billing = Billing(valkey.url, database)
    async with billing.app:
        for order in ("tea", "milk", "rice"):
            await billing.send(order, "ann")
        await until(lambda: len(billing.billed) == 3)
    assert await committed(connection, "billing") == {TopicPartition("orders", 0): 3}
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 1)])  # as if it had crashed before
    await asyncio.sleep(2.2)
    async with billing.app:
        await until(lambda: billing.skipped_count == 2)
        await until(lambda: count_rows(database) == 0)
    assert billing.billed == ["tea", "milk", "rice"]


async def test_a_process_cleans_soon_after_its_start(
    valkey: Server, database: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox_cleaner, "FIRST_ROUND_S", 0.01)
    with database.begin() as db:
        db.exec_driver_sql("INSERT INTO redbroker_inbox (id, expires_ms) VALUES ('old', 1)")
    async with Billing(valkey.url, database, keep="14d").app:
        await until(lambda: count_rows(database) == 0)


async def test_the_row_of_an_unfinished_job_stays(valkey: Server, database: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    inbox = app.inbox(database, keep="1s")
    answers = []

    @app.queue("work", retry=Retry(attempts=2, backoff="fixed", backoff_s=4)).function
    async def work(job: Job) -> None:
        with database.begin() as db:
            answers.append(inbox.is_new(db, job))
        if job.attempt == 1:
            raise ConnectionError  # like a crash, it leaves the job unfinished after its commit

    async with app:
        await work.send()
        await until(lambda: len(answers) == 2)
    assert answers == [True, False]


async def test_the_row_of_an_unfinished_job_with_the_option_stays(valkey: Server, database: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    attempts = []

    @app.around_job
    def fail_after_commit(job: Job) -> Iterator[None]:
        yield
        assert job.attempt > 1

    queue = app.queue("work", retry=Retry(attempts=2, backoff="fixed", backoff_s=4))
    queue.worker(inbox=app.inbox(database, keep="1s"))(lambda _, job: attempts.append(job.attempt))
    async with app:
        await queue.send(b"", result=True)  # its row has its id, and not its position
        await until(lambda: app.health()["queues"][0]["inbox_skipped"] or len(attempts) > 1)
    assert attempts == [1]


@pytest.mark.parametrize(("keep", "is_refused"), [("14d", True), ("30d", False)])
async def test_a_dead_letter_that_another_inbox_has_forgotten_goes_only_to_its_own_group(
    valkey: Server, connection: Connection, database: sa.Engine, keep: str, is_refused: bool
) -> None:
    billing = Billing(valkey.url, database, keep)
    billing.orders.subscribe(group="shipping", dlq="shipping.dlq")(lambda order: {}[order])
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)

    async def has_declared() -> bool:
        return bool((await cluster.load_report(catalog.DECLARATIONS, topics="orders"))["declarations"])

    async with billing.app:
        now_ms = await connection.engine.activity.cluster_now_ms()
        await billing.orders.send("old", key="ann", timestamp_ms=now_ms - 20 * 86_400_000)
        await billing.orders.send("new", key="bob")
        await until(lambda: billing.app.health()["subscriptions"][1]["dead"] == 2)
        await until(has_declared)
        topic = await cluster.find_topic("shipping.dlq")
        for_all = await plan_resend(cluster, topic, Selection())
        for_one = await plan_resend(cluster, topic, Selection(only_failed_group=True))
    assert for_all.targets == {"orders": 1 if is_refused else 2}
    assert ["`redbroker dlq retry`" in reason for reason in for_all.skipped] == [True] * is_refused
    assert for_one.targets.total() == 2


def test_an_ordinary_login_cleans_and_another_team_cannot_resend_past_the_stopped_service(
    tmp_path: Path, database: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with running_teams(tmp_path) as teams:
        teams.redis.out("topic create orders -p 1")
        teams.redis.out("acl add alice -o read -o write --topic orders")
        teams.redis.out("acl add bob -o read -o write --topic orders")
        teams.redis.out("acl add bob -o all --group billing --topic billing.*")
        billing = Billing(
            f"kafka://{teams.servers.addresses['sasl_ssl']}",
            database,
            kafka_username="bob",
            kafka_password_file=teams.file("bob", PASSWORDS["bob"]),
            kafka_tls_ca_file=str(teams.servers.authority.ca),
        )
        with running(billing.app) as portal:
            for order, key in (("tea", "ann"), ("bad", "ann"), ("tea", "ann"), ("milk", "bob")):
                portal.call(billing.send, order, key)
            wait_until(lambda: len(billing.billed) == 2)
            wait_until(lambda: count_rows(database) == 1)
        assert "The inbox" not in caplog.text
        bury(teams, "a.dead", "orders", "a.shipping")
        result = teams.user("alice")("dlq resend a.dead --all --yes")
    assert "the inbox of a group that you may not describe" in " ".join((result.out + result.err).split())
