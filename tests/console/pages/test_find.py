"""People find topics and groups by a part of the name, and move with keys."""

import re
from typing import Any

import pytest

from redbroker import Admin, Connection, TopicPartition
from redbroker.console.access import build_user_headers
from redbroker.console.pages.find import select_containing
from redbroker.engine.groups.offsets import Commit
from redbroker.security.acls import Operation, ResourceType
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until
from tests.support.transactions import begun


async def fill(connection: Connection) -> None:
    """Create three topics, and a group with a name that needs escaping."""
    async with Admin(connection) as admin:
        for name in ("orders", "orders.dlq", "pre-orders"):
            await admin.create_topic(name, 1)
        await admin.seek("a&b <i>", {TopicPartition("orders", 0): "end"})


def test_names_that_begin_with_the_text_come_first() -> None:
    assert select_containing("Order", ["pre-orders", "orders.dlq", "orders", "clicks"]) == [
        "orders",
        "orders.dlq",
        "pre-orders",
    ]
    assert select_containing("orders", ["a-orders", "orders", "orders.dlq"])[0] == "orders"


@pytest.mark.slow
def test_the_only_match_is_a_redirect(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/find?name=a%26b")
    assert (browser.path, browser.response.url.params["name"]) == ("/group", "a&b <i>")


@pytest.mark.long
def test_the_only_match_opens_at_once(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/")
    tab.keyboard.press("f")
    tab.keyboard.type("a&b <i>")
    tab.keyboard.press("Enter")
    tab.wait_for_url("**/group?name=a%26b+%3Ci%3E")
    assert tab.locator("h1").inner_text() == "a&b <i>"


@pytest.mark.slow
def test_people_open_a_topic_without_a_mouse(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/")
    tab.keyboard.press("g")
    tab.keyboard.press("t")
    tab.wait_for_url("**/topics")
    for key in ("j", "j", "k", "Enter"):
        tab.keyboard.press(key)
    tab.wait_for_url("**/topics/orders")
    tabs = tab.locator(".tabs")
    assert tabs.evaluate("each => each.scrollHeight <= each.clientHeight"), "no scroll bar"
    tab.keyboard.press("/")
    tab.keyboard.type("ann")
    tab.keyboard.press("Enter")
    tab.wait_for_url("**/topics/orders?q=ann")
    tab.keyboard.press("?")
    assert tab.locator("dialog").is_visible()


def test_an_unknown_address_has_links_to_similar_names_that_the_user_may_see(guarded: Site) -> None:
    async def create(connection: Connection) -> None:
        for name in ("orders", "orders2"):
            await connection.engine.topics.create(name, 1)
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0)])
        for name in ("orders", "ordres", "xyz"):
            await allow(connection, name, ResourceType.TOPIC, Operation.DESCRIBE)
        for name in ("billing", "biling"):
            await allow(connection, name, ResourceType.GROUP, Operation.DESCRIBE)

    def opened(path: str) -> Any:
        headers = {name.decode(): value.decode() for name, value in build_user_headers("s", "User:alice", "10.0.0.7")}
        return guarded.get(path, headers=headers | {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"})

    guarded.run(create)
    wait_until(lambda: opened("/group?name=biling").status_code == 404)
    for path, (sentence, links) in {
        "/topics/ordres": ("There is no topic ordres", ["/topics/orders"]),
        "/topics/xyz": ("There is no topic xyz", []),
        "/group?name=biling": ("There is no group biling", ["/group?name=billing", "/groups"]),
        "/groups/billing": ("There is no such page", ["/group?name=billing"]),
        "/topic/orders": ("There is no such page", ["/topics/orders", "/topics"]),
        "/%3Cb%3E": ("There is no such page", []),
    }.items():
        response = opened(path)
        assert (response.status_code, f"<h1>{sentence}</h1>" in response.text) == (404, True), path
        assert re.findall('<li><a href="([^"]*)"', response.text) == links, path
        assert not re.search("redbroker |UNKNOWN_|NOT_FOUND|orders2", response.text), path
    assert "<code>redbroker topic list</code>" in as_alice(guarded, "GET", "/topics/xyz").text  # a script


def test_a_browser_gets_the_whole_sentence(site: Site) -> None:
    site.run(lambda connection: begun(connection, "a.tx"))
    for path, words in {
        "/transaction?id=a.txx": "did you mean a.tx?</h1>",
        "/group?name=x%3B did you mean y": "x; did you mean y",
    }.items():
        assert words in site.get(path, headers={"Accept": "text/html,application/xhtml+xml"}).text
