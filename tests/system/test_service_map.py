"""The map of services, compared with systems whose wiring and rates the test knows."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
import sqlalchemy as sa

from redbroker import Producer, RedBroker, Retry, outbox_tables
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.services import load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine import Engine
from redbroker.engine.reports import service_reporter
from redbroker.engine.reports.outage_reports import ReportedOutage, encode_report
from redbroker.engine.rules.member_label import build_label
from redbroker.engine.rules.share_group import ShareHeartbeat
from tests.support.engines import engine_on
from tests.support.relays import ignore_topic_limits
from tests.support.secure_clients import librdkafka
from tests.support.secure_servers import PASSWORDS
from tests.support.servers import Server
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow


Wire = tuple[str, str, str]
"""A service, `writes` or `reads`, and a topic."""


@pytest.fixture
def quick_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_reporter, "FIRST_LOOK_S", 0.02)
    monkeypatch.setattr(service_reporter, "LOOK_S", 0.05)
    monkeypatch.setattr(service_reporter, "LAST_REPORT_S", 10)


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as engine:
        yield engine


async def wait_for_map(engine: Engine, is_expected: Callable[[Any], object], timeout_s: float = 50) -> Any:
    """Return the first map that is as expected. After a timeout, the error has the last one."""
    maps = []

    async def load_and_check() -> object:
        await asyncio.sleep(0.25)  # the services share this event loop, and must keep their rates
        maps.append(await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))
        return is_expected(maps[-1])

    with contextlib.suppress(TimeoutError):
        await until(load_and_check, timeout_s)
    assert is_expected(maps[-1]), maps[-1]
    return maps[-1]


def index_links(service_map: Any) -> dict[Wire, Any]:
    return {(link["service"], link["direction"], link["topic"]): link for link in service_map["links"]}


def index_rows(rows: Any) -> dict[str, Any]:
    return {row["name"]: row for row in rows}


@contextlib.asynccontextmanager
async def repeat(step: Callable[[], Awaitable[object]], per_s: float) -> AsyncIterator[None]:
    """Call a step at this rate during the block. After a delay, it catches up."""

    async def run() -> None:
        next_s = time.monotonic()
        while True:
            await step()
            next_s += 1 / per_s
            await asyncio.sleep(next_s - time.monotonic())

    task = asyncio.create_task(run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def has_rates(service_map: Any, true_rates: dict[Wire, float]) -> bool:
    """Return whether a map has exactly these links, and their rates within a fifth."""
    rates = {wire: link["records_per_s"] for wire, link in index_links(service_map).items()}
    return rates == pytest.approx(true_rates, rel=0.2)


@pytest.mark.usefixtures("quick_reports")
async def test_the_map_has_the_wiring_and_the_rates_of_a_shop(valkey: Server, engine: Engine) -> None:
    """web ─► orders ─► billing ─► invoices ─► stats ─► big
    └─► mails (a queue) ─► mailer                    importer ─► prices
    """
    web = RedBroker(valkey.url, service_name="web")
    orders = web.topic("orders", value=int)
    billing = RedBroker(valkey.url, service_name="billing")
    mails = billing.queue("mails", value=int, priorities=True)
    billing.topic("audit", value=int)
    billing.topic("refunds", value=int).subscribe(group="refunds", to="audit")(lambda amount: amount)
    billing.topic("invoices", value=int)

    @billing.topic("orders", value=int).subscribe(group="billing", to="invoices", dlq="orders.dlq")
    async def bill(order: int) -> int:
        if order % 4 == 0:
            await mails.send(order, priority="high")
        elif order % 4 == 1:
            await mails.send(order, delay=0.01)
        return order

    mailer = RedBroker(valkey.url, service_name="mailer")
    mailer.queue("mails", value=int, priorities=True).worker()(lambda order: None)
    stats = RedBroker(valkey.url, application_id="stats")
    invoices = stats.stream("invoices", value=int)
    invoices.repartition().filter(lambda key, value: value % 4 == 0).to("big")
    numbers = iter(range(1 << 30))
    true_rates = {
        ("web", "writes", "orders"): 20,
        ("billing", "reads", "orders"): 20,
        ("billing", "writes", "invoices"): 20,
        ("billing", "writes", "mails"): 10,
        ("billing", "reads", "refunds"): 0,
        ("billing", "writes", "audit"): 0,
        ("mailer", "reads", "mails"): 10,
        ("stats", "reads", "invoices"): 20,
        ("stats", "writes", "big"): 5,
        ("importer", "writes", "prices"): 8,
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service_reporter, "RATE_WINDOW_S", 2.0)
        async with (
            web,
            billing,
            mailer,
            stats,
            Producer(valkey.url, client_id="importer") as importer,
            repeat(lambda: orders.send(next(numbers)), per_s=20),
            repeat(lambda: importer.send("prices", b"1"), per_s=8),
        ):
            service_map = await wait_for_map(engine, lambda service_map: has_rates(service_map, true_rates))

    topics = index_rows(service_map["topics"])
    assert topics.keys() == {topic for _, _, topic in true_rates}
    assert "orders.dlq" in topics["orders"]["folded"]
    assert {"mails.high", "mails.low"} <= set(topics["mails"]["folded"])
    assert len(topics["invoices"]["folded"]) == 1
    assert [name for name, topic in topics.items() if topic["kind"] == "queue"] == ["mails"]
    states = {(row["kind"], row["state"], row["health"], len(row["processes"])) for row in service_map["services"]}
    assert states == {("sdk", "running", "fine", 1)}


@pytest.mark.usefixtures("quick_reports")
async def test_a_stopped_service_is_shown_with_its_work(valkey: Server, engine: Engine) -> None:
    billing = RedBroker(valkey.url, service_name="billing")
    orders = billing.topic("orders", value=int)
    billing.queue("mails", value=int).worker()(lambda order: None)

    @orders.subscribe(group="payments", retry=Retry(attempts=1), dlq="failures")
    async def bill(order: int) -> None:
        raise ValueError(order)

    async with billing:
        await orders.send(1)
        running = await wait_for_map(
            engine,
            lambda service_map: len(service_map["links"]) == 3 and service_map["topics"][-1]["open_dead_letters"],
        )
    link = index_links(running)["billing", "reads", "orders"]
    assert (link["health"], link["open_dead_letters"], link["dead_letter_topic"]) == ("dead_letters", 1, "failures")

    valkey.command("DEL", "rb:{meta}:activity_processes", "rb:{meta}:activity_processes_times")  # as after a while
    async with Producer(valkey.url) as producer:
        await producer.send("orders", b"2", timestamp_ms=int(time.time() - 100) * 1000)
        await producer.send("mails", b"3")
    stopped = await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest())
    service = index_rows(stopped["services"])["billing"]
    assert (service["state"], service["health"], service["processes"]) == ("stopped", "stopped", [])
    links = index_links(stopped)
    assert [links["billing", "reads", topic]["lag"] for topic in ("orders", "mails")] == [1, 1]


@pytest.mark.usefixtures("quick_reports")
async def test_an_outbox_that_was_behind_stays_until_it_is_sent(valkey: Server, engine: Engine, tmp_path: Path) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    metadata = sa.MetaData()
    outbox_tables(metadata)
    metadata.create_all(database)
    await engine.topics.create("orders", 1, {"max.message.bytes": "1000"})
    shop = RedBroker(valkey.url, service_name="shop")
    orders = shop.topic("orders", key=str, value=str)
    outbox = shop.outbox(database)
    ignore_topic_limits(outbox)

    def list_outboxes(service_map: Any) -> list[tuple[int, int, str]]:
        rows = [row for service in service_map["services"] for row in service["outboxes"]]
        return [(row["waiting"], row["failed"], row["health"]) for row in rows]

    async with shop:
        with database.begin() as db:
            outbox.add(db, orders, "x" * 5_000, key="ann")
            outbox.add(db, orders, "behind it", key="ann")
        await wait_for_map(engine, lambda service_map: list_outboxes(service_map) == [(2, 1, "lags")])
    valkey.command("DEL", "rb:{meta}:activity_processes", "rb:{meta}:activity_processes_times")
    assert list_outboxes(await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest())) == [(2, 1, "stopped")]

    with database.begin() as db:
        db.execute(sa.text("DELETE FROM redbroker_outbox WHERE retry_ms IS NOT NULL"))
    async with shop:
        await wait_for_map(engine, lambda service_map: list_outboxes(service_map) == [(0, 0, "fine")])
    valkey.command("DEL", "rb:{meta}:activity_processes", "rb:{meta}:activity_processes_times")
    assert (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))["services"] == []
    database.dispose()


async def test_a_short_script_stores_nothing(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_reporter, "FIRST_LOOK_S", 60)  # on a busy machine, no script is short
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=int)
    async with app:
        await orders.send(1)
    assert not valkey.command("KEYS", "*activity*")


@pytest.mark.usefixtures("quick_reports")
async def test_the_last_report_has_the_runners_that_began_after_the_first(
    valkey: Server, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_reporter, "LOOK_S", 600)
    app = RedBroker(valkey.url, service_name="mailer")

    @app.around_process
    async def start_slowly() -> AsyncIterator[None]:
        await until(lambda: valkey.command("EXISTS", "rb:{meta}:activity_processes"))
        yield

    @app.queue("mails").function()
    async def send_mail() -> None: ...

    async with app:
        pass
    assert ("mailer", "reads", "mails") in index_links(
        await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest())
    )


@pytest.mark.usefixtures("quick_reports")
async def test_a_report_that_fails_is_silent_and_is_repeated(
    valkey: Server, engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    valkey.command("SET", "rb:{meta}:activity_processes_times", "no sorted set")
    app = RedBroker(valkey.url, service_name="web")
    orders = app.topic("orders", value=int)
    async with app:
        caplog.clear()
        with caplog.at_level(logging.DEBUG, service_reporter.log.name):
            await until(lambda: "not reported" in caplog.text)
        await orders.send(1)
        valkey.command("DEL", "rb:{meta}:activity_processes_times")
        await wait_for_map(engine, lambda service_map: ("web", "writes", "orders") in index_links(service_map))
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_member_counts_with_its_outage_until_its_session_ends(valkey: Server, engine: Engine) -> None:
    await engine.topics.create("mails", 1, {})
    label = build_label("mailer", "pod", 7, "greet")
    await engine.groups.share_heartbeat("mails", ShareHeartbeat("ann", 0, topics=("mails",), label=label))
    await engine.store_group_reports("mails", "outages", {"ann": encode_report([ReportedOutage("greet", 1, "away")])})
    service_map = await wait_for_map(engine, lambda service_map: service_map["links"])
    [link] = service_map["links"]
    assert (link["service"], link["members"], link["records_per_s"], link["health"]) == ("mailer", 1, None, "outage")
    assert [process["name"] for process in service_map["services"][0]["processes"]] == ["pod:7"]

    valkey.command("ZADD", "rb:{g:mails}:beats", 1, "ann")  # it was killed, and no worker removes it
    assert (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))["services"] == []


# --- through a worker -------------------------------------------------------------------------------------------------


@pytest.fixture
def teams(tmp_path: Path) -> Iterator[Teams]:
    with running_teams(tmp_path) as teams:
        yield teams


@pytest.mark.long
def test_kafka_clients_and_teams_see_their_part(teams: Teams) -> None:
    """checkout (Kafka) ─► a.orders ─► billing (kafka://) ─► a.invoices ─► a.archive (Kafka)        bob ─► b.stock"""
    alice = librdkafka(teams.servers.login("sasl_plaintext", "PLAIN", "alice"))
    bob = librdkafka(teams.servers.login("sasl_plaintext", "PLAIN", "bob"))
    teams.redis.out("topic create b.stock --partitions 1")
    billing = RedBroker(
        f"kafka+sasl_plaintext://{alice['bootstrap.servers']}",
        kafka_username="alice",
        kafka_password_file=teams.file("password", PASSWORDS["alice"]),
        service_name="billing",
    )
    billing.topic("a.invoices", partitions=1)
    billing.topic("a.orders", partitions=1).subscribe(group="a.billing", to="a.invoices")(lambda order: order)
    checkout = confluent_kafka.Producer({**alice, "client.id": "checkout-3"})
    stock = confluent_kafka.Producer(bob)
    archive = confluent_kafka.Consumer({**alice, "group.id": "a.archive", "auto.commit.interval.ms": 100})

    async def produce_and_consume() -> None:
        checkout.produce("a.orders", b"1")
        checkout.produce("a.orders", b"2")
        stock.produce("b.stock", b"3")
        archive.consume(100, timeout=0)

    true_rates = {
        ("checkout", "writes", "a.orders"): 20,
        ("billing", "reads", "a.orders"): 20,
        ("billing", "writes", "a.invoices"): 20,
        ("a.archive", "reads", "a.invoices"): 20,
        ("bob", "writes", "b.stock"): 10,
    }

    async def run_until_mapped() -> Any:
        async with engine_on(teams.storage) as engine, billing, repeat(produce_and_consume, per_s=10):
            archive.subscribe(["a.invoices"])
            return await wait_for_map(engine, lambda service_map: has_rates(service_map, true_rates), timeout_s=90)

    with contextlib.closing(archive):
        whole = asyncio.run(run_until_mapped())
        checkout.flush(10)
        stock.flush(10)
        of_alice = teams.user("alice").json("services")
        of_bob = teams.user("bob").json("services")
    kinds = {service["name"]: service["kind"] for service in whole["services"]}
    assert kinds == {"a.archive": "kafka", "billing": "sdk", "bob": "kafka", "checkout": "kafka"}
    assert index_links(of_alice).keys() == {wire for wire in true_rates if wire[2].startswith("a.")}
    assert "bob" not in str(of_alice)
    assert "b.stock" not in str(of_alice)
    assert [row["name"] for row in (*of_bob["services"], *of_bob["topics"])] == ["bob", "b.stock"]
