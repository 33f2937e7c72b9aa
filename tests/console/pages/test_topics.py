"""The list of topics, the pages of one topic, and its changes."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.console.pages import topics
from redbroker.engine.groups.offsets import Commit
from tests.console.text_browser import TextBrowser
from tests.support.console import Site
from tests.support.servers import wait_until
from tests.support.tiered import LOCAL_NOTHING, copy, put, tiered_engine

pytestmark = pytest.mark.slow


async def fill(connection: Connection) -> None:
    """Ten messages in each of the two partitions of `orders`, and some other topics."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        for name in ("orders", "payments", "orders.dlq", "orders.billing.retry-1"):
            await admin.create_topic(name, 2)
        await asyncio.gather(*(producer.send("orders", b"x", partition=index % 2) for index in range(20)))
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 4)])


def names(site: Site, path: str) -> list[str]:
    """Return the topics in the order of the list."""
    parts = site.get(path).text.split('<td class="data"><a href="/topics/')[1:]
    return [part.partition('"')[0] for part in parts]


def test_the_list_is_filtered_sorted_and_paged_by_its_url(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.run(fill)
    wait_until(lambda: 'title="16 messages"' in site.get("/topics").text)  # the lag of billing
    assert names(site, "/topics") == ["orders", "payments"]
    assert "Show 2 topics for retries, dead letters and streams" in site.text("/topics")
    every = ["orders", "orders.billing.retry-1", "orders.dlq", "payments"]
    assert names(site, "/topics?internal=1") == every
    assert names(site, "/topics?q=ORDERS") == every[:3]
    assert names(site, "/topics?q=%3Cscript%3E") == []
    for column in ("messages", "size", "newest", "lag"):
        assert names(site, f"/topics?sort=-{column}")[0] == "orders"
    monkeypatch.setattr(topics, "ROWS_MAX", 3)
    assert names(site, "/topics?internal=1&page=2") == ["payments"]
    assert 'href="/topics?internal=1"' in site.get("/topics?internal=1&page=2").text
    assert names(site, "/topics?internal=1&page=99") == ["payments"]


def test_the_forms_create_change_and_delete_a_topic(site: Site) -> None:
    browser = TextBrowser(site, "/topics")
    browser.submit("Create", name="visits", partitions="2", configs="retention.ms=a day")
    assert "retention.ms = 'a day' is wrong: expected a whole number of" in browser.text
    browser.submit("Create", configs="retention.ms=1d")
    assert browser.path == "/topics/visits"

    browser.follow("Configs")
    assert "1 d 0 h" in browser.text
    browser.follow("Change max.message.bytes")
    browser.submit("Save", value="much")
    assert "expected a whole number" in browser.text
    browser.submit("Save", value="2MiB")
    assert "2.0 MiB" in browser.text

    browser.open("/topics/visits/change")
    browser.submit("Add", count="3")
    assert browser.path == "/topics/visits/partitions"
    assert site.run(count_partitions) == {"visits": 3}

    browser.open("/topics/visits/change")
    browser.submit("Delete the topic", name="visit")
    assert "Nothing was deleted" in browser.text
    browser.submit("Delete the topic", name="visits")
    assert "visits is deleted." in browser.text
    assert site.run(count_partitions) == {}


async def count_partitions(connection: Connection) -> dict[str, int]:
    return {name: topic.partitions for name, topic in connection.engine.topics.all().items()}


@pytest.mark.long
def test_a_person_creates_changes_and_deletes_a_topic(site: Site, tab: Any) -> None:
    tab.goto("/topics")
    tab.get_by_text("Create a topic").click()
    tab.get_by_label("Name", exact=True).fill("visits")
    tab.get_by_label("Partitions").fill("2")
    tab.get_by_label("Configs, one per line").fill("retention.ms=a day")
    tab.get_by_role("button", name="Create").click()
    assert "retention.ms = 'a day' is wrong: expected a whole number of" in tab.locator("#error").inner_text()
    tab.get_by_label("Configs, one per line").fill("retention.ms=1d")
    tab.get_by_role("button", name="Create").click()
    tab.wait_for_url("**/topics/visits")

    tab.get_by_role("link", name="Configs").click()
    assert "1 d 0 h" in tab.locator("[id='retention.ms']").inner_text()
    tab.get_by_label("Change max.message.bytes").click()
    assert tab.get_by_label("max.message.bytes").evaluate("each => each === document.activeElement")
    tab.get_by_label("max.message.bytes").fill("much")
    tab.get_by_role("button", name="Save").click()
    assert "expected a whole number" in tab.locator("#error").inner_text()
    tab.get_by_label("max.message.bytes").fill("2MiB")
    tab.get_by_role("button", name="Save").click()
    assert "2.0 MiB" in tab.locator("[id='max.message.bytes']").inner_text()

    tab.get_by_role("link", name="Change", exact=True).first.click()
    tab.get_by_label("New number of partitions").fill("3")
    tab.get_by_role("button", name="Add").click()
    tab.wait_for_url("**/topics/visits/partitions")
    assert tab.locator("#partitions tbody tr, #partitions table > tr").count() == 3

    tab.goto("/topics/visits/change")
    tab.get_by_label("Type the name to confirm").fill("visit")
    tab.get_by_role("button", name="Delete the topic").click()
    assert "Nothing was deleted" in tab.locator("#error").inner_text()
    tab.get_by_label("Type the name to confirm").fill("visits")
    tab.get_by_role("button", name="Delete the topic").click()
    tab.get_by_text("visits is deleted.").wait_for()
    assert site.get("/topics/visits/partitions").status_code == 404


def test_the_form_deletes_the_messages_of_its_preview(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/topics/orders/change")
    browser.submit("Preview", before="yesterday")
    assert "'yesterday' is not a position" in browser.text
    browser.submit("Preview", before="4")
    assert "8 messages of orders will be deleted" in browser.text
    assert site.run(starts) == [0, 0]
    browser.submit("Delete 8 messages")
    assert "8 messages deleted." in browser.text
    assert site.run(starts) == [4, 4]
    site.run(lambda connection: connection.engine.topics.configure("orders", {"cleanup.policy": "compact"}))
    assert "orders is compacted: it keeps the newest record" in site.text("/topics/orders/change?before=end", 400)
    assert site.post("/topics/orders/delete-messages", targets="0:9").status_code == 400
    assert site.run(starts) == [4, 4]


@pytest.mark.long
def test_old_messages_are_deleted_after_a_preview(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/topics/orders/change")
    tab.get_by_label("Before this offset or time").fill("yesterday")
    tab.get_by_role("button", name="Preview").click()
    assert "'yesterday' is not a position" in tab.locator("#error").inner_text()
    tab.get_by_label("Before this offset or time").fill("4")
    tab.get_by_role("button", name="Preview").click()
    assert "8 messages of orders will be deleted" in tab.locator("#messages").inner_text()
    assert site.run(starts) == [0, 0]
    tab.get_by_role("button", name="Delete 8 messages").click()
    tab.get_by_text("8 messages deleted.").wait_for()
    assert site.run(starts) == [4, 4]
    site.run(lambda connection: connection.engine.topics.configure("orders", {"cleanup.policy": "compact"}))
    assert "orders is compacted: it keeps the newest record" in site.text("/topics/orders/change?before=end", 400)
    assert site.post("/topics/orders/delete-messages", targets="0:9").status_code == 400
    assert site.run(starts) == [4, 4]


def test_a_deletion_spares_a_new_topic_with_the_same_name(site: Site) -> None:
    """Another person, or an app, may create it again between the preview and the click."""

    async def again(connection: Connection) -> None:
        async with Admin(connection) as admin:
            for name in list(connection.engine.topics.all()):
                await admin.delete_topic(name)
        await fill(connection)

    site.run(fill)
    shown = site.get("/topics/orders/change?before=4").text
    fields = dict(re.findall(r'name="(id|targets)" value="([^"]*)"', shown))
    site.run(again)
    for path in ("delete-messages", "delete"):
        response = site.post(f"/topics/orders/{path}", name="orders", **fields)
        assert response.status_code == 400
        assert "created again meanwhile. So nothing was deleted" in response.text
    assert site.run(starts) == [0, 0]


async def starts(connection: Connection) -> list[int]:
    topic = connection.engine.topics.all()["orders"]
    return [each.log_start_offset for each in await connection.engine.log.bounds([(topic, 0), (topic, 1)])]


def test_the_size_of_a_tiered_topic_in_redis_and_in_the_bucket(site: Site, tmp_path: Path) -> None:
    async def fill_tiered() -> None:
        async with tiered_engine(site.storage, tmp_path) as engine:
            topic = await engine.topics.create("orders", configs=LOCAL_NOTHING)
            await put(engine, topic, 50)
            await copy(engine, topic)

    asyncio.run(fill_tiered())
    assert re.search(r"size in Redis in the bucket .* 0 B 101\.9 KiB", site.text("/topics/orders/partitions"))
    wait_until(lambda: "0 B 101.9 KiB in the bucket" in site.text("/topics"))
