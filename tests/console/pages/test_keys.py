"""The page that shows which keys have the most messages."""

from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from tests.console.text_browser import TextBrowser
from tests.support.console import Site


async def fill(connection: Connection) -> None:
    """Ann orders three times as often as the others."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 2)
        for number in range(60):
            key = b"ann" if number % 2 else b"customer %d" % (number % 6)
            await producer.send("orders", b"%d" % number, key=key, partition=number % 2, timestamp_ms=number * 1_000)


def test_the_most_frequent_key_comes_first_and_has_a_link_to_its_messages(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/topics/orders")
    browser.follow("Keys")
    assert "The newest 60 messages, sent within 59.0 s, have 4 keys." in browser.text
    assert browser.text.index("ann 1 30 50 %") < browser.text.index("customer")
    browser.follow("ann")
    assert browser.text.split().count("ann") == 30
    assert "customer" not in browser.text


@pytest.mark.long
def test_a_person_finds_out_who_orders_most(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/topics/orders")
    tab.get_by_role("link", name="Keys", exact=True).click()
    assert "The newest 60 messages, sent within 59.0 s, have 4 keys." in tab.locator("#frequent").inner_text()
    rows = [row.split() for row in tab.locator("#frequent tbody tr").all_inner_texts()]
    assert rows[0] == ["ann", "1", "30", "50", "%"]
    assert len(rows) == 4
    tab.get_by_role("link", name="ann").click()
    assert tab.locator("#rows tr").count() == 30
