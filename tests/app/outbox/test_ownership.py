"""A table belongs to one cluster: which processes send its rows, and where these arrive."""

import random
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from redbroker.app.outbox import lock, ownership, relay
from redbroker.app.outbox.clusters import Cluster, TableState, decide
from tests.support.outbox_service import column
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import running_workers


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
def short_delays(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)
    monkeypatch.setattr(ownership, "CONFIRM_S", 0.05)
    monkeypatch.setattr("redbroker.app.outbox.dispatcher.RETRY_MS", 50)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))


@pytest.fixture(scope="module")
def second_redis() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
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
            await until(lambda: service["state"] != "standby")
            if service["state"] == "refused":  # the script has found the table empty; do what the error says
                assert not adds_before_start and "redbroker outbox move" in service["error"]
                await move_table(service)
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
        await Process(engine, server.url).serve("a")
        refusal = await Process(engine, server.url, key_prefix="other").be_refused()
    assert refusal.count(server.address) == 2 and "key prefix other" in refusal and refusal in caplog.text
    assert "canary" not in refusal + str(column(engine, "SELECT owner FROM redbroker_relay"))


async def test_a_redis_that_has_lost_its_data_is_another_cluster(valkey: Server, engine: sa.Engine) -> None:
    service = Process(engine, valkey.url)
    async with service.app:
        await until(lambda: service["state"] == "sending")
        valkey.flush()
        await until(lambda: service["state"] == "refused")
        service.add("a")
        assert "an empty Redis" in service["error"]
    assert "redbroker outbox move" in await Process(engine, valkey.url).be_refused()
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


async def test_a_table_is_not_claimed_while_an_earlier_version_serves_it(valkey: Server, engine: sa.Engine) -> None:
    column(engine, "INSERT INTO redbroker_relay VALUES ('relay', 'earlier', 9e15) RETURNING id")
    states_read = []

    @sa.event.listens_for(engine, "checkout")
    def trace_statements(connection: sqlite3.Connection, *_: object) -> None:
        connection.set_trace_callback(lambda sql: states_read.append("NOT LIKE" in sql))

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


async def test_a_test_takes_neither_the_table_nor_the_rows_of_a_service(
    in_test: Process, valkey: Server, engine: sa.Engine
) -> None:
    service = Process(engine, valkey.url)
    service.add("before the first relay")
    assert "database of their own" in await in_test.be_refused()
    await service.serve("a")
    owners = column(engine, "SELECT owner FROM redbroker_relay")
    await in_test.serve("of the test")
    assert column(engine, "SELECT owner FROM redbroker_relay") == owners
    service.add("b")
    async with in_test.app:
        await until(lambda: in_test["state"] == "refused")
    await service.serve("c")
    assert service.arrived == {"before the first relay", "a", "b", "c"}


def test_a_test_refuses_the_empty_table_of_another_machine() -> None:
    table = TableState(Cluster("service", "redis://redis:6379", "rb", ""), False, False, False)
    cluster = Cluster("test", "unix:///tmp/rb/socket", "test-0123456789abcdef", "laptop")
    assert decide(table, cluster, has_address=True, is_starting=True, is_test=True) == "refuse"


@pytest.mark.parametrize(
    ("storage", "machine", "verdict"),
    [
        ("redis://127.0.0.1:7000", "laptop", "replace"),
        ("redis://127.0.0.1:7000", "server", "refuse"),
        ("redis://redis:6379", "", "refuse"),
        ("redis://127.0.0.1:6379/1", "laptop", "refuse"),
        ("embedded:/data", "laptop", "refuse"),
    ],
)
def test_only_a_redis_of_the_same_machine_replaces_another(storage: str, machine: str, verdict: str) -> None:
    table = TableState(Cluster("old", "redis://localhost", "rb", "laptop"), False, False, False)
    cluster = Cluster("new", storage, "rb", machine)
    assert decide(table, cluster, has_address=True, is_starting=True) == verdict
    assert decide(table, cluster, has_address=True, is_starting=False) == "refuse"
    assert decide(table._replace(is_locked=True), cluster, has_address=True, is_starting=True) == "refuse"


async def test_app_test_neither_claims_a_table_nor_takes_foreign_events(valkey: Server, engine: sa.Engine) -> None:
    service = Process(engine, valkey.url)
    async with service.app.test():
        service.add("unserved")
    assert column(engine, "SELECT id FROM redbroker_relay") == []
    await service.serve("a")
    owners = column(engine, "SELECT owner FROM redbroker_relay")
    service.add("of production")
    ownership.ADDED_HERE.clear()  # as in another process
    with pytest.raises(RuntimeError, match="database of their own"):
        async with service.app.test() as t:
            service.add("of the test")
            await t.settle()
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
