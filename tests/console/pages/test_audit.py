"""The page with the audit log: it has the events of all processes, for those who may see them."""

import asyncio
import html
import re
from contextlib import AsyncExitStack
from typing import Any

import pytest

from redbroker import Admin, Connection
from redbroker.app.wiring.engine import open_engine
from redbroker.broker.api import create_topics, delete_topics
from redbroker.broker.audit import Audit, Event
from redbroker.broker.session import Session
from redbroker.engine.audit.stored_audit import Line, Part
from redbroker.engine.keys import MetaKeys, SecurityKeys
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.security.acls import CLUSTER_NAME, Operation, ResourceType
from redbroker.settings.config import Settings
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.kafka_port import serving
from tests.support.logins import PASSWORD, login_client, set_password
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


NOON_MS = 1_769_860_800_000
"""2026-01-31 12:00 UTC."""


def sentences(page: str) -> list[str]:
    """The events of a page, as text."""
    cells = re.findall(r'<td class="data">(.*?)</td>', page, re.S)
    return [html.unescape(" ".join(re.sub("<[^>]+>", "", cell.replace("<br>", " ")).split())) for cell in cells]


def shown(site: Site, query: str = "") -> list[str]:
    response = site.get(f"/audit?{query}")
    assert response.status_code == 200, response.text
    return [re.sub(r"^\S+@\S+", "app", each) for each in sentences(response.text)]


def store(site: Site, part: Part, *lines: Line) -> None:
    async def add(connection: Connection) -> None:
        for line in lines:
            connection.engine.stored_audit.add(part, line)
        assert await connection.engine.stored_audit.send()

    site.run(add)


def change(time_ms: int, name: str, user: str = "bob", **details: str) -> Line:
    return Line(time_ms, 1, {"event": "changed", "principal": f"User:{user}", "change": name, **details})


async def test_it_has_the_events_of_all_workers_after_they_have_stopped(site: Site) -> None:
    settings = Settings(
        storage_url=site.storage,
        listeners=("main=sasl_plaintext://127.0.0.1:0",),
        sasl_secrets_without_tls=True,
        super_users=("root",),
    )
    async with AsyncExitStack() as stack:
        engines = [await stack.enter_async_context(open_engine(settings)) for _ in range(2)]
        for user in ("root", "eve"):
            await set_password(engines[0], user, PASSWORD)
        first, second = [await stack.enter_async_context(serving(engine, settings)) for engine in engines]
        async with login_client(first) as root:
            await root.plain("root", PASSWORD)
            topic = create_topics.API.request.struct("topics")(name="orders", num_partitions=2, replication_factor=1)
            await root.ask(create_topics.API, 4, topics=[topic], timeout_ms=30_000)
        await until(lambda: asyncio.to_thread(shown, site))
        async with login_client(second) as eve:
            await eve.plain("eve", PASSWORD)
            for _ in range(3):
                await eve.ask(delete_topics.API, 3, topic_names=["orders"], timeout_ms=30_000)
        async with login_client(second) as guess:
            await guess.plain("root", "wrong")
    assert sorted(each.partition(". ")[0] for each in shown(site)) == [
        "A client failed to log in as root",
        *["eve was denied Delete on the topic orders"] * 2,
        "root created the topic orders",
    ]
    assert "2 times" in shown(site, "user=eve")[0], "the drain has counted the repetitions"
    assert PASSWORD not in site.get("/audit").text


def test_without_a_worker_it_has_apps_commands_and_other_consoles_and_with_one_none_twice(
    site: Site, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(connection: Connection) -> None:
        await allow(connection, "orders", ResourceType.TOPIC, Operation.READ)
        async with Admin(connection) as admin:
            await admin.create_topic("orders", 1)

    async def worker(connection: Connection) -> None:
        settings = Settings(storage_url=site.storage, port=0)
        async with open_engine(settings) as engine, serving(engine, settings):
            await until(lambda: caplog.text.count('"author"') == 2)
            await until(lambda: not valkey.command("EXISTS", MetaKeys("rb").taken, SecurityKeys("rb").taken))

    site.run(work)
    with running_console(site.storage) as other:
        assert other.post("/topics/orders/configs", config="retention.ms", value="5000").status_code == 303
    expected = {
        "A console user changed configs of the topic orders. set: retention.ms=5000",
        "app created the topic orders. partitions: 1",
        "app added the ACL ALLOW User:alice READ on TOPIC orders from *.",
    }
    assert sorted(shown(site)) == sorted(expected)
    unlogged = MetaKeys("rb").unlogged
    [note] = valkey.command("LRANGE", unlogged, 0, -1)
    assert '"author"' not in caplog.text, "the console leaves the notes for the log of a worker"
    site.run(worker)
    assert not valkey.command("EXISTS", unlogged)
    assert sorted(shown(site)) == sorted(expected)
    valkey.command("RPUSH", unlogged, note)  # as if the worker had been killed before it removed it
    assert sorted(shown(site)) == sorted(expected)


def test_floods_replace_no_change_of_another_kind(site: Site) -> None:
    async def flood(connection: Connection) -> None:
        stored = connection.engine.stored_audit
        audit = Audit(stored)
        bob = Session("10.0.0.8", "User:bob")
        audit.record(Event.CHANGED, bob, change="delete topic", topic="orders")
        audit.record(Event.CHANGED, bob, change="remove password", user="alice")
        for number in range(900):
            long = dict.fromkeys(("rule", "api"), f"{number:500}")
            audit.record(Event.DENIED, bob, **long)
            audit.record(Event.LOGIN_FAILED, bob, **long)
            audit.record(Event.CHANGED, bob, change="move offsets", group="g", offsets=long["rule"], api=long["api"])
            if number % 50 == 0:
                audit.flush()
                assert await stored.send()

    site.run(flood)
    assert shown(site, "topic=orders") == ["bob deleted the topic orders."]
    assert shown(site, "user=alice") == ["bob removed the password of alice."]
    lost = re.findall("Redis no longer has (.*?) before", site.text("/audit"))
    assert lost == ["offsets moved by Kafka clients", "denied requests", "failed logins"]


def test_filters_and_pages(site: Site) -> None:
    store(site, Part.CLIENTS, *(change(NOON_MS + at * 1_000, "delete topic", topic=f"t{at}") for at in range(60)))
    store(site, Part.OFFSETS, change(NOON_MS - 1, "move offsets", "ann", group="a&b c", offsets="t7:0=1"))
    store(site, Part.LOGINS, Line(NOON_MS - 2, 1, {"event": "login_failed", "principal": "", "user": "ann"}))
    moved = "ann moved offsets of the group a&b c. offsets: t7:0=1"
    failed = "A client failed to log in as ann."
    assert shown(site, "topic=t7") == ["bob deleted the topic t7.", moved]
    assert shown(site, "group=a%26b+c") == shown(site, "user=User:ann") == shown(site, "topic=t7&user=ann") == [moved]
    assert shown(site, "user=ann") == [moved, f"{failed} login failed"]
    assert shown(site, "event=login_failed") == [f"{failed} login failed"]
    between = shown(site, "from=2026-01-31+12:00:03&until=2026-01-31T13:00:04%2B01:00")
    assert between == ["bob deleted the topic t4.", "bob deleted the topic t3."]
    store(site, Part.SECURITY, change(1, "add ACL", "root", acl="ALLOW User:ann READ on TOPIC shop.* from *"))
    assert len(shown(site, "topic=t5*")) == 11
    assert shown(site, "topic=shop.orders") == shown(site, "topic=sh*") == shown(site, "user=root") != []
    assert "No event fits these filters" in site.text("/audit?topic=t")
    [older] = re.findall('rel="next" href="/audit[?]([^"]*)"', site.get("/audit?user=bob").text)
    store(site, Part.CLIENTS, change(NOON_MS + 100_000, "delete topic", topic="new"))
    assert shown(site, html.unescape(older)) == [f"bob deleted the topic t{at}." for at in reversed(range(10))]
    for query in ("from=yesterday", "until=0001-01-01T00:00%2B99:00", "event=x", "from=2026-02-01&until=2026-01-01"):
        assert "; fix: " in site.text(f"/audit?{query}", 400)


def test_a_team_sees_who_has_changed_its_topics_and_nothing_else(guarded: Site) -> None:
    def page(query: str = "") -> str:
        return as_alice(guarded, "GET", f"/audit?{query}").text

    store(
        guarded,
        Part.CLIENTS,
        change(1, "delete topic", topic="salaries"),
        change(2, "delete topic", topic="orders", host="10.9.9.9"),
        change(3, "move offsets", group="billing", offsets="salaries:0=1 orders:0=2"),
    )
    store(guarded, Part.LOGINS, Line(4, 1, {"event": "login_failed", "user": "alice"}))
    guarded.run(lambda connection: connection.engine.topics.create("bonuses", 1))  # its note waits for a worker
    assert not sentences(page())
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    guarded.run(lambda connection: allow(connection, "billing", ResourceType.GROUP, Operation.READ))
    mine = ["bob moved offsets of the group billing. offsets: orders:0=2", "bob deleted the topic orders."]
    wait_until(lambda: sentences(page()) == mine)
    assert not re.search("salaries|bonuses|10.9.9.9|ACL", page())
    assert "0 events" in page("topic=salaries"), "a filter does not show what a row omits"
    assert "0 events" in page("event=login_failed")
    guarded.run(lambda connection: allow(connection, CLUSTER_NAME, ResourceType.CLUSTER, Operation.DESCRIBE))
    wait_until(lambda: "8 events" in page())
    assert "10.9.9.9" in page()


def test_it_says_what_it_cannot_show(site: Site, valkey: Server) -> None:

    store(site, Part.DENIED, Line(NOON_MS, 1_200, {"event": "dropped"}))
    assert "1,200 events before 2026-01-31 12:00:00.000 could not be stored" in site.text("/audit?user=bob")
    site.run(lambda connection: connection.engine.topics.create("orders", 1))
    valkey.command("ACL", "SETUSER", "apps", ">secret", *format_acl_rules("rb", worker=False).split())
    try:
        with running_console(valkey.url.replace("//", "//apps:secret@")) as limited:
            assert limited.post("/topics/orders/configs", config="retention.ms", value="5000").status_code == 303
            assert "cannot read the stored audit log" in limited.text("/audit")
            assert shown(limited) == ["app created the topic orders. partitions: 1"]
    finally:
        valkey.command("ACL", "DELUSER", "apps")


def test_names_stay_text_and_damaged_lines_do_not_break_the_page(site: Site, valkey: Server) -> None:
    name = '<img src=x> "\u202e'
    fields = ("topic", "host", "listener", "api", "error", name)
    store(site, Part.CLIENTS, change(NOON_MS, "delete group", name, group=name, **dict.fromkeys(fields, name)))
    valkey.command("RPUSH", MetaKeys("rb").unlogged, b"\xff", b"1 {}", b'1 {"change": "delete topic", "topic": "/"}')
    valkey.command("HSET", MetaKeys("rb").taken, "a", "[", "b", '{"changes": 1}')
    response = site.get("/audit")
    assert response.status_code == 200
    assert "&lt;img src=x" in response.text
    assert "<img src=x" not in response.text


@pytest.mark.long
def test_in_a_browser_times_are_local_and_names_stay_text(site: Site, valkey: Server, chromium: Any) -> None:
    name = '<img src=x> "\u202e'
    site.run(lambda connection: connection.engine.topics.create("orders", 1))
    store(site, Part.CLIENTS, *(change(NOON_MS + at * 3_600_000, "add partitions", topic="orders") for at in range(3)))
    fields = ("topic", "host", "listener", "api", "error", name)
    store(site, Part.CLIENTS, change(NOON_MS, "delete group", name, group=name, **dict.fromkeys(fields, name)))
    valkey.command("RPUSH", MetaKeys("rb").unlogged, b"\xff", b"1 {}", b'1 {"change": "delete topic", "topic": "/"}')
    valkey.command("HSET", MetaKeys("rb").taken, "a", "[", "b", '{"changes": 1}')
    with chromium.new_context(base_url=site.url, timezone_id="Asia/Tokyo") as context:
        tab = context.new_page()
        tab.goto("/topics/orders")
        tab.locator(".tabs").get_by_role("link", name="Audit").click()
        tab.get_by_label("From").fill("2026-01-31T21:30")
        tab.get_by_label("Until").fill("2026-02-01T00:00")
        tab.get_by_role("button", name="Show").click()
        tab.wait_for_url("**/audit?topic=orders&from=2026-01-31T12%3A30*&until=2026-01-31T15%3A00*")
        assert tab.locator("#audit time").all_inner_texts() == ["2026-01-31 23:00:00.000", "2026-01-31 22:00:00.000"]
        assert tab.get_by_label("From").input_value() == "2026-01-31T21:30"
        tab.locator("#audit").get_by_role("link", name="orders").first.click()
        tab.wait_for_url("**/topics/orders")
        tab.goto("/audit")
        assert (tab.locator("#audit tbody tr").count(), tab.locator("main img").count()) == (8, 0)
        tab.get_by_role("link", name="<img").click()
        tab.wait_for_url("**/audit?user=*")
        assert tab.get_by_label("User").input_value() == name
        assert f"deleted the group {name}" in tab.locator("#audit tbody tr").inner_text()
