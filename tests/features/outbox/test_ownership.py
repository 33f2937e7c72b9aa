"""A table belongs to one cluster: which processes send its rows, and where these arrive."""

import asyncio
import json
import random
import secrets
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from redbroker.client.config import warn_once
from redbroker.client.connection import Connection
from redbroker.engine.keys import MetaKeys
from redbroker.features.outbox import lock, origins, ownership, relay
from redbroker.features.outbox.clusters import Cluster, TableState, decide
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.outbox_service import column
from tests.support.repetitions import seeds
from tests.support.servers import Server, beside_dev
from tests.support.waiting import until
from tests.support.worker_process import running_workers

OTHER_CLUSTER = json.dumps({"id": "other", "storage": "redis://127.0.0.1:2", "prefix": "rb", "machine": ""})


class Process:
    """An app with an outbox, which collects the events that arrive in its cluster."""

    def __init__(self, engine: sa.Engine, storage: str | None, topic: str = "orders", **settings: Any) -> None:
        self.app = RedBroker(storage, **settings)
        self.engine = engine
        self.arrived = set[str]()
        self.orders = self.app.topic(topic, value=str, partitions=1)
        self.outbox = self.app.outbox(engine, lock="1s")

        @self.orders.subscribe(group="g", auto_offset_reset="earliest")
        async def collect(value: str) -> None:
            self.arrived.add(value)

    def add(self, value: str) -> None:
        with self.engine.begin() as db:
            self.outbox.add(db, self.orders, value)

    def add_unmarked(self, value: str) -> None:
        """Add a row without an origin."""
        self.add(value)
        with self.engine.begin() as db:
            row_id, stored = db.execute(sa.text("SELECT id, details FROM redbroker_outbox ORDER BY id DESC")).first()
            details = {name: part for name, part in json.loads(stored).items() if name in ("headers", "schemas")}
            update = sa.text("UPDATE redbroker_outbox SET details = :details WHERE id = :id")
            db.execute(update, {"details": json.dumps(details), "id": row_id})

    def __getitem__(self, field: str) -> Any:
        return self.app.health()["outbox"][field]

    async def serve(self, value: str) -> None:
        """Run until an event of its own has arrived."""
        async with self.app:
            await until(lambda: self["state"] == "sending")
            self.add(value)
            await until(lambda: value in self.arrived and not count_rows(self.engine))

    async def be_refused(self) -> str:
        """Run until the relay refuses the table, and return why."""
        async with self.app:
            await until(lambda: self["state"] == "refused")
            assert self["sent"] == 0
            return self["error"]


def count_rows(engine: sa.Engine, condition: str = "true") -> int:
    return column(engine, f"SELECT count(*) FROM redbroker_outbox WHERE {condition}")[0]


@pytest.fixture
def driver() -> str:
    return "pysqlite"


@pytest.fixture(autouse=True)
def short_delays(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    if request.node.get_closest_marker("virtual_time"):
        return
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)
    monkeypatch.setattr(ownership, "CONFIRM_S", 0.05)
    monkeypatch.setattr("redbroker.features.outbox.dispatcher.RETRY_MS", 50)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    origins._hash_address.cache_clear()
    warn_once.cache_clear()


@pytest.fixture
def no_address(short_delays: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let apps run without an address."""
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    with beside_dev():
        yield


@pytest.fixture(scope="module")
def second_redis() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.mark.parametrize("seed", seeds(quick=1, total=10))
@pytest.mark.usefixtures("no_address")
async def test_no_other_process_takes_an_event_of_the_service(
    valkey: Server, second_redis: Server, engine: sa.Engine, seed: int
) -> None:
    """Scripts with other storages run while the service is stopped. Its events still arrive in its own cluster."""
    draw = random.Random(seed)
    service = Process(engine, valkey.url)
    scripts = [
        Process(engine, f"redis://{valkey.address}/1"),
        Process(engine, valkey.url, key_prefix="other"),
        Process(engine, second_redis.url),
        Process(engine, None),
    ]
    await service.serve("first")
    committed = {"first"}
    for number, script in enumerate(draw.sample(scripts * 2, k=5)):
        adds_before_start = draw.random() < 0.5
        if adds_before_start:
            service.add(f"before {number}")
            committed.add(f"before {number}")
        async with script.app:
            await until(lambda s=script: s["state"] != "standby")
            service.add(f"during {number}")
            committed.add(f"during {number}")
            await until(lambda s=script: s["state"] == "refused" or not count_rows(engine, "error IS NULL"))
            assert script["sent"] == 0
        async with service.app:
            await until(lambda: service.arrived == committed and not count_rows(engine))


async def move_table(process: Process) -> None:
    cluster = await ownership.load_cluster(process.app.connection.engine)
    with process.engine.begin() as db:
        db.exec_driver_sql(
            "UPDATE redbroker_relay SET owner = ? WHERE id = 'cluster'", (ownership.Owner(cluster).to_json(),)
        )


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_a_refusal_names_both_clusters_but_no_password(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    with Server(password="canary") as server:
        service = Process(engine, server.url)
        await service.serve("a")
        service.add("b")
        refusal = await Process(engine, server.url, key_prefix="other").be_refused()
    assert refusal.count(server.address) == 2 and "key prefix other" in refusal and refusal in caplog.text
    assert "canary" not in refusal + str(column(engine, "SELECT owner FROM redbroker_relay"))


async def test_a_running_relay_continues_after_a_disposable_redis_has_lost_its_data(
    valkey: Server, engine: sa.Engine
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=str, partitions=1)
    outbox = app.outbox(engine, lock="1s")
    async with app:
        await until(lambda: app.health()["outbox"]["state"] == "sending")
        valkey.flush()
        with engine.begin() as db:
            outbox.add(db, orders, "a")
        await until(lambda: not count_rows(engine))
        started_later = Process(engine, valkey.url)
        async with started_later.app:
            await until(lambda: started_later.arrived == {"a"})
            await until(lambda: started_later["state"] == "standby")


async def test_waiting_events_are_sent_after_a_disposable_redis_has_lost_its_data(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    service = Process(engine, valkey.url)
    await service.serve("a")
    valkey.flush()
    service.add("b")
    restarted = Process(engine, valkey.url)
    await restarted.serve("c")
    assert restarted.arrived == {"b", "c"}
    assert "outbox move" not in caplog.text


async def test_a_redis_that_has_lost_its_data_is_another_cluster(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Connection, "_refuse_lossy_storage", lambda _: asyncio.sleep(0))
    service = Process(engine, valkey.url, storage_disposable=False)
    async with service.app:
        await until(lambda: service["state"] == "sending")
        valkey.flush()
        await until(lambda: service["state"] == "refused")
        service.add("a")
        assert "an empty Redis" in service["error"]
    assert "redbroker outbox move" in await Process(engine, valkey.url, storage_disposable=False).be_refused()
    assert count_rows(engine) == 1


async def test_running_relays_follow_a_move(valkey: Server, engine: sa.Engine) -> None:
    old = Process(engine, valkey.url)
    new = Process(engine, valkey.url, key_prefix="next")
    async with old.app:
        await until(lambda: old["state"] == "sending")
        async with new.app:
            await until(lambda: new["state"] == "refused")
            await move_table(new)
            await until(lambda: (old["state"], new["state"]) == ("refused", "sending"))
            old.add("a")
            await until(lambda: new.arrived == {"a"})


async def test_redis_and_the_kafka_port_are_one_cluster(valkey: Server, engine: sa.Engine) -> None:
    direct = Process(engine, valkey.url)
    await direct.serve("a")
    direct.add("b")
    with running_workers(valkey.url, count=1) as [worker]:
        remote = Process(engine, f"kafka://{worker.address}")
        async with remote.app:
            await until(lambda: "b" in remote.arrived)


@pytest.mark.parametrize("driver", ["psycopg2"])
@pytest.mark.usefixtures("no_address")
async def test_a_process_without_an_address_never_claims_a_table(valkey: Server, engine: sa.Engine) -> None:
    service = Process(engine, valkey.url)
    script = Process(engine, None)
    await script.serve("own")
    async with script.app:
        await until(lambda: script["state"] == "sending")
        service.add("a")
        await until(lambda: script["state"] == "refused")
        assert "no storage address" in script["error"] and script["sent"] == 0
        async with service.app:
            await until(lambda: service.arrived == {"a"})


async def store_without_relay(headers: dict[str, str]) -> None:
    """Store a record in the embedded storage, which no relay has seen then."""
    app = RedBroker()
    orders = app.topic("orders", value=str, partitions=1)
    async with app:
        await orders.send("earlier", headers=headers)


@pytest.mark.usefixtures("no_address")
async def test_a_service_without_an_address_sends_its_rows_without_an_origin(valkey: Server, engine: sa.Engine) -> None:
    await store_without_relay({"outbox-id": "orders/1"})
    service = Process(engine, None)
    for value in ("a", "b"):  # also after a restart
        service.add_unmarked(value)
        await service.serve(f"after {value}")
        assert value in service.arrived
    Process(engine, "redis://127.0.0.1:1").add("of another storage")
    assert "no storage address" in await service.be_refused()


@pytest.mark.usefixtures("no_address")
async def test_what_a_script_has_sent_gives_it_no_rows_without_an_origin(valkey: Server, engine: sa.Engine) -> None:
    await store_without_relay({"other": "header"})
    script = Process(engine, None)
    await script.serve("own")
    service = Process(engine, valkey.url)
    service.add_unmarked("a")
    assert "no storage address" in await script.be_refused()
    await service.serve("b")
    assert service.arrived == {"a", "b"}


@pytest.mark.usefixtures("no_address")
async def test_a_service_without_an_address_keeps_its_rows_with_a_new_host_name(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Process(engine, None)
    await service.serve("a")
    service.add("before")
    monkeypatch.setattr("socket.gethostname", lambda: "next-container")
    origins._hash_address.cache_clear()
    await service.serve("b")
    assert service.arrived == {"a", "before", "b"}


@pytest.mark.usefixtures("no_address")
async def test_a_row_of_another_storage_is_not_overtaken(engine: sa.Engine) -> None:
    script = Process(engine, None)
    async with script.app:
        await until(lambda: script["state"] == "sending")
        with engine.begin() as db:
            for value in ("foreign", "own"):
                script.outbox.add(db, script.orders, value, key=b"same")
            remove_mark = "UPDATE redbroker_outbox SET details = json_remove(details, '$.storage') WHERE value = ?"
            db.exec_driver_sql(remove_mark, (b"foreign",))
        await until(lambda: script["state"] == "refused")
        assert (script["sent"], count_rows(engine)) == (0, 2)


async def test_a_replaced_redis_gets_no_rows_of_the_earlier_one(
    valkey: Server, second_redis: Server, engine: sa.Engine
) -> None:
    service = Process(engine, valkey.url)
    await service.serve("a")
    successor = Process(engine, second_redis.url)
    await successor.serve("b")
    service.add("c")
    assert "its table belongs to" in await successor.be_refused()
    await service.serve("d")
    assert (service.arrived, successor.arrived) == ({"a", "c", "d"}, {"b"})


async def test_a_table_is_not_claimed_while_a_relay_without_a_cluster_serves_it(
    valkey: Server, engine: sa.Engine
) -> None:
    column(engine, "INSERT INTO redbroker_relay VALUES ('relay', 'other', 9e15) RETURNING id")
    states_read = []

    @sa.event.listens_for(engine, "checkout")
    def trace_statements(connection: sqlite3.Connection, *_: object) -> None:
        connection.set_trace_callback(lambda sql: states_read.append("owner <>" in sql))

    service = Process(engine, valkey.url)
    async with service.app:
        await until(lambda: sum(states_read) >= 2)
        assert (service["state"], column(engine, "SELECT id FROM redbroker_relay")) == ("standby", ["relay"])
        column(engine, "DELETE FROM redbroker_relay RETURNING id")
        await until(lambda: service["state"] == "sending")
    assert column(engine, "SELECT id FROM redbroker_relay") == ["cluster"]


async def test_each_test_run_can_have_a_fresh_redis(valkey: Server, second_redis: Server, engine: sa.Engine) -> None:
    await Process(engine, valkey.url).serve("a")
    valkey.flush()
    await Process(engine, valkey.url).serve("b")
    await Process(engine, second_redis.url).serve("c")
    await Process(engine, valkey.url, key_prefix="next").serve("d")
    await Process(engine, f"redis://{valkey.address}/1").serve("e")


async def test_a_fixed_cluster_id_makes_all_storages_one_cluster(valkey: Server, engine: sa.Engine) -> None:
    await Process(engine, valkey.url, cluster_id="tests").serve("a")
    await Process(engine, valkey.url, cluster_id="tests", key_prefix="next").serve("b")


@pytest.fixture
def in_test(redbroker_storage: dict[str, Any], engine: sa.Engine) -> Process:
    """An app with the storage of the fixture `redbroker_storage`."""
    return Process(engine, **redbroker_storage)


async def test_the_tests_of_a_suite_share_a_table(in_test: Process, redbroker_url: str, engine: sa.Engine) -> None:
    await in_test.serve("a")
    in_test.add("left over")
    next_test = Process(engine, redbroker_url, key_prefix="test-0123456789abcdef")
    await next_test.serve("b")
    assert next_test.arrived == {"left over", "b"}
    assert column(engine, "SELECT id FROM redbroker_relay") == []


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pysqlite", "psycopg"])
@pytest.mark.parametrize("has_cluster", [False, True])
async def test_a_test_takes_neither_the_table_nor_the_rows_of_a_service(
    in_test: Process,
    valkey: Server,
    engine: sa.Engine,
    has_cluster: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    service = Process(engine, valkey.url)
    if has_cluster:
        await service.serve("first")
    owners = column(engine, "SELECT owner FROM redbroker_relay")
    service.add("a")
    service.add_unmarked("b")
    monkeypatch.setattr(origins, "PROCESS", secrets.token_hex(4))
    for value in ("of one test", "of the next"):
        in_test.add(value)
        with engine.begin() as db:  # all rows have one key, and the first has failed
            db.exec_driver_sql("UPDATE redbroker_outbox SET key_hash = 1")
            db.exec_driver_sql(
                "UPDATE redbroker_outbox SET retry_ms = 1 WHERE id = (SELECT min(id) FROM redbroker_outbox)"
            )
        async with in_test.app:
            await until(lambda v=value: v in in_test.arrived and count_rows(engine) == 2 and not in_test["waiting"])
    assert in_test.arrived == {"of one test", "of the next"}
    assert caplog.text.count("database of their own") == 1
    assert column(engine, "SELECT owner FROM redbroker_relay") == owners
    await service.serve("c")
    assert service.arrived >= {"a", "b", "c"}


async def test_a_test_sends_what_another_app_of_its_process_adds(in_test: Process, engine: sa.Engine) -> None:
    Process(engine, None).add("a")
    await in_test.serve("b")
    assert in_test.arrived == {"a", "b"}


async def test_a_test_cancels_its_job_in_the_table_of_a_service(
    in_test: Process, valkey: Server, engine: sa.Engine
) -> None:
    await Process(engine, valkey.url).serve("a")
    mails = in_test.app.queue("mails", value=str)
    with engine.begin() as db:
        job_id = in_test.outbox.add(db, mails, "hello", result=True)
    async with in_test.app.sending():
        assert await in_test.app.job(job_id).cancel()


@pytest.mark.usefixtures("no_address")
async def test_a_row_that_a_test_has_left_does_not_stop_a_service_without_an_address(
    in_test: Process, engine: sa.Engine
) -> None:
    in_test.add("left over")
    await Process(engine, None).serve("a")


def test_a_redis_without_data_claims_no_table() -> None:
    table = TableState(None, is_locked=False, has_foreign_rows=False)
    cluster = Cluster("", "redis://localhost", "rb", "laptop")
    assert decide(table, cluster, has_address=True, owned_id=None, is_disposable=True) == "borrow"


@pytest.mark.parametrize(
    ("old", "new", "access"),
    [
        (("redis://localhost", "rb", "laptop"), ("redis://localhost", "rb", "server"), "borrow"),
        (("redis://localhost", "rb", "laptop"), ("redis://localhost", "other", "laptop"), "borrow"),
        (("redis://localhost", "rb", "laptop"), ("redis://redis", "rb", ""), "borrow"),
    ],
)
def test_another_cluster_uses_only_a_table_that_is_unused(
    old: tuple[str, str, str], new: tuple[str, str, str], access: str
) -> None:
    table = TableState(Cluster("old", *old), is_locked=False, has_foreign_rows=False)
    cluster = Cluster("new", *new)
    assert decide(table, cluster, has_address=True, owned_id=None, is_disposable=True) == access
    assert decide(table, cluster, has_address=True, owned_id="new", is_disposable=True) == "refuse"
    assert decide(table, cluster, has_address=False, owned_id=None, is_disposable=True) != "borrow"
    for used_table in (table._replace(is_locked=True), table._replace(has_foreign_rows=True)):
        assert decide(used_table, cluster, has_address=True, owned_id=None, is_disposable=True) == "refuse"


@pytest.mark.parametrize(
    ("is_locked", "owned_id", "is_kept", "access"),
    [
        (False, None, False, "replace"),
        (False, "old", False, "replace"),
        (False, "new", False, "refuse"),
        (True, None, False, "refuse"),
        (False, None, True, "refuse"),
    ],
)
def test_a_new_cluster_at_the_same_address_gets_a_table_that_is_neither_locked_nor_moved(
    is_locked: bool, owned_id: str | None, is_kept: bool, access: str
) -> None:
    table = TableState(Cluster("old", "redis://redis", "rb", ""), is_locked, has_foreign_rows=True)
    cluster = Cluster("new", "redis://redis", "rb", "")
    assert decide(table, cluster, has_address=True, owned_id=owned_id, is_disposable=not is_kept) == access


async def test_app_test_neither_claims_a_table_nor_takes_foreign_events(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    service = Process(engine, valkey.url)
    async with service.app.test():
        service.add("unserved")
    assert column(engine, "SELECT id FROM redbroker_relay") == []
    await service.serve("a")
    owners = column(engine, "SELECT owner FROM redbroker_relay")
    service.add("of production")
    monkeypatch.setattr(origins, "PROCESS", secrets.token_hex(4))
    async with service.app.test() as t:
        service.add("of the test")
        await t.settle()
    assert service.arrived == {"unserved", "a", "of the test"}
    assert "database of their own" in caplog.text
    assert column(engine, "SELECT value FROM redbroker_outbox") == [b"of production"]
    assert column(engine, "SELECT owner FROM redbroker_relay") == owners


async def test_two_apps_of_one_cluster_share_a_table(valkey: Server, engine: sa.Engine) -> None:
    shop = Process(engine, valkey.url)
    stock = Process(engine, valkey.url, topic="stock")
    async with shop.app:
        await until(lambda: shop["state"] == "sending")
        async with stock.app:
            shop.add("a")
            stock.add("b")
            await until(lambda: (shop.arrived, stock.arrived) == ({"a"}, {"b"}))


async def test_a_test_warns_of_a_running_service(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    service = Process(engine, valkey.url)
    tested = Process(engine, None)

    async def count_warnings_of_test() -> int:
        caplog.clear()
        async with tested.app.test() as t:
            tested.add("of the test")
            await t.settle()
        return caplog.text.count(ownership.SERVICE_BESIDE_TEST)

    await service.serve("a")
    assert await count_warnings_of_test() == 0
    column(engine, f"INSERT INTO redbroker_relay VALUES ('relay', 'service', {10**13}) RETURNING id")
    assert await count_warnings_of_test() == 1


async def test_a_service_warns_if_it_sends_the_event_of_a_test(
    in_test: Process, valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    in_test.add("left over")
    await Process(engine, valkey.url).serve("a")
    assert ownership.SENDS_ROWS_OF_TEST in caplog.text


async def claim_for_lost_data(table: VirtualTable) -> None:
    """Give the table to a cluster that had the address of the present one."""
    async with table.build_service().app:
        await asyncio.sleep(0.5)
    table.run("UPDATE redbroker_relay SET owner = json_set(owner, '$.id', 'lost')")


@pytest.mark.virtual_time
async def test_a_table_follows_its_redis_when_the_lock_of_another_relay_has_expired(
    table: VirtualTable, caplog: pytest.LogCaptureFixture
) -> None:
    await claim_for_lost_data(table)
    table.run("UPDATE redbroker_relay SET until_ms = NOW_MS + 60000")  # the database's clock was set back
    table.store_relay_row("relay", "other", left_s=3)
    service = table.build_service()
    async with service.app:
        await asyncio.sleep(2.5)
        assert service["state"] == "refused"
        await asyncio.sleep(2)
        assert service["state"] == "sending"
    assert [record.levelname for record in caplog.records if "The outbox" in record.message] == ["ERROR"]


@pytest.mark.virtual_time
async def test_its_own_lock_does_not_keep_a_relay_from_following_its_redis(
    table: VirtualTable, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with table.build_service().app as app:
        await asyncio.sleep(0.5)
        valkey.command("SET", MetaKeys(app.connection.settings.key_prefix).cluster, "next")
        await asyncio.sleep(2)
    assert table.run("SELECT json_extract(owner, '$.id') FROM redbroker_relay") == [("next",)]
    assert "The outbox" not in caplog.text


@pytest.mark.virtual_time
@pytest.mark.parametrize("had_cluster", [False, True])
async def test_a_relay_that_loses_the_race_for_a_table_sends_nothing(
    table: VirtualTable, caplog: pytest.LogCaptureFixture, had_cluster: bool
) -> None:
    def claim_first(sql: str) -> None:
        if not sql.startswith("SELECT"):
            table.store_relay_row("cluster", OTHER_CLUSTER, left_s=0)
            table.before_statement = lambda _: None

    if had_cluster:
        await claim_for_lost_data(table)
    table.commit("ann:1")
    table.run("UPDATE redbroker_outbox SET details = json_remove(details, '$.storage')")
    table.before_statement = claim_first
    async with table.build_service().app:
        await asyncio.sleep(2)
    assert (table.begun, table.run("SELECT owner FROM redbroker_relay")) == ([], [(OTHER_CLUSTER,)])
    assert "cannot use its database" not in caplog.text


@pytest.mark.virtual_time
async def test_after_a_move_a_relay_gives_up_its_lock_at_once(table: VirtualTable) -> None:
    service = table.build_service(lock="20s")
    async with service.app:
        await asyncio.sleep(0.5)
        table.store_relay_row("cluster", OTHER_CLUSTER, left_s=0)
        await asyncio.sleep(6)
        table.commit("ann:1")
        await asyncio.sleep(1)
        assert (service["state"], table.begun) == ("refused", [])
        assert table.run("SELECT owner FROM redbroker_relay") == [(OTHER_CLUSTER,)]


@pytest.mark.virtual_time
async def test_only_a_relay_that_borrows_its_table_warns(table: VirtualTable, caplog: pytest.LogCaptureFixture) -> None:
    table.store_relay_row("relay", "dead", left_s=-1)
    for value in ("claimed", "owned", "borrowed"):
        assert "The outbox" not in caplog.text
        table.commit(value)
        if value == "borrowed":
            table.store_relay_row("cluster", OTHER_CLUSTER, left_s=0)
        async with table.build_service().app:
            await asyncio.sleep(1)
        assert value in table.stored
    assert "belongs to cluster other" in caplog.text


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("has_fixture", "left_s", "warns"),
    [
        (False, {"relay": -1, "cluster": 60}, False),
        (False, {"relay": 60}, True),
        (True, {}, False),
        (True, {"relay": 60}, False),
        (True, {"relay": 60, "cluster": -1}, True),
    ],
)
async def test_a_test_warns_only_of_the_living_relay_of_a_service(
    table: VirtualTable, valkey: Server, caplog: pytest.LogCaptureFixture, has_fixture: bool, left_s: Any, warns: bool
) -> None:
    for row_id in left_s:
        table.store_relay_row(row_id, "other", left_s[row_id])
    tested = Process(table.engine, valkey.url, key_prefix="test-0123456789abcdef" if has_fixture else "rb")
    async with tested.app if has_fixture else tested.app.test() as t:
        tested.add("a")
        await (asyncio.sleep(0.5) if has_fixture else t.settle())
    assert caplog.text.count("database of their own") == warns
