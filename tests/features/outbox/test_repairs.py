"""Redis goes back: the relay sends again what it has lost, ahead of newer events, and nothing else."""

import asyncio
import contextlib
import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Admin, RedBroker
from redbroker.base.errors import value_or_raise
from redbroker.base.troubles import NEW_CLUSTER, OLDER_LOSS, RESENT
from redbroker.client.remote.brokers import Brokers
from redbroker.engine.log.log import Read
from redbroker.engine.slots import key_slot
from redbroker.features.outbox import kept_runs, lock, ownership, repairs
from redbroker.wire.records import iter_records
from tests.support.clusters import a_cluster, a_sentinel, in_step
from tests.support.command import as_json
from tests.support.erasure import find_in_redis
from tests.support.outbox_service import column
from tests.support.repetitions import seeds
from tests.support.secure_servers import PASSWORDS
from tests.support.servers import Server
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until
from tests.support.worker_process import running_workers

pytestmark = pytest.mark.slow


def save(server: Server) -> bytes:
    server.command("SAVE")
    return (server.directory / "dump.rdb").read_bytes()


async def restore(server: Server, snapshot: bytes | None) -> None:
    """Restart a server with a snapshot, or with all its data. The relay's sends wait for it meanwhile."""
    if snapshot is None:
        server.command("CLIENT", "PAUSE", 10_000, "WRITE")
        snapshot = save(server)
    server.kill()
    (server.directory / "dump.rdb").write_bytes(snapshot)
    await asyncio.sleep(1.05 - time.time() % 1)  # a leader epoch counts seconds
    server.start()


class Shop:
    """An app with an outbox. The key of a value is its part before the colon."""

    def __init__(self, url: str, engine: sa.Engine, prefix: str = "", **settings: Any) -> None:
        self.app = RedBroker(url, **settings)
        self.engine = engine
        self.orders = self.app.topic(f"{prefix}orders", key=str, value=str, partitions=2)
        self.mails = self.app.queue(f"{prefix}mails", value=str)
        self.outbox = self.app.outbox(engine, lock="1s")

    def commit(self, *values: str, **options: Any) -> None:
        with self.engine.begin() as db:
            for value in values:
                self.outbox.add(db, self.orders, value, key=value.split(":")[0], **options)

    def commit_job(self, value: str, **options: Any) -> str:
        with self.engine.begin() as db:
            return self.outbox.add(db, self.mails, value, **options)

    async def send(self, *values: str, **options: Any) -> None:
        self.commit(*values, **options)
        await until(lambda: not self.count("outbox"), 30)

    def count(self, table: str) -> int:
        return column(self.engine, f"SELECT count(*) FROM redbroker_{table}")[0]

    def list_causes(self) -> set[str]:
        return {trouble.cause for trouble in self.app.connection._troubles.list_lasting()}

    async def read(self) -> list[str]:
        engine = self.app.connection.engine
        values = []
        topic = await engine.topics.find(self.orders.name)
        for partition in range(2):
            [result] = await engine.log.read([Read(topic, partition, 0, 1 << 20)], max_bytes=1 << 20)
            for stored in value_or_raise(result).batches:
                values += [bytes(record.value).decode() for record in iter_records(stored.batch)]
        return values


def group_by_key(values: list[str]) -> dict[str, list[str]]:
    groups = defaultdict[str, list[str]](list)
    for value in values:
        groups[value.split(":")[0]].append(value)
    return groups


@pytest.fixture
def driver() -> str:
    return "pysqlite"


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)
    with Server() as server:
        yield server


@pytest.fixture
def teams(tmp_path: Path) -> Iterator[Teams]:
    with running_teams(tmp_path) as teams:
        yield teams


@pytest.fixture
async def shop(server: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(repairs, "WATCH_S", 0.1)
    shop = Shop(server.url, engine)
    async with shop.app:
        yield shop


@pytest.mark.parametrize("seed", seeds(quick=1, total=3))
@pytest.mark.parametrize(("driver", "scheme"), [("psycopg", "redis"), ("pysqlite", "kafka")])
async def test_each_event_is_in_redis_once_and_in_order_after_drawn_losses(
    server: Server, engine: sa.Engine, scheme: str, seed: int
) -> None:
    draw = random.Random(seed)
    committed: list[str] = []

    async def keep_committing() -> None:
        while True:
            committed.append(f"{draw.choice('abcde')}:{len(committed)}")
            shop.commit(committed[-1])
            await asyncio.sleep(0.01)

    with contextlib.ExitStack() as stack:
        url = server.url
        if scheme == "kafka":
            [worker] = stack.enter_context(running_workers(server.url, count=1))
            url = f"kafka://{worker.address}"
        shop = Shop(url, engine)
        async with shop.app:
            traffic = asyncio.create_task(keep_committing())
            for has_loss in draw.sample([True, True, False], k=3):
                snapshot = save(server)
                sent_count = shop.app.health()["outbox"]["sent"] + len(committed) // 10 + 5
                await until(lambda count=sent_count: shop.app.health()["outbox"]["sent"] > count, 30)
                await restore(server, snapshot if has_loss else None)
            traffic.cancel()
            last_values = [f"{key}:last" for key in "abcde"]
            await shop.send(*last_values)
            assert group_by_key(await shop.read()) == group_by_key(committed + last_values)
            assert RESENT in shop.list_causes() and OLDER_LOSS not in shop.list_causes()


@pytest.mark.parametrize("has_topic", [True, False])
async def test_a_relay_repairs_before_its_first_send(server: Server, engine: sa.Engine, has_topic: bool) -> None:
    async with RedBroker(server.url):
        snapshot = save(server)
    first = Shop(server.url, engine)
    async with first.app:
        await first.send("a:1")
        snapshot = save(server) if has_topic else snapshot
        await first.send("a:2", "a:3")
    await restore(server, snapshot)
    second = Shop(server.url, engine)
    second.commit("a:4")
    async with second.app:
        await second.send()
        assert await second.read() == ["a:1", "a:2", "a:3", "a:4"]


async def test_a_second_loss_right_after_a_repair_is_repaired_too(server: Server, shop: Shop) -> None:
    """Both new servers could begin the same leader epoch, because that counts seconds."""
    await shop.send("a:1")
    snapshot = save(server)
    await shop.send("a:2")
    await restore(server, snapshot)
    await shop.send("a:3")
    server.kill()
    server.start()
    await shop.send("a:4")
    assert await shop.read() == ["a:1", "a:2", "a:3", "a:4"]


@pytest.mark.parametrize("has_loss", [True, False])
async def test_a_delayed_job_is_sent_again_through_the_kafka_port(
    server: Server, engine: sa.Engine, has_loss: bool
) -> None:
    with running_workers(server.url, count=1) as [worker]:
        shop = Shop(f"kafka://{worker.address}", engine)
        async with shop.app:
            shop.commit_job("kept", delay="1h", unique="a")
            await shop.send()
            snapshot = save(server)
            shop.commit_job("lost", delay="1h", unique="b")
            await shop.send()
            await restore(server, snapshot if has_loss else None)
            shop.commit_job("new", delay="1h", unique="c")
            await shop.send()
            assert shop.app.health()["outbox"]["sent"] == 3 + has_loss
    [key] = server.command("KEYS", "*:delayed_batches")
    assert server.command("HLEN", key) == 3


async def test_a_lost_cancellation_is_named_with_the_repair(server: Server, shop: Shop) -> None:
    await shop.send("a:1")
    shop.commit_job("kept", delay="1h")
    await shop.send()
    snapshot = save(server)
    job_id = shop.commit_job("cancelled", delay="1h", result=True)
    await shop.send()
    assert await shop.app.job(job_id).cancel()
    await restore(server, snapshot)
    await until(lambda: shop.app.health()["outbox"]["sent"] == 4, 30)
    troubles = shop.app.connection._troubles.list_lasting()
    [resent] = [trouble for trouble in troubles if trouble.cause == RESENT]
    assert "cancel them again" in resent.remedy
    assert await shop.app.job(job_id).cancel()


@pytest.mark.parametrize("driver", ["psycopg"])
@pytest.mark.parametrize("has_loss", [True, False])
async def test_a_key_ends_with_its_last_event_if_a_failover_brings_an_earlier_row_back(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, has_loss: bool
) -> None:
    async def fail_over(self: repairs.Repairs, _: Any) -> None:
        patch.undo()
        if has_loss:
            with shop.engine.begin() as db:
                db.exec_driver_sql("INSERT INTO redbroker_outbox OVERRIDING SYSTEM VALUE TABLE replica")
        await self._rows._sql.run("SELECT 1 / 0")

    with shop.engine.begin() as db:
        shop.outbox.add(db, shop.orders, "a:1", key="a")
        db.exec_driver_sql("CREATE TABLE replica AS TABLE redbroker_outbox")
    await shop.send()
    with monkeypatch.context() as patch:
        patch.setattr(repairs.Repairs, "keep", fail_over)
        await shop.send("a:2")
    assert await shop.read() == ["a:1", "a:2"] * (2 if has_loss else 1)


async def test_only_lost_deadlines_and_jobs_are_sent_again(
    server: Server, shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    def count_waiting() -> Counter[str]:
        keys = server.command("KEYS", "*:delayed_batches")
        return sum((Counter({key.decode()[4:9]: server.command("HLEN", key)}) for key in keys), Counter())

    cancelled_id = shop.commit_job("cancelled", delay="1h", result=True)
    shop.commit_job("kept", delay="1h")
    await shop.send("a:kept", delay="1h")
    assert await shop.app.job(cancelled_id).cancel()
    snapshot = save(server)
    lost_id = shop.commit_job("lost", delay="1h", result=True)
    shop.commit_job("lost", delay="1h", unique="u")
    await shop.send("a:lost", delay="1h")
    await restore(server, snapshot)
    await until(lambda: shop.app.health()["outbox"]["sent"] == 9 and not shop.count("outbox"), 30)
    assert count_waiting() == {"order": 2, "mails": 3}
    assert await shop.app.job(lost_id).cancel()
    await until(shop.app.connection.engine.lost_writes.check)
    assert "delayed events that this process has sent" not in caplog.text


async def test_a_trim_a_deletion_and_a_whole_restart_resend_nothing(server: Server, shop: Shop) -> None:
    engine = shop.app.connection.engine
    await shop.send("a:1", "b:1")
    await engine.log.trim([(engine.topics.get("orders"), partition, -1) for partition in range(2)])
    await restore(server, None)
    await shop.send("a:2")
    await engine.topics.delete("orders")
    await shop.send("a:3")
    assert await shop.read() == ["a:3"]
    assert shop.app.health()["outbox"]["sent"] == 4 and RESENT not in shop.list_causes()


async def test_an_erasure_resends_nothing(server: Server, shop: Shop) -> None:
    await shop.send("b:1", "annabel:1")
    await shop.send("annabel:later", delay="1h")
    async with Admin(server.url) as admin:
        erasure = await admin.erase_key("orders", "annabel")
    assert (erasure.records, erasure.delayed_events) == (1, 1)
    assert any("redbroker_sent" in copy and "redbroker_outbox" in copy for copy in erasure.remaining)
    await restore(server, None)  # the relay now compares its kept rows with the logs
    await shop.send("b:2", "a:1", "c:1")
    assert shop.app.health()["outbox"]["sent"] == 6 and RESENT not in shop.list_causes()
    assert find_in_redis(server, b"annabel") == []


@pytest.mark.parametrize("has_inbox", [True, False])
async def test_a_lost_commit_needs_a_check_only_without_an_inbox(
    server: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture, has_inbox: bool
) -> None:
    shop = Shop(server.url, engine)
    handled = []

    @shop.orders.subscribe(group="billing", inbox=shop.app.inbox(engine) if has_inbox else None)
    def bill(value: str) -> None:
        handled.append(value)

    async with shop.app, Admin(server.url) as admin:

        async def has_committed(offset: int) -> bool:
            commits = await admin.offsets("billing")
            return any(commit.offset == offset for commit in commits.values())

        await shop.send("a:1")
        await until(lambda: has_committed(1))
        before = {key: server.command("DUMP", key) for key in server.command("KEYS", "*{g:billing}*")}
        await shop.send("a:2")
        await until(lambda: has_committed(2))
        for key, value in before.items():
            server.command("RESTORE", key, 0, value, "REPLACE")
        await until(lambda: "has lost the commit" in caplog.text, 30)
        await until(lambda: has_committed(2), 30)
    [line] = [record for record in caplog.records if "has lost the commit" in record.message]
    assert handled.count("a:2") == (1 if has_inbox else 2)
    assert (line.levelname, "Fix: check" in line.message) == (("WARNING", False) if has_inbox else ("ERROR", True))


async def test_a_loss_of_later_writes_brings_no_erased_event_back(server: Server, shop: Shop) -> None:
    await shop.send("b:1", "annabel:1")
    await shop.send("annabel:later", delay="1h")
    async with Admin(server.url) as admin:
        await admin.erase_key("orders", "annabel")
    snapshot = save(server)
    await shop.send("a:1", "b:2", "c:1", "d:1")
    await shop.send("a:later", "b:later", "c:later", "d:later", delay="1h")
    await restore(server, snapshot)
    await shop.send("b:3")
    assert {"a:1", "b:2", "c:1", "d:1"} <= set(await shop.read())
    assert find_in_redis(server, b"annabel") == []


async def test_erased_events_that_a_repair_brings_back_are_listed(
    server: Server, shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.send("b:1")
    snapshot = save(server)
    await shop.send("annabel:1")
    async with Admin(server.url) as admin:
        await admin.erase_key("orders", "annabel")
    await restore(server, snapshot)
    await shop.send("b:2")
    assert "annabel:1" in await shop.read()
    [resent] = [trouble for trouble in shop.app.connection._troubles.list_lasting() if trouble.cause == RESENT]
    assert "erased keys" in resent.remedy and "erased keys" in caplog.text


@pytest.mark.parametrize(("driver", "key"), [("psycopg", "'ann'"), ("pysqlite", "CAST('ann' AS BLOB)")])
async def test_the_kept_events_of_a_key_can_be_deleted_as_an_erasure_says(server: Server, shop: Shop, key: str) -> None:
    await shop.send("b:1")
    snapshot = save(server)
    await shop.send("ann:1", "b:2", "ann:2")
    await shop.send("ann:later", delay="1h")
    async with Admin(server.url) as admin:
        advice = " ".join((await admin.erase_key("orders", "ann")).remaining)
    [statement] = re.findall("DELETE [^;]+", advice)
    assert key.replace("ann", "KEY") in advice
    with shop.engine.begin() as db:
        assert db.exec_driver_sql(statement.replace("'KEY'", key)).rowcount == 3
    await restore(server, snapshot)
    await shop.send("b:3")
    assert await shop.read() == ["b:1", "b:2", "b:3"]
    assert OLDER_LOSS not in shop.list_causes()


async def test_a_loss_of_expired_events_is_listed(server: Server, shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.send("a:1")
    snapshot = save(server)
    with monkeypatch.context() as patch:
        patch.setattr(kept_runs, "KEEP_MS", 200)
        await shop.send("a:2")
        await until(lambda: not shop.count("sent"))
    await shop.send("a:3")
    await restore(server, snapshot)
    await until(lambda: shop.list_causes() >= {RESENT, OLDER_LOSS} and not shop.count("outbox"), 30)
    assert await shop.read() == ["a:1", "a:3"]


async def test_a_later_relay_lists_a_loss_of_expired_events_but_none_after_them(
    server: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first loss takes a record of another sender, which lies between an expired event and a kept one."""
    monkeypatch.setattr(repairs, "WATCH_S", 0.1)
    first = Shop(server.url, engine)
    async with first.app:
        await first.send("a:1")
        old_snapshot = save(server)
        with monkeypatch.context() as patch:
            patch.setattr(kept_runs, "KEEP_MS", 200)
            await first.send("a:2")
            await until(lambda: not first.count("sent"))
        snapshot = save(server)
        await first.orders.send("a:foreign", key="a")
        await first.send("a:3")
    await restore(server, snapshot)
    second = Shop(server.url, engine)
    async with second.app:
        await second.send("a:4")
        assert await second.read() == ["a:1", "a:2", "a:3", "a:4"]
        assert OLDER_LOSS not in second.list_causes()
    await restore(server, old_snapshot)
    third = Shop(server.url, engine)
    async with third.app:
        await third.send("a:5")
        assert await third.read() == ["a:1", "a:3", "a:4", "a:5"]
        assert OLDER_LOSS in third.list_causes()


def test_a_topic_with_events_of_an_outbox_can_be_copied(server: Server, engine: sa.Engine) -> None:
    async def send() -> None:
        shop = Shop(server.url, engine)
        async with shop.app:
            await shop.send("a:1")
            await restore(server, None)
            await shop.send("a:2")

    asyncio.run(send())
    assert as_json("topic", "copy", "orders", "copy", "--storage", server.url)["records"] == 2


@pytest.mark.parametrize("ending", ["backup", "move"])
async def test_an_empty_redis_gets_nothing_until_its_backup_or_a_move(
    server: Server, shop: Shop, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    await shop.send("a:1")
    engine = shop.app.connection.engine
    monkeypatch.setattr(engine, "settings", engine.settings.model_copy(update={"storage_disposable": False}))
    snapshot = save(server)
    await shop.send("a:2")
    server.flush()
    shop.commit("a:3")
    await until(lambda: NEW_CLUSTER in shop.list_causes())
    assert (shop.count("outbox"), shop.count("sent")) == (1, 2)
    if ending == "backup":
        await restore(server, snapshot)
    else:
        async with RedBroker(server.url) as other:
            cluster = await ownership.load_cluster(other.connection.engine)
        with shop.engine.begin() as db:
            db.exec_driver_sql(ownership.MOVE, (ownership.Owner(cluster, resends=True).to_json(),))
    await until(lambda: not shop.count("outbox"), 30)
    assert await shop.read() == ["a:1", "a:2", "a:3"]
    assert NEW_CLUSTER not in shop.list_causes()


async def test_what_an_empty_redis_lacks_proves_no_loss_in_its_backup(
    server: Server, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.send("a:1")
    engine = shop.app.connection.engine
    monkeypatch.setattr(engine, "settings", engine.settings.model_copy(update={"storage_disposable": False}))
    snapshot = save(server)
    find_first_lost = repairs.find_first_lost
    is_restored = asyncio.Event()

    async def find_slowly(*arguments: Any) -> int | None:
        first = await find_first_lost(*arguments)
        await is_restored.wait()
        return first

    monkeypatch.setattr(repairs, "find_first_lost", find_slowly)
    server.flush()
    await asyncio.sleep(10 * repairs.WATCH_S)  # the relay looks at the empty Redis
    await restore(server, snapshot)
    await until(engine.is_reachable)
    is_restored.set()
    await shop.send("a:2")
    assert await shop.read() == ["a:1", "a:2"]


@pytest.mark.long
@pytest.mark.parametrize("has_loss", [True, False])
async def test_a_failover_resends_just_what_the_replica_lacks(engine: sa.Engine, has_loss: bool) -> None:
    with a_sentinel() as sentinels:
        shop = Shop(sentinels.url, engine, min_insync_replicas=1)
        async with shop.app:
            await shop.send("a:1")
            in_step(sentinels.master)
            if has_loss:
                sentinels.replica.command("CONFIG", "SET", "masterauth", "wrong")
                sentinels.master.command("CLIENT", "KILL", "TYPE", "replica")
            await shop.send("a:2", "a:3")
            if not has_loss:
                in_step(sentinels.master)
            sentinels.kill_master()
            await shop.send("a:4")
            assert await shop.read() == ["a:1", "a:2", "a:3", "a:4"]
            assert shop.app.health()["outbox"]["sent"] == (6 if has_loss else 4)


@pytest.mark.long
async def test_one_shard_goes_back_and_a_moved_slot_resends_nothing(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shard has the partitions. The other one keeps the states of jobs, of which one is cancelled."""
    monkeypatch.setattr(repairs, "WATCH_S", 0.2)
    slots = {key_slot(f"{{{name}:{number}}}".encode()) for name in ("orders", "mails") for number in range(2)}
    with a_cluster(2, 0, slots=[sorted(set(range(16_384)) - slots), sorted(slots)]) as cluster:
        other, shard = cluster.nodes
        shop = Shop(cluster.url, engine, num_partitions=2)
        async with shop.app:
            await shop.send("a:1", "d:1")
            snapshot = save(shard)
            cancelled_id = shop.commit_job("cancelled", delay="1h", result=True)
            shop.commit_job("delayed", delay="1h", result=True)
            shop.commit_job("appended", result=True)
            await shop.send("a:2", "d:2")
            assert await shop.app.job(cancelled_id).cancel()
            await restore(shard, snapshot)
            await until(lambda: shop.app.health()["outbox"]["sent"] == 12 and not shop.count("outbox"), 30)
            assert [shard.command("HLEN", key) for key in shard.command("KEYS", "*:delayed_batches")] == [1]
            assert [shard.command("XLEN", key) for key in shard.command("KEYS", "*mails*:log")] == [1]
            for number in range(2):
                list(cluster.migrate_key_by_key(key_slot(b"{orders:%d}" % number), other))
            await shop.send("a:3", "d:3")
            assert group_by_key(await shop.read()) == {key: [f"{key}:{n}" for n in (1, 2, 3)] for key in "ad"}


@pytest.mark.long
@pytest.mark.parametrize("has_witnesses", [True, False], ids=["worker", "as Apache Kafka"])
async def test_a_team_repairs_through_the_kafka_port(
    engine: sa.Engine, teams: Teams, monkeypatch: pytest.MonkeyPatch, has_witnesses: bool
) -> None:
    """Without witnesses, the lost deadline is not proved, and the one that Redis still has is not doubled."""
    monkeypatch.setattr(repairs, "WATCH_S", 0.2)
    has_api = Brokers.has_api
    monkeypatch.setattr(
        Brokers, "has_api", lambda self, api: (has_witnesses or api != "witness") and has_api(self, api)
    )
    server = teams.storage
    address = teams.servers.addresses["sasl_ssl"].rpartition("/")[2]
    monkeypatch.setenv("REDBROKER_KAFKA_USERNAME", "alice")
    monkeypatch.setenv("REDBROKER_KAFKA_PASSWORD_FILE", teams.file("password", PASSWORDS["alice"]))
    monkeypatch.setenv("REDBROKER_KAFKA_TLS_CA_FILE", str(teams.servers.authority.ca))
    shop = Shop(f"kafka://{address}", engine, prefix="a.")
    async with shop.app:
        await shop.send("a:1")
        await shop.send("a:kept", delay="1h")
        snapshot = save(server)
        await shop.send("a:2")
        await shop.send("a:lost", delay="1h")
        await restore(server, snapshot)
        await until(lambda: RESENT in shop.list_causes(), 30)
        await shop.send("a:3")
        assert await shop.read() == ["a:1", "a:2", "a:3"]
        [key] = server.command("KEYS", "*:delayed_batches")
        assert server.command("HLEN", key) == (2 if has_witnesses else 1)
