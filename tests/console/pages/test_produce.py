"""People write messages, and send existing ones again with their exact bytes."""

import threading
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.base.errors import UsageError
from redbroker.console.pages import produce
from redbroker.console.pages.message import read_message
from redbroker.console.pages.produce import parse_bytes, parse_headers
from redbroker.wire.record_set import Record
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, read_topic
from tests.support.waiting import until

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


def test_the_forms_write_a_message_and_send_it_again(site: Site) -> None:
    browser = TextBrowser(site, "/topics/orders")
    browser.follow("Produce")
    headers = "trace: 7f\r\nraw:: /wA=\r\nempty"
    browser.submit("Send", key="table-4", value_as="json", value='{"tea": }', headers=headers, partition="2")
    assert "The value is not JSON" in browser.text
    browser.submit("Send", value='{"tea": 1,\r\n "cake": 2}')
    assert "This message is stored." in browser.text
    assert stored(site, 2, 0) == (b"table-4", b'{"tea": 1,\n "cake": 2}', b"7f", b"\xff\x00", None)
    browser.submit("Send again")
    assert browser.path == "/topics/orders/messages/2/1"
    assert stored(site, 2, 1) == stored(site, 2, 0)
    browser.follow("Edit and send")
    assert browser.find_form("Send").values["value_as"] == "json", "JSON is checked when it is edited"


@pytest.mark.long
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


@pytest.mark.slow
def test_an_impatient_person_sends_a_message_once(site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    clicked_again = threading.Event()

    async def slow(*arguments: Any) -> Any:
        await until(clicked_again.is_set)
        return await read_message(*arguments)

    tab.goto("/topics/orders/messages/1/0")
    monkeypatch.setattr(produce, "read_message", slow)
    tab.on("console", lambda _: clicked_again.set())
    tab.evaluate("""() => {
        const button = document.querySelector("form[action$=send-again] button");
        button.click();
        setTimeout(() => { button.click(); console.log("clicked again"); }, 200);
    }""")
    tab.wait_for_url("**/messages/1/*?sent=1")
    tab.wait_for_timeout(300)
    assert site.get("/topics/orders/messages/1/2").status_code == 404


def test_the_forms_keep_unusual_bytes(site: Site) -> None:
    exact = (ODD.key, ODD.value, b"\xff", None, b"a: b\nc")
    browser = TextBrowser(site, "/topics/orders/messages/1/0")
    browser.submit("Send again")
    assert stored(site, 1, 1) == exact
    browser.follow("Edit and send")
    form = browser.find_form("Send").values
    assert (form["key_as"], form["value_as"]) == ("base64", "base64"), "a browser would change their ends of lines"
    browser.submit("Send", partition="0")
    assert stored(site, 0, 0) == exact


@pytest.mark.long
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


@pytest.mark.slow
def test_headers_survive_editing_exactly(site: Site, tab: Any) -> None:
    names = ["a:b", "a::", " a ", "", '"a"', "a\\", "a\nb", "a\u2028b", "\x00", "Köln", "twice", "twice"]
    headers = [(name, value) for name in names for value in (b" x: ", b":", b"", None)]

    async def send(connection: Connection) -> None:
        await connection.engine.topics.create("notes", 1)
        async with Producer(connection) as producer:
            await producer.send("notes", b"a", headers=headers)

    site.run(send)
    tab.goto("/topics/notes/produce?copy=0:0")
    tab.get_by_label("Value", exact=True).fill("b")
    tab.get_by_role("button", name="Send").click()
    tab.get_by_text("This message is stored.").wait_for()
    _, edited = read_topic(site, "notes")
    assert (edited.value, list(edited.headers)) == (b"b", headers)
