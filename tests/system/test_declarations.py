"""Running apps declare their types, and the report says which of them count."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import pytest
import sqlalchemy
from aiokafka import AIOKafkaConsumer

from redbroker import Producer, RedBroker, outbox_tables
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.declarations import KAFKA_CLIENT, NO_APP, NO_TOPIC, load_declarations
from redbroker.app.shapes.shape import decode_shape, list_fields
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.reports.service_reports import Flow, ServiceReport
from redbroker.settings.config import Settings
from tests.support.apps import instance_of
from tests.support.gates import Gate
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

LOOK_S = 7


@dataclass
class Old:
    cents: int


@dataclass
class New:
    amount: int


@dataclass
class Paid:
    type: Literal["paid"]
    cents: int


@dataclass
class Refunded:
    type: Literal["refunded"]


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        yield engine


def build_app(server: Server, value: Any, service: str = "billing", group: str = "", **options: Any) -> RedBroker:
    app = RedBroker(server.url, service_name=service, group_initial_rebalance_delay_ms=0)
    orders = app.topic("orders", value=value, partitions=1)
    if group:
        orders.subscribe(group=group, **options)(lambda order: None)
    return app


async def load(engine: Engine, role: str, topic: str = "orders") -> set[tuple[str, ...]]:
    """Return the service or group of each row, with its fields or its reason."""
    report = await load_declarations(engine, ADMIN_EXTENSIONS, ReportRequest(options={"topics": topic}))
    rows: set[tuple[str, ...]] = set()
    for row in report["declarations"]:
        if row["role"] == role:
            fields = list_fields(decode_shape(row["shape"].encode())) if row["shape"] else [row["reason"]]
            rows.add((row["group"] or row["service"], *fields))
    return rows | {
        (row["group"] or row["service"], row["reason"]) for row in report["undeclared"] if row["role"] == role
    }


async def run_briefly(app: RedBroker) -> None:
    async with app:
        await asyncio.sleep(2)


@pytest.mark.virtual_time
async def test_a_deploy_and_a_rollback_of_a_reader(valkey: Server, engine: Engine) -> None:
    old = build_app(valkey, Old, group="bills")
    new = build_app(valkey, New, group="bills")
    await old.__aenter__()
    async with new:
        await asyncio.sleep(0.5)
        assert await load(engine, "read") == {("bills", "cents"), ("bills", "amount")}
        await old.__aexit__(None, None, None)
        assert await load(engine, "read") == {("bills", "amount")}
    assert await load(engine, "read") == {("bills", "amount")}

    async with old:
        await run_briefly(new)  # a canary
        assert await load(engine, "read") == {("bills", "cents")}
    for part in ("processes", "services"):  # they expire
        await engine.storage.call(b"rb:{meta}:", "DEL", f"rb:{{meta}}:activity_{part}")
    assert not await engine.activity.read_cluster_reports("processes")
    assert await load(engine, "read") == {("bills", "cents")}
    assert await load(engine, "send") == set()
    assert len(await engine.activity.read_cluster_reports("declarations")) == 2


@pytest.mark.virtual_time
async def test_a_service_is_a_sender_once_it_has_sent(valkey: Server, engine: Engine) -> None:
    async with build_app(valkey, Old, "shop") as old:
        await asyncio.sleep(LOOK_S)
        assert await load(engine, "send") == set()
        await old.send("orders", Old(1))
        await old.send("plain", b"1")
        await asyncio.sleep(LOOK_S)
        async with build_app(valkey, New, "shop"):
            await asyncio.sleep(2)
            assert await load(engine, "send") == {("shop", "cents"), ("shop", "amount")}
        assert await load(engine, "send", "plain") == {("shop", NO_TOPIC)}
    await run_briefly(build_app(valkey, New, "shop"))
    await run_briefly(build_app(valkey, Paid, "shop", group="audit", undecodable="skip"))  # it only has the same name
    assert await load(engine, "send") == {("shop", "amount")}


@pytest.mark.virtual_time
async def test_a_later_version_without_the_topic_is_no_sender(valkey: Server, engine: Engine) -> None:
    old = build_app(valkey, Old, "shop")
    old.topic("mails", value=Old)
    async with old:
        await asyncio.sleep(2)
        await old.send("mails", Old(1))  # only its stop can store that
    assert await load(engine, "send", "mails") == {("shop", "cents")}
    await run_briefly(build_app(valkey, Old, "shop"))
    assert await load(engine, "send", "mails") == set()


@pytest.mark.virtual_time
async def test_results_and_sends_in_a_transaction_are_evidence(valkey: Server, engine: Engine) -> None:
    app = build_app(valkey, Old, group="bills", to="bills")
    app.topic("bills", value=New)
    mails = app.topic("mails", value=New)

    @app.topic("signups", value=Old).subscribe(group="mailer", exactly_once=True)
    async def greet(signup: Old) -> None:
        await mails.send(New(1))

    async with app:
        await app.send("signups", Old(1))
        await asyncio.sleep(LOOK_S)
    assert await load(engine, "send", "bills") == {("billing", "amount")}
    assert await load(engine, "send", "mails") == {("billing", "amount")}


@pytest.mark.virtual_time
async def test_a_deleted_group_or_topic_no_longer_counts(valkey: Server, engine: Engine) -> None:
    for service, group in (("billing", "bills"), ("mailer", "mails")):
        async with build_app(valkey, Old, service, group) as app:
            await app.send("orders", Old(1))
            await asyncio.sleep(2)
    await engine.groups.delete(["mails"])
    assert await load(engine, "read") == {("bills", "cents")}
    await run_briefly(build_app(valkey, Old, group="invoices", formerly="bills"))
    assert await load(engine, "read") == {("invoices", "cents")}

    await engine.topics.delete("orders")
    await asyncio.sleep(1)
    await engine.topics.create("orders", 1)
    assert await load(engine, "read") | await load(engine, "send") == set()


@pytest.mark.virtual_time
async def test_events_jobs_and_streams(valkey: Server, engine: Engine) -> None:
    app = RedBroker(valkey.url, service_name="billing", application_id="totals")
    app.topic("orders", value=Paid | Refunded).group("bills").on(Paid)(lambda event: None)
    app.topic("copies", value=Old)
    app.topic("prices", value=Old)
    app.stream("prices").to("copies")

    @app.queue("work", priorities=True).function
    async def resize(image: int, width: int = 1) -> None: ...

    async with app:
        await resize.options(priority="high").send(1)
        await asyncio.sleep(LOOK_S)
    report = await load_declarations(
        engine, ADMIN_EXTENSIONS, ReportRequest(options={"topics": "orders,work,prices,copies,missing"})
    )
    assert [(row["topic"], row["role"], row["tags"]) for row in report["declarations"]] == [
        ("copies", "send", []),
        ("orders", "read", ["paid"]),
        ("prices", "read", []),
        ("work", "send", ["resize"]),
        ("work", "read", ["resize"]),
    ]
    assert not report["undeclared"]
    assert await load(engine, "read", "work") == {("work", "image", "width")}


@pytest.mark.virtual_time
async def test_processes_without_declarations_are_unknown(valkey: Server, engine: Engine) -> None:
    async with build_app(valkey, Old, group="bills"), Producer(valkey.url, client_id="importer") as producer:
        await producer.send("orders", b'{"cents": 1}')
        await asyncio.sleep(2)
        earlier_report = ServiceReport("billing", "sdk", "pod:1", {Flow("orders", "bills"): 0.0})
        await engine.store_service_report("earlier", earlier_report)
        assert await load(engine, "read") == {("bills", "cents"), ("bills", NO_APP)}
        assert await load(engine, "send") == {("importer", NO_APP)}


@pytest.mark.virtual_time
async def test_nothing_waits_for_it_and_an_idle_app_stores_nothing(
    valkey: Server, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch, Engine, "store_declarations")
    async with build_app(valkey, Old, group="bills") as app:
        await app.send("orders", Old(1))
        await gate.is_reached.wait()
        assert not gate.was_given_up
        gate.is_open.set()
        await asyncio.sleep(2 * LOOK_S)
        stored = await engine.activity.read_cluster_reports("declarations")
        await app.send("orders", Old(1))
        await asyncio.sleep(60)
        assert stored
        assert await engine.activity.read_cluster_reports("declarations") == stored


async def test_an_event_of_an_outbox_is_evidence(valkey: Server, engine: Engine, tmp_path: Path) -> None:
    database = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    metadata = sqlalchemy.MetaData()
    outbox_tables(metadata)
    metadata.create_all(database)
    app = build_app(valkey, Old, "shop")
    outbox = app.outbox(database)
    async with app:
        with database.begin() as transaction:
            outbox.add(transaction, app.topics["orders"], Old(1))
        await until(lambda: instance_of(app).counts()[0].get("orders"))
    database.dispose()
    assert await load(engine, "send") == {("shop", "cents")}


async def test_apps_declare_through_a_worker_which_knows_its_kafka_clients(valkey: Server, engine: Engine) -> None:
    async def has_declared() -> bool:  # an app does that in the background
        return ("bills", "cents") in await load(engine, "read")

    with WorkerProcess(valkey.url) as worker:
        address = f"127.0.0.1:{await asyncio.to_thread(worker.wait_ready)}"
        app = RedBroker(f"kafka://{address}", service_name="billing")
        app.topic("orders", value=Old).subscribe(group="bills")(lambda order: None)
        async with app, AIOKafkaConsumer("orders", bootstrap_servers=address, group_id="audit"):
            await app.send("orders", Old(1))
            await until(has_declared)
            assert await load(engine, "read") == {("bills", "cents"), ("audit", KAFKA_CLIENT)}
    assert await load(engine, "send") == {("billing", "cents")}
