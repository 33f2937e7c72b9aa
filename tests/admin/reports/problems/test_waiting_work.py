"""What needs a person: each incident has one headline, which the overview and `redbroker doctor` share."""

import asyncio
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Connection, Producer, RedBroker, Retry, outbox_tables
from redbroker.admin.reports.problem_rows import sort_problems
from redbroker.admin.reports.problems.symptoms import assess_link, assess_outbox, find_worst
from redbroker.admin.reports.problems.waiting_work import find_waiting_work
from redbroker.admin.reports.service_facts import NO_FACTS
from redbroker.app.hosting import service_counters
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.reports import service_reporter
from redbroker.engine.reports.service_reports import OutboxState, ServiceReport, store_report
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.security.acls import Operation, ResourceType
from tests.admin.reports.test_dead_letters import bury
from tests.app.handlers.order.test_waiting_partition import Ordered, Registered
from tests.support.command import command, own_process
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.relays import ignore_topic_limits
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

OUTAGE = {"function": "book", "since_ms": 1, "duration_s": 38.0, "reason": "OSError: db:5432", "members": ["m"]}
OUTAGE |= {"holds_partition": False, "is_one_key": False, "others_succeed": False}
WAITING = {"lag": 12, "lag_s": 400.0}


def link(service: str, group: str, topic: str = "orders", **changes: Any) -> Any:
    row: Any = {"service": service, "group": group, "topic": topic, "direction": "reads", "members": 1, "lag": 0}
    row |= {"lag_s": 0.0, "records_per_s": 5.0, "is_paused": False, "outage": None, "open_dead_letters": 0}
    row |= {"waiting_keys": None, "error": None, **changes}
    row |= {"due": row["lag"], "due_s": row["lag_s"], "done": 0, **changes}
    if not row["members"]:
        row["records_per_s"] = 0.0
    return row | {"health": assess_link(row)}


def outbox(**changes: Any) -> Any:
    row: Any = {"waiting": 3, "failed": 0, "oldest_s": 400.0, "outage_s": None, "has_relay": True} | changes
    return row | {"health": assess_outbox(row)}


def headlines(*links: Any, **outboxes: Any) -> list[str]:
    """The headlines of a map. A service runs if it has a member or a relay, and `?` stands for an unknown one."""
    services = []
    for name in sorted({row["service"] for row in links} | outboxes.keys()):
        own_links = [row for row in links if row["service"] == name]
        own_outboxes = [outboxes[name]] if name in outboxes else []
        runs = any(row["members"] for row in own_links) or any(row["has_relay"] for row in own_outboxes)
        services.append(
            {
                "name": name,
                "kind": "group" if name == "?" else "sdk",
                "state": "running" if runs else "stopped",
                "health": find_worst(row["health"] for row in own_links + own_outboxes),
                "outboxes": own_outboxes,
                "last_seen_ms": None,
            }
        )
    service_map: Any = {"services": services, "links": links}
    facts = NO_FACTS._replace(now_ms=10**12, queues={"mails": "mails.dlq"})
    return [problem["sentence"] for problem in sort_problems(find_waiting_work(facts, service_map, crash_loops=[]))]


def test_a_stopped_service_is_one_incident_with_all_its_groups_and_its_outbox() -> None:
    links = [link("shop", group, topic, members=0, **WAITING) for group, topic in (("a", "orders"), ("mails", "mails"))]
    assert headlines(*links, shop=outbox(has_relay=False)) == ["Service shop has stopped"]
    assert headlines(shop=outbox(has_relay=False)) == ["Service shop has stopped"]


def test_a_restart_an_idle_stop_and_a_pause_are_no_incidents() -> None:
    assert headlines(link("shop", "a", members=0, lag=12, lag_s=20.0)) == []
    assert headlines(link("shop", "a", members=0)) == []
    assert headlines(link("shop", "mails", "mails", members=0, is_paused=True, lag=12, due=0)) == []
    assert headlines(shop=outbox(oldest_s=0.1)) == []


def test_a_group_without_members_is_named_if_no_service_has_stopped() -> None:
    assert headlines(link("?", "mails", "mails", members=0, **WAITING)) == ["Queue mails has no processes"]
    assert headlines(link("shop", "a"), link("shop", "b", members=0, **WAITING)) == ["Group b has no consumers"]


def test_one_outage_is_one_incident_in_all_services_that_it_holds_up() -> None:
    links = []
    for name in ("billing", "shop"):
        outage = OUTAGE | {"reason": f"OSError: db:5432 ({name}.py:14 in {name})"}
        links.append(link(name, name, outage=outage, records_per_s=0.0, **WAITING))
    assert headlines(*links, shop=outbox()) == ["An outage holds up services billing and shop"]
    other = link("search", "search", outage=OUTAGE | {"reason": "TimeoutError"})
    assert len(headlines(*links, other)) == 2


def test_outboxes_without_their_database_join_the_outage_of_handlers() -> None:
    down = outbox(outage_s=30.0)
    billing = link("billing", "billing", outage=OUTAGE)
    search = link("search", "search", outage=OUTAGE | {"reason": "TimeoutError", "duration_s": 900.0})
    assert headlines(shop=down, web=down) == ["An outage holds up services shop and web"]
    assert headlines(billing, billing=down) == ["An outage holds up service billing"]
    assert headlines(search, billing, web=down) == [
        "An outage holds up services billing and web",
        "An outage holds up service search",
    ]


def test_causes_come_before_a_group_that_is_only_slow() -> None:
    slow = link("a", "slow", lag=900, lag_s=900.0)
    stuck = link("b", "hangs", records_per_s=0.0, **WAITING)
    limited = link("b", "mails", "mails", records_per_s=0.0, **WAITING)
    assert headlines(slow, stuck, limited, c=outbox(), d=outbox(failed=1, oldest_s=1.0)) == [
        "The outbox of service d has failed events",
        "The outbox of service c is behind",
        "Group hangs seems stuck",
        "Queue mails is behind",
        "Group slow is behind",
    ]


# --- with a real server, whose settings have a risk that must not hide the incident ---------------------------------


@pytest.fixture
def site(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(service_reporter, "FIRST_LOOK_S", 0.05)
    monkeypatch.setattr(service_reporter, "LOOK_S", 0.1)
    monkeypatch.setattr(service_reporter, "LAST_REPORT_S", 10)
    with running_console(valkey.url) as site:
        yield site


def read_headline(site: Site) -> str:
    return re.sub("<[^>]+>", "", re.findall("<h1>(.*)</h1>", site.get("/").text)[0])


def expect(site: Site, headline: str) -> None:
    """Wait for this headline, and check that it is the only incident of `doctor`."""
    wait_until(lambda: read_headline(site) == headline)
    attention = own_process("doctor", "--storage", site.storage, "--format", "json").json["attention"]
    assert [row["sentence"] for row in attention] == [headline]


async def send_old_record(connection: Connection, topic: str) -> None:
    async with Producer(connection) as producer:
        await producer.send(topic, b"1", timestamp_ms=int(time.time() * 1000) - 100_000)


@pytest.mark.slow
def test_a_killed_process_counts_as_stopped_when_its_session_has_ended(site: Site, valkey: Server) -> None:
    async def join(connection: Connection) -> None:
        await connection.engine.topics.create("mails", 1)
        await connection.engine.topics.configs.change_group("mails", {"share.auto.offset.reset": "earliest"})
        await connection.engine.groups.share_heartbeat("mails", ShareHeartbeat("m", 0, topics=("mails",)))
        await send_old_record(connection, "mails")

    site.run(join)
    wait_until(lambda: read_headline(site).startswith("Risk"))
    valkey.command(
        "ZADD", GroupKeys("rb", "mails").beats, 1, "m"
    )  # its session has ended long ago, so it gets a new one
    expect(site, "Queue mails has no processes")


@pytest.mark.slow
async def test_the_backlog_of_a_stopped_service_has_no_retry_before_its_time(site: Site, valkey: Server) -> None:
    app = RedBroker(site.storage, service_name="mailer")
    attempts = []

    @app.queue("mails").function(retry=Retry(attempts=3, backoff_s="1h"))
    async def send_mail() -> None:
        attempts.append(1)
        raise ValueError("no")

    async with app:
        await send_mail.send()
        await until(lambda: attempts)
        await until(lambda: valkey.command("KEYS", "rb:{meta}:activity_*"))  # a shorter run is not on the map
    async with Connection(site.storage) as connection:
        await send_old_record(connection, "mails")
    await asyncio.to_thread(expect, site, "Service mailer has stopped")
    assert "1 job of mails waits" in await asyncio.to_thread(site.text, "/")


@pytest.mark.slow
async def test_a_service_that_waits_for_an_outage_and_then_stops(site: Site) -> None:
    app = RedBroker(site.storage, service_name="ledger")

    @app.topic("orders").subscribe(group="books", retry=Retry(outage_on=(ConnectionError,)))
    async def book(value: bytes) -> None:
        raise ConnectionRefusedError("no database")

    async with app, Connection(site.storage) as connection:
        await send_old_record(connection, "orders")
        await asyncio.to_thread(expect, site, "An outage holds up service ledger")
        assert "in book: ConnectionRefusedError: no database" in await asyncio.to_thread(site.text, "/")
    await asyncio.to_thread(expect, site, "Service ledger has stopped")


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"parallel_by_key": 4}], ids=["in order", "as advised"])
async def test_an_event_group_that_stands_still_gets_advice(site: Site, options: dict[str, Any]) -> None:
    app = RedBroker(site.storage, service_name="shop")
    events = app.topic("events", key=str, value=Registered | Ordered, partitions=1)
    group = events.group("crm", retry=Retry(outage_on=(ConnectionError,)), **options)
    orders = []
    group.on(Ordered)(lambda event: orders.append(event))

    @group.on(Registered)
    async def register(event: Registered) -> None:
        raise ConnectionRefusedError("no CRM")

    async with app:
        await events.send(Registered(1), key="ann")
        await events.send(Ordered(2), key="bob")
        await asyncio.to_thread(expect, site, "An outage holds up service shop")
        page = await asyncio.to_thread(site.text, "/")
    assert ("pass parallel_by_key=4 or Retry(keep_order=True)" in page) == (not options)
    assert len(orders) == len(options)


@pytest.mark.slow
def test_doctor_names_dead_letters_and_keeps_its_exit_codes() -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "100mb") as server:
        with running_console(server.url) as site:
            site.run(lambda connection: bury(connection, "parked", "billing", "billing"))
            expect(site, "Open dead letters in parked")
        result = command("doctor", "--storage", server.url)
        assert result.code == 0
        assert "could not process 2 messages, in group billing" in result.out
        assert result.lines[-1] == "1 problem that needs a person; the storage has no risk"
        assert command(*re.findall("command: redbroker (.*)", result.out)[0].split(), "--storage", server.url).code == 0
        assert command("doctor", "--strict", "--storage", server.url).code == 3  # for its note


def test_a_user_gets_only_the_incidents_of_own_groups(valkey: Server) -> None:
    async def fall_behind(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1)
        await send_old_record(connection, "orders")
        await bury(connection, "parked", "mine")
        for group in ("mine", "theirs"):
            await connection.engine.offsets.commit(group, [Commit("orders", 0, 0)])
        await allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE)
        await allow(connection, "mine", ResourceType.GROUP, Operation.DESCRIBE)

    with running_console(valkey.url, secret="s", acls=True) as site:
        site.run(fall_behind)
        wait_until(lambda: "Group mine has no consumers" in as_alice(site, "GET", "/").text)
        assert not re.search("theirs|parked", as_alice(site, "GET", "/").text)


@pytest.mark.slow
async def test_an_outbox_with_a_failed_event_is_named_also_by_a_trace(site: Site, tmp_path: Path) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    tables = sa.MetaData()
    outbox_tables(tables)
    tables.create_all(database)
    app = RedBroker(site.storage, service_name="shop")
    orders = app.topic("orders", configs={"max.message.bytes": 1_000})
    events = app.outbox(database)
    ignore_topic_limits(events)
    async with app:
        with database.begin() as transaction:
            events.add(transaction, orders, os.urandom(5_000), key=b"order-1")
        await asyncio.to_thread(expect, site, "The outbox of service shop has failed events")
        note = "The outbox of service shop has 1 unsent event (1 failed)"
        trace = await asyncio.to_thread(own_process, "trace", "order-1", "--storage", site.storage)
        assert trace.code == 0
        assert note in trace.out
        assert note in await asyncio.to_thread(site.text, "/trace?value=order-1")
    database.dispose()


@pytest.mark.slow
def test_no_service_is_blamed_while_redis_is_full() -> None:
    async def leave_work(connection: Connection) -> None:
        report = ServiceReport("shop", "sdk", "pod:1", {}, OutboxState(3, 0, 600.0), has_stopped=True)
        await store_report(connection.engine.activity, "id", report)

    with Server() as server, running_console(server.url) as site:
        site.run(leave_work)
        expect(site, "Service shop has stopped")
        server.command("CONFIG", "SET", "maxmemory", 1_000)
        wait_until(lambda: "has stopped" not in site.text("/"))
        assert "There is no map" in site.text("/services")
        assert "Redis rejects writes" in own_process("services", "--storage", site.storage).err
        assert not own_process("doctor", "--storage", site.storage, "--format", "json").json["attention"]


@pytest.mark.slow
async def test_an_outbox_without_its_database_is_an_outage(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_counters, "OUTAGE_S", 0.3)
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    tables = sa.MetaData()
    outbox_tables(tables)
    tables.create_all(database)
    app = RedBroker(site.storage, service_name="shop")
    app.outbox(database)
    async with app:
        await asyncio.to_thread(wait_until, lambda: "outbox: empty" in site.text("/services"))
        tables.drop_all(database)
        await asyncio.to_thread(expect, site, "An outage holds up service shop")
        page = await asyncio.to_thread(site.text, "/services?service=shop")
        assert "outbox: outage" in page
        assert "redbroker_outbox – – –" in page
        listing = await asyncio.to_thread(own_process, "services", "--storage", site.storage)
        assert "outbox  outage for" in listing.out
        tables.create_all(database)
        await asyncio.to_thread(wait_until, lambda: "outbox: empty" in site.text("/services"))
    await asyncio.to_thread(wait_until, lambda: "outbox: unknown" in site.text("/services"))

    async with app:  # the alarm must not end with the service
        await asyncio.to_thread(wait_until, lambda: "outbox: empty" in site.text("/services"))
        tables.drop_all(database)
        await asyncio.to_thread(expect, site, "An outage holds up service shop")
    await asyncio.to_thread(expect, site, "Service shop has stopped")
    assert "Before that, its outbox could not use its database" in await asyncio.to_thread(site.text, "/services")
    database.dispose()


@pytest.mark.parametrize(
    ("failed_s", "lag_s", "headline"),
    [
        (7200, 7200, "has 1 waiting key"),
        (60, 60, "has 1 waiting key"),
        (3, 7200, "is behind, and has 1 waiting key"),
        (3, 136, "has 1 waiting key"),
        (3, 3, None),
    ],
)
@pytest.mark.parametrize("records_per_s", [0, 5])
def test_waiting_keys_are_named_also_after_a_restart(
    failed_s: int, lag_s: int, records_per_s: int, headline: str | None
) -> None:
    keys = {"count": 1, "duration_s": failed_s}
    late_link = link("shop", "billing", waiting_keys=keys, records_per_s=records_per_s, lag=12, lag_s=lag_s)
    assert headlines(late_link) == ([f"Group billing {headline}"] if headline else [])
