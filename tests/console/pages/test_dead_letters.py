"""Dead letters in the console: why messages failed, and resending them once."""

import asyncio
import re
import time
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer, RedBroker, Retry
from redbroker.admin.dead_letters.lease import BusyError
from redbroker.admin.dead_letters.letters import read_recent, resolve_span
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.retries import find_waiting_retries
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.records.reader import Reader
from redbroker.admin.wording import generalize_cause
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console.pages.dead_letters import format_offsets, parse_offsets
from redbroker.engine.log.log import Append
from redbroker.security.acls import Operation, ResourceType
from redbroker.wire.records import Record, build_batch
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


CAUSES = ("ValueError: There is no address for order {}", "KeyError: 'customer'")

CORRECTED_HEADERS = {"trace": b"abc", "rb-corrected-from": b"orders/0/7/1700000000000"}


async def fill(connection: Connection, count: int = 8, failed_ms: int = 1_790_000_000_000) -> None:
    """Create dead letters of `orders` in `orders.dlq`: three of four have the first cause."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 1)
        await admin.create_topic("orders.dlq", 2)
        for number in range(count):
            headers = {
                "trace": "abc",
                "redbroker-attempt": "3",
                "redbroker-group": "billing",
                "redbroker-origin": f"orders/0/{number}/1700000000000",
                "redbroker-cause": CAUSES[number % 4 == 3].format(number),
                "redbroker-traceback": "in ship\n    address = <addresses>[order]",
            }
            value = b'{"order":%d,"total":1.10}' % number
            await producer.send(
                "orders.dlq", value, key=b"k", headers=headers, partition=number % 2, timestamp_ms=failed_ms + number
            )


async def orders(connection: Connection) -> list[tuple[bytes, dict[str, Any]]]:
    """The values and headers in `orders`."""
    topic = connection.engine.topics.all()["orders"]
    found = []
    reader = Reader(
        OverRedis(connection.engine, ADMIN_EXTENSIONS),
        topic,
        *await resolve_span(OverRedis(connection.engine, ADMIN_EXTENSIONS), topic, ()),
    )
    while not reader.is_done:
        found += [(bytes(record.value or b""), dict(record.headers)) for _, record in await reader.read_records()]
    return found


def test_links_lead_to_the_cause_and_the_form_resends_a_corrected_letter(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/dead-letters")
    assert "KeyError: 'customer'" in browser.text
    browser.follow("orders.dlq")
    assert (
        "6 ValueError: There is no address for order … resend · dismiss 2 KeyError: 'customer' resend · dismiss"
        in browser.text
    )
    browser.follow("KeyError: 'customer'")
    assert re.findall(r'name="letter-([^"]+)"', browser.response.text) == ["1:3", "1:1"]
    browser.open("/dead-letters/orders.dlq/1/3")
    assert "address = <addresses>[order]" in browser.text
    assert 'href="/topics/orders/messages/0/7"' in browser.response.text
    button = "Send"
    assert browser.find_form(button).values["value"] == '{\n  "order": 7,\n  "total": 1.10\n}'
    browser.submit(button, value='{"customer": "ann}')
    assert "The value is not JSON" in browser.text
    assert browser.find_form(button).values["value"] == '{"customer": "ann}'
    assert site.run(orders) == []
    browser.submit(button, value='{\r\n"customer": "ann"}')
    assert "1 dead letter resent" in browser.text
    assert site.run(orders) == [(b'{\n"customer": "ann"}', CORRECTED_HEADERS)]


@pytest.mark.long
def test_a_person_finds_out_why_letters_failed_and_resends_a_corrected_one(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/dead-letters")
    assert "KeyError: 'customer'" in tab.locator("tbody tr").first.inner_text()
    tab.get_by_role("link", name="orders.dlq").click()
    causes = [" ".join(row.split()) for row in tab.locator("#causes tbody tr").all_inner_texts()]
    assert causes == [
        "6 ValueError: There is no address for order … resend · dismiss",
        "2 KeyError: 'customer' resend · dismiss",
    ]
    tab.get_by_role("link", name="KeyError").click()
    assert tab.locator("#dead-letters tbody tr").count() == 2
    tab.locator("#dead-letters tbody a").first.click()
    assert "address = <addresses>[order]" in tab.locator("pre").first.inner_text()
    assert tab.get_by_role("link", name="orders:0:7").get_attribute("href") == "/topics/orders/messages/0/7"
    assert tab.get_by_label("Value").input_value() == '{\n  "order": 7,\n  "total": 1.10\n}'
    tab.get_by_label("Value").fill('{\n"order": 7, "customer": "ann}')
    tab.get_by_role("button", name="Send", exact=True).click()
    assert "The value is not JSON" in tab.get_by_role("alert").inner_text()
    assert site.run(orders) == []
    assert tab.get_by_label("Value").input_value() == '{\n"order": 7, "customer": "ann}'
    tab.get_by_label("Value").fill('{\n"order": 7, "customer": "ann"}')
    tab.get_by_role("button", name="Send", exact=True).click()
    assert tab.locator("h1").inner_text() == "1 dead letter resent"
    assert tab.reload().request.method == "GET"
    assert tab.locator("h1").inner_text() == "KeyError: 'customer'"
    assert site.run(orders) == [(b'{\n"order": 7, "customer": "ann"}', CORRECTED_HEADERS)]


def test_open_dead_letters_are_a_problem_until_they_are_resent(site: Site) -> None:
    site.run(fill)
    wait_until(lambda: "Apps could not process 8 messages, in group billing." in site.text("/"))
    assert 'href="/dead-letters/orders.dlq"' in site.get("/").text
    site.post("/dead-letters/orders.dlq/resend", next="0.0", ends="4.4")
    assert "Open dead letters" not in site.text("/")


def test_the_form_continues_until_all_letters_with_one_cause_are_resent(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr("redbroker.console.pages.resending.REQUEST_S", 0.0)
    monkeypatch.setattr("redbroker.admin.dead_letters.resending.CHUNK_SIZE", 1)
    site.run(fill)
    path = "/dead-letters/orders.dlq/resend?cause=ValueError: There is no address for order …"
    browser = TextBrowser(site, path)
    assert "6 dead letters to orders" in browser.text
    browser.submit("Resend")
    assert browser.find_form("Continue").attributes["hx-trigger"].startswith("load"), "a browser continues by itself"
    while "<button>Continue" in browser.response.text:
        browser.submit("Continue")
    assert "6 dead letters resent" in browser.text
    assert len(site.run(orders)) == 6
    assert "open 2 resent 6" in site.text("/dead-letters/orders.dlq")
    assert "No dead letter is left to resend." in site.text(path)


@pytest.mark.long
def test_all_letters_with_one_cause_are_resent_once_by_many_requests(site: Site, tab: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("redbroker.console.pages.resending.REQUEST_S", 0.0)
    monkeypatch.setattr("redbroker.admin.dead_letters.resending.CHUNK_SIZE", 1)
    site.run(fill)
    tab.goto("/dead-letters/orders.dlq")
    tab.locator("#causes tbody tr").first.get_by_role("link", name="resend").click()
    assert "6 dead letters to orders." in tab.locator("#to-topics").inner_text()
    tab.get_by_role("button", name="Resend").click()
    tab.get_by_role("heading", name="6 dead letters resent").wait_for()
    assert len(site.run(orders)) == 6
    assert "open 2 resent 6" in site.text("/dead-letters/orders.dlq")
    assert "No dead letter is left to resend." in site.text(
        "/dead-letters/orders.dlq/resend?cause=ValueError: There is no address for order …"
    )


def test_a_list_of_too_many_topics_begins_with_the_likely_ones(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr("redbroker.console.pages.dead_letters.TOPICS_AT_ONCE", 1)
    site.run(fill)
    now = count()
    clock = SimpleNamespace(monotonic=lambda: next(now))  # each look takes a second
    monkeypatch.setattr("redbroker.console.pages.dead_letters.time", clock)
    shown = site.text("/dead-letters")
    assert "orders.dlq 8 0" in shown
    assert "Not checked, because it takes too long: 1 topic with older messages." in shown


def test_selected_letters_are_resent_and_a_second_click_changes_nothing(site: Site) -> None:
    site.run(fill)
    chosen = {"letter-0:1": "on", "letter-1:2": "on", "letter-1:99": "on"}
    path = "/dead-letters/orders.dlq/resend"
    first, second = (site.post(path, **chosen).text for _ in range(2))
    assert "2 dead letters sent to <a" in first
    assert "1 dead letter not sent: no longer in the topic" in first
    assert "2 dead letters not sent: resent or dismissed before" in second
    assert len(site.run(orders)) == 2
    assert site.post(path).status_code == 400


def test_letters_are_shown_newest_first_on_several_pages(site: Site, monkeypatch: Any) -> None:
    monkeypatch.setattr("redbroker.console.pages.dead_letters.ROWS", 5)
    site.run(fill)
    seen = []
    path = "/dead-letters/orders.dlq"
    while path:
        text = site.get(path).text
        seen += re.findall(r">orders:0:(\d+)<", text)
        path = "".join(re.findall(r'href="([^"]+)">Older dead letters', text)).replace("&amp;", "&")
    assert seen == ["7", "6", "5", "4", "3", "2", "1", "0"]


def test_the_newest_letters_of_many_are_read_in_their_order(site: Site) -> None:
    async def work(connection: Connection) -> None:
        await fill(connection, 200)
        topic = connection.engine.topics.all()["orders.dlq"]
        _, ends = await resolve_span(OverRedis(connection.engine, ADMIN_EXTENSIONS), topic, ())
        found = await read_recent(OverRedis(connection.engine, ADMIN_EXTENSIONS), topic, ends, 150, 10)
        assert [each.history.offset for each in found.letters] == list(range(199, 49, -1))
        assert found.find_ends_after(100) == {0: 50, 1: 50}
        assert found.find_ends_after(150) == {0: 25, 1: 25}

    site.run(work)


def test_messages_that_wait_for_a_retry_are_shown(site: Site) -> None:
    async def fail(connection: Connection) -> None:
        app = RedBroker(site.storage)
        failed = asyncio.Event()

        @app.topic("visits", key=str, value=str).subscribe(
            group="count", retry=Retry(attempts=2, backoff_s=240, keep_order=False)
        )
        async def count(visit: str) -> None:
            failed.set()
            raise ValueError("not counted")

        async with app:
            await app.send("visits", "home", key="ann")
            await asyncio.wait_for(failed.wait(), 20)
            while not await find_waiting_retries(OverRedis(connection.engine, ADMIN_EXTENSIONS)):
                await connection.engine.topics.reload()
                await asyncio.sleep(0.05)

    site.run(fail)
    assert re.search(r"visits count 1 in 3 m \d+ s in 3 m \d+ s no app is running", site.text("/dead-letters"))


def test_letters_are_not_sent_to_topics_that_the_user_may_not_write(guarded: Site) -> None:
    guarded.run(fill)
    assert as_alice(guarded, "GET", "/dead-letters/orders.dlq").status_code == 403
    guarded.run(lambda connection: allow(connection, "orders.dlq", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: as_alice(guarded, "GET", "/dead-letters/orders.dlq").status_code == 200)
    sent = as_alice(guarded, "POST", "/dead-letters/orders.dlq/resend", {"letter-0:1": "on"}).text
    assert "1 dead letter not sent: User:alice does not have the permission Write Topic." in sent
    assert not guarded.run(orders)


def test_two_processes_do_not_resend_at_the_same_time(site: Site) -> None:
    async def work(connection: Connection) -> None:
        await fill(connection)
        topic = connection.engine.topics.all()["orders.dlq"]
        results = await asyncio.gather(
            *(resend(RedisSender(connection, ADMIN_EXTENSIONS, topic), Selection()) for _ in range(2)),
            return_exceptions=True,
        )
        assert sorted(type(each) for each in results if isinstance(each, Exception)) == [BusyError]
        assert len(await orders(connection)) == 8
        assert (await resend(RedisSender(connection, ADMIN_EXTENSIONS, topic), Selection())).sent.total() == 0

    site.run(work)


def test_causes_are_grouped_without_what_differs() -> None:
    same = {generalize_cause(f"ValueError: no order {number} at 2026-01-31T12:0{number}") for number in range(9)}
    assert same == {"ValueError: no order … at …"}
    assert generalize_cause("HTTPStatusError: 404 for http://a/b/17") == "HTTPStatusError: 404 for …"


def test_positions_in_urls_are_bounded() -> None:
    most = {0: 57, 1: 120}
    assert format_offsets(most) == "57.120"
    assert parse_offsets("3.999", most) == {0: 3, 1: 120}
    assert parse_offsets("3", most) == parse_offsets("a.b", most) == most


def test_a_value_is_only_corrected_as_a_whole(site: Site) -> None:
    long = b"[" + b"1," * 100_000 + b"1]"  # with indentation, it is longer than what a page shows

    async def send(connection: Connection) -> None:
        async with Admin(connection) as admin, Producer(connection) as producer:
            await admin.create_topic("orders.dlq", 1)
            headers = {"redbroker-attempt": "1", "redbroker-origin": "orders/0/0/1", "redbroker-cause": "x"}
            await producer.send("orders.dlq", long, headers=headers)

    site.run(send)
    page = site.get("/dead-letters/orders.dlq/0/0").text
    assert page.partition("<textarea")[2].partition(">")[2].partition("</textarea>")[0].strip() == long.decode()


def test_dead_letters_are_found_beside_huge_batches(site: Site) -> None:
    """They are in all kinds of topics, so their page reads the last message of each."""
    headers = [("redbroker-attempt", b"1"), ("redbroker-origin", b"orders/0/0/1")]

    async def send(connection: Connection) -> None:
        async with Admin(connection) as admin:
            small = build_batch([Record(each, each, None, b"", headers) for each in range(100_000)], "zstd")
            large = build_batch([Record(0, 1, None, bytes(20 << 20), headers)], "zstd")
            for name, batch in (("small.dlq", small), ("large.dlq", large)):
                await admin.create_topic(name, 1)
                topic = connection.engine.topics.all()[name]
                for _ in range(3):
                    await connection.engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)

    site.run(send)
    began_s = time.process_time()
    assert "small.dlq" in site.text("/dead-letters")
    assert time.process_time() - began_s < 1.5
    assert "newest message failed" in site.text("/dead-letters/large.dlq"), "20 MB are enough for one page"
    assert "Older dead letters" in site.text("/dead-letters/large.dlq")


async def bury_for(connection: Connection, dead_topic: str, origin: str, resume_topic: str = "") -> None:
    headers = {"redbroker-attempt": "1", "redbroker-origin": f"{origin}/0/0/1"}
    if resume_topic:
        headers["redbroker-resume-topic"] = resume_topic
    async with Producer(connection) as producer:
        await producer.send(dead_topic, b"{}", headers=headers, partition=0)


def test_each_page_names_the_topic_that_a_dead_letter_is_sent_to(site: Site) -> None:
    site.run(lambda connection: fill(connection, count=0))
    site.run(lambda connection: connection.engine.topics.create("payroll", 1))
    site.run(lambda connection: bury_for(connection, "orders.dlq", "orders", resume_topic="payroll"))
    assert "returns to payroll" in TextBrowser(site, "/dead-letters/orders.dlq").text
    assert "Resend to payroll" in TextBrowser(site, "/dead-letters/orders.dlq/0/0").text
    assert "1 dead letter to payroll" in TextBrowser(site, "/dead-letters/orders.dlq/resend").text


def test_nothing_is_sent_to_a_topic_beyond_the_preview(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.console.pages.dead_letters.RECENT_MAX", 1)
    site.run(lambda connection: fill(connection, count=0))
    site.run(lambda connection: connection.engine.topics.create("payroll", 1))
    for origin in ("payroll", "orders"):
        site.run(lambda connection, origin=origin: bury_for(connection, "orders.dlq", origin))
    browser = TextBrowser(site, "/dead-letters/orders.dlq/resend")
    assert "payroll" not in browser.text
    browser.submit("Resend")
    assert "1 dead letter sent to orders" in browser.text
    assert "1 dead letter not sent: it is for payroll, which the preview did not show" in browser.text


def test_the_dead_letters_of_a_queue_go_only_to_that_queue(site: Site) -> None:
    async def create(connection: Connection) -> None:
        await fill(connection, count=0)
        app = RedBroker(connection)
        app.queue("mails")
        async with app.sending():
            for origin in ("orders", "mails"):
                await bury_for(connection, "mails.dlq", origin)

    site.run(create)
    browser = TextBrowser(site, "/dead-letters/mails.dlq/resend")
    assert "This leaves 1 dead letter for orders" in browser.text
    browser.submit("Resend")
    assert "1 dead letter sent to mails" in browser.text
    assert "it is for orders, and not for the queue mails" in browser.text
    assert site.run(orders) == []


def test_a_resend_to_all_groups_warns_if_the_handler_has_read_another_topic(site: Site) -> None:
    async def fail_in_dead_letter_topic(connection: Connection) -> None:
        headers = {
            "redbroker-attempt": "1",
            "redbroker-group": "alerter",
            "redbroker-origin": "orders/0/0/1700000000000",
            "redbroker-source": "orders.dlq",
        }
        async with Admin(connection) as admin, Producer(connection) as producer:
            await admin.create_topic("alerter.dlq", 1)
            await producer.send("alerter.dlq", b"order", headers=headers)

    site.run(fill)
    site.run(fail_in_dead_letter_topic)
    assert "have failed in another topic" in site.text("/dead-letters/alerter.dlq/resend")
    assert "does not reach the handler that has failed" in site.text("/dead-letters/alerter.dlq/0/0")
    assert "have failed in another topic" not in site.text("/dead-letters/orders.dlq/resend")


FIND_BROKEN_WORDS = """cells => cells.flatMap((cell) => [...cell.childNodes].flatMap((node) =>
  [...node.textContent.matchAll(/[A-Za-z]+/g)].map(({ 0: word, index }) => {
    const range = new Range();
    range.setStart(node, index);
    range.setEnd(node, index + word.length);
    return range.getClientRects().length > 1 ? [word] : [];
  }).flat()))"""


@pytest.mark.parametrize("width", [390, 900, 1180])
def test_the_list_breaks_no_line_within_a_word(site: Site, tab: Any, width: int) -> None:
    value = '{"number":6691,"customer":"Grace","articles":{"tea":4,"coffee":1,"kettle":3},"country":"Netherlands"}'
    headers = {
        "redbroker-attempt": "3",
        "redbroker-group": "billing",
        "redbroker-origin": "orders/0/7/1700000000000",
        "redbroker-cause": "DeserializationError: There is no tax rate.",
    }

    async def send_dead_letter(connection: Connection) -> None:
        await fill(connection, count=0)
        async with Producer(connection) as producer:
            await producer.send("orders.dlq", value.encode(), key=b"Grace", headers=headers)

    site.run(send_dead_letter)
    tab.set_viewport_size({"width": width, "height": 800})
    tab.goto("/dead-letters/orders.dlq")
    cells = tab.locator("#dead-letters td.data")
    assert cells.last.inner_text() == value
    assert cells.evaluate_all(FIND_BROKEN_WORDS) == []
