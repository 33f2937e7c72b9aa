"""People write messages, and send existing ones again with their exact bytes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.base.errors import UsageError
from redbroker.console.pages import produce
from redbroker.console.pages.message import read_message
from redbroker.console.pages.produce import parse_bytes, parse_headers
from redbroker.wire.record_set import Record
from tests.support.console import Site

ODD = Record(0, 0, b"two\nlines", b"\x00\r\n\xfe", [("trace", b"\xff"), ("none", None), ("text", b"a: b\nc")])


async def create(connection: Connection) -> None:
    """Create a topic with one unusual message in partition 1."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 3)
        await producer.send("orders", ODD.value, key=ODD.key, headers=ODD.headers, partition=1)


@pytest.fixture
def site(site: Site) -> Site:
    site.run(create)
    return site


def stored(site: Site, partition: int, offset: int) -> tuple[Any, ...]:
    """Key, value and headers of a message, from its downloads."""
    path = f"/topics/orders/messages/{partition}/{offset}"
    parts = [site.get(f"{path}/{part}") for part in ("key", "value", "header/0", "header/1", "header/2")]
    return tuple(part.content if part.status_code == 200 else None for part in parts)


def test_a_person_writes_a_message_and_sends_it_again(site: Site, tab: Any) -> None:
    tab.goto("/topics/orders")
    tab.get_by_role("link", name="Produce").click()
    tab.get_by_label("Key", exact=True).fill("table-4")
    tab.get_by_label("Kind of the value").select_option("JSON, checked")
    tab.get_by_label("Value", exact=True).fill('{"tea": 1,\n "cake": }')
    tab.get_by_label("Headers").fill("trace: 7f\nraw:: /wA=\nempty")
    tab.get_by_label("Partition").fill("2")
    tab.get_by_role("button", name="Send").click()
    assert "The value is not JSON" in tab.get_by_role("alert").inner_text()
    tab.get_by_label("Value", exact=True).fill('{"tea": 1,\n "cake": 2}')
    tab.get_by_role("button", name="Send").click()
    tab.get_by_text("This message is stored.").wait_for()
    assert stored(site, 2, 0) == (b"table-4", b'{"tea": 1,\n "cake": 2}', b"7f", b"\xff\x00", None)
    tab.get_by_role("link", name="Edit and send").click()
    assert tab.get_by_label("Kind of the value").input_value() == "json", "JSON is checked when it is edited"
    tab.go_back()
    tab.get_by_role("button", name="Send again").click()
    tab.wait_for_url("**/messages/2/1?sent=1")
    assert stored(site, 2, 1) == stored(site, 2, 0)


def test_an_impatient_person_sends_a_message_once(site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def slow(*arguments: Any) -> Any:
        await asyncio.sleep(0.6)
        return await read_message(*arguments)

    tab.goto("/topics/orders/messages/1/0")
    monkeypatch.setattr(produce, "read_message", slow)
    tab.evaluate("""() => {
        const button = document.querySelector("form[action$=send-again] button");
        button.click();
        setTimeout(() => button.click(), 200);
    }""")
    tab.wait_for_url("**/messages/1/*?sent=1")
    tab.wait_for_timeout(300)
    assert site.get("/topics/orders/messages/1/2").status_code == 404


def test_unusual_bytes_survive_sending_again_and_editing(site: Site, tab: Any) -> None:
    exact = (ODD.key, ODD.value, b"\xff", None, b"a: b\nc")
    assert stored(site, 1, 0) == exact
    response = site.post("/topics/orders/messages/1/0/send-again")
    assert (response.status_code, response.headers["location"]) == (303, "/topics/orders/messages/1/1?sent=1")
    assert stored(site, 1, 1) == exact
    tab.goto("/topics/orders/messages/1/0")
    tab.get_by_role("link", name="Edit and send").click()
    tab.get_by_label("Partition").fill("0")
    tab.get_by_role("button", name="Send").click()
    tab.get_by_text("This message is stored.").wait_for()
    assert stored(site, 0, 0) == exact


def test_tombstones_and_missing_keys(site: Site) -> None:
    site.post("/topics/orders/produce", key="a", value="ignored", value_as="null", partition="0")
    site.post("/topics/orders/produce", value="", partition="0")
    assert "Key text 1 B" in site.text("/topics/orders/messages/0/0")
    assert "Value null" in site.text("/topics/orders/messages/0/0")
    assert "Key null" in site.text("/topics/orders/messages/0/1")
    assert "Value empty" in site.text("/topics/orders/messages/0/1")


@pytest.mark.parametrize(
    ("text", "sentence"),
    [(": a", "has no name"), ("a:: ?", "header a is not Base64"), ("a\n" * 1_001, "more than 1,000")],
)
def test_wrong_headers_are_explained(text: str, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        parse_headers(text)


def test_browsers_do_not_change_the_ends_of_lines() -> None:
    assert parse_bytes("a\r\nb", "text", "value") == b"a\nb"
