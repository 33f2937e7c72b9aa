"""The page of one message: its neighbours, why there is none, and a safe download."""

from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.base.types import TopicPartition
from tests.support.console import Site
from tests.support.transactions import begun

pytestmark = pytest.mark.slow


async def fill(connection: Connection) -> None:
    """Offsets 0 to 3 deleted, 4 a message, 5 and 6 aborted, 7 a message, 8 open."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 1)
        topic = connection.engine.topics.all()["orders"]
        for number in range(5):
            await producer.send("orders", b"<b>%d</b>" % number, key=b"k")
        await admin.trim({TopicPartition("orders", 0): 4})
        writer = await begun(connection)
        await writer.write(topic, 0, b"aborted")
        await writer.end(commit=False)
        await producer.send("orders", b"seven", key=b"k")
        await writer.write(topic, 0, b"open")


OFFSETS = [
    (0, 404, "is deleted. The oldest one has offset 4 or more"),
    (4, 200, "Value text 8 B"),
    (5, 404, "aborted transaction"),
    (6, 404, "ends a transaction"),
    (7, 200, "seven"),
    (8, 404, "until open transactions end"),
    (9, 404, "no message at offset 9 yet"),
]


def test_each_offset_is_a_message_or_says_why_not(site: Site) -> None:
    site.run(fill)
    for offset, status, sentence in OFFSETS:
        assert sentence in site.text(f"/topics/orders/messages/0/{offset}", status)
    following = site.get("/topics/orders/messages/0/5?to=next")
    assert following.headers["location"] == "/topics/orders/messages/0/7"
    before = site.get("/topics/orders/messages/0/6?to=previous")
    assert before.headers["location"] == "/topics/orders/messages/0/4"
    assert site.get("/topics/orders/messages/0/3?to=previous").status_code == 404


def test_downloads_are_never_shown_by_a_browser(site: Site) -> None:
    site.run(fill)
    response = site.get("/topics/orders/messages/0/4/value")
    assert response.content == b"<b>4</b>"
    assert response.headers["content-disposition"] == 'attachment; filename="value-0-4.bin"'
    assert response.headers["content-type"] == "application/octet-stream"
    assert response.headers["x-content-type-options"] == "nosniff"
    assert "There are no bytes to download." in site.text("/topics/orders/messages/0/4/header/0", 404)
    assert site.get("/topics/orders/messages/0/4/nothing").status_code == 404


def test_a_message_with_very_many_headers_has_a_page(site: Site) -> None:
    async def send(connection: Connection) -> None:
        async with Admin(connection) as admin, Producer(connection) as producer:
            await admin.create_topic("orders", 1)
            await producer.send("orders", b"x", headers=[("h", b"")] * 100_000)

    site.run(send)
    response = site.get("/topics/orders/messages/0/0")
    assert "99,500 more headers" in response.text
    assert len(response.text) < 200_000


@pytest.mark.slow
def test_copy_takes_the_whole_value_and_a_cut_header_says_so(site: Site, tab: Any) -> None:
    value = "ö" * 300_000 + "end"

    async def send(connection: Connection) -> None:
        await connection.engine.topics.create("long", 1)
        async with Producer(connection) as producer:
            await producer.send("long", value.encode(), key=b"k", headers={"long": "x" * 2_001, "short": "x" * 2_000})

    def copy(part: str) -> str:
        tab.evaluate("document.getElementById('notices').replaceChildren()")
        tab.locator(f"[data-copy^={part}]").click()
        tab.get_by_text("Copied.").wait_for()
        return str(tab.evaluate("navigator.clipboard.readText()"))

    site.run(send)
    tab.context.grant_permissions(["clipboard-read", "clipboard-write"])
    tab.goto("/topics/long/messages/0/0")
    assert [copy("key"), len(copy("value"))] == ["k", len(value)]
    assert ["Only the beginning" in row for row in tab.locator("tbody tr").all_inner_texts()] == [True, False]
    tab.goto("/topics/long")
    tab.get_by_label("Contents of 0:0").click()
    is_whole = copy("value") == value
    assert is_whole
