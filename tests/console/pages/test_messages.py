"""What people do with messages: find one among many, follow new ones, read a topic from some time on."""

import asyncio
import html
import re
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.console.pages import messages
from redbroker.console.pages.messages import ROWS
from redbroker.console.search import scanning
from redbroker.engine.groups.offsets import Commit
from redbroker.security.acls import Operation, ResourceType
from tests.support.console import Site, allow, as_alice
from tests.support.repetitions import quick_and_long
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


EIGHT_MS = 1_768_464_000_000
"""2026-01-15 08:00 UTC."""


def filled(count: int, batch: int = 5_000) -> Callable[[Connection], Awaitable[None]]:
    """Creates a topic with so many messages, one per second, in batches of up to `batch`."""

    async def fill(connection: Connection) -> None:
        async with Admin(connection) as admin, Producer(connection, {"compression": "none"}) as producer:
            await admin.create_topic("orders", 3, {"retention.ms": -1})
            for number in range(count):
                producer.send_nowait(
                    "orders",
                    b'{"order": %d}' % number,
                    key=b"k%d" % number,
                    headers=[("trace", b"t%d" % number)],
                    partition=number % 3,
                    timestamp_ms=EIGHT_MS + number * 1_000,
                )
                if number % batch == 0:
                    await producer.flush()
            await producer.flush()

    return fill


def send(site: Site, *values: bytes) -> None:
    """Send messages to partition 0."""

    async def work(connection: Connection) -> None:
        async with Producer(connection) as producer:
            for value in values:
                producer.send_nowait("orders", value, partition=0)
            await producer.flush()

    site.run(work)


def orders(text: str) -> list[int]:
    """The numbers of the orders on a page."""
    without_colours = re.sub(r"</?span[^>]*>", "", text)
    numbers = re.findall(r"\{(?:&#34;|\")order(?:&#34;|\"): (\d+)", without_colours)
    return [int(number) for number in numbers]


def test_the_newest_messages_come_first_and_older_ones_on_the_next_pages(site: Site) -> None:
    site.run(filled(120))
    page = site.get("/topics/orders").text
    seen = []
    while True:
        seen += orders(page)
        following = re.search(r'href="([^"]+)">Older messages', page)
        if not following:
            break
        page = site.get(following[1].replace("&amp;", "&")).text
    assert seen == list(range(119, -1, -1))


LISTS = [
    ("from=start", 0, ROWS),
    ("from=10&partition=1", 31, 30),
    ("from=offset&offset=10&partition=1", 31, 30),
    ("from=time&time=2026-01-15T08:01:40", 100, 20),
    ("partition=2", 119, 40),
    ("q=ORDER%22:%2077", 77, 1),
    ("q=order%22:%2077&case=1", 77, 1),
    ("q=k5&by=key", 5, 1),
    ("q=^t1.5$&by=regex", 115, 2),
    ("q=t7&from=start", 7, 11),
    ("by=field&field=order&q=7", 7, 1),
    ("until=2026-01-15T08:00:10", 9, 10),
    ("until=2026-01-15T09:01:00%2B01:00", 59, ROWS),
    ("until=2099-01-01T00:00", 119, ROWS),
    ("from=time&time=2026-01-15T08:01:40&until=2026-01-15T08:01:45", 100, 5),
    ("from=start&q=t7&until=2026-01-15T08:01:12", 7, 3),
    ("at=-1.0.0", 117, 40),
    ("from=30&at=-1.40.40", 90, 10),
]
"""A query, and the first and the number of the orders that it shows. -1: this partition was not read yet."""
WRONG = [
    ("q=a(&by=regex", "not a regular expression"),
    ("partition=9", "partition"),
    ("by=field&q=7", "The field has no name"),
    ("until=noon", "The end is not a time"),
    ("until=999999999999999", "The end is not a time"),
    ("from=@2026-01-15T08:01Z&until=2026-01-15T08:00", "The end is not after the beginning"),
    ("from=yesterday", "is not a position"),
    ("at=1.x.2", "wrong number"),
    ("at=1.2", "number of partitions has changed"),
]


def test_positions_partitions_and_searches(site: Site) -> None:
    site.run(filled(120))
    for query, first, count in LISTS:
        shown = orders(site.get("/topics/orders?" + query).text)
        assert (shown[0], len(shown)) == (first, count), query
    for query, sentence in WRONG:
        response = site.get("/topics/orders?" + query)
        assert response.status_code == 400, query
        assert sentence in response.text


@pytest.mark.long
def test_a_field_and_an_end_in_local_time_stay_in_the_url_and_on_later_pages(site: Site, chromium: Any) -> None:
    site.run(filled(120))
    with chromium.new_context(base_url=site.url, timezone_id="Europe/Berlin") as context:
        tab = context.new_page()
        tab.goto("/topics/orders?from=start")
        tab.locator("[name=by]").select_option("field")
        tab.locator("[name=field]").fill("order")
        tab.get_by_label("Until").fill("2026-01-15T09:01:10")
        tab.get_by_role("button", name="Show").click()
        tab.wait_for_url("**/orders?by=field&field=order&from=start&until=2026-01-15T08%3A01%3A10.000Z")
        tab.get_by_role("link", name="Continue the search").click()
        tab.get_by_text("Read 70 of 70 offsets, 70 found").wait_for()
        tab.wait_for_load_state()
        assert orders(tab.locator("#rows").inner_text()) == list(range(50, 70))
        assert tab.get_by_label("Until").input_value() == "2026-01-15T09:01:10"


def test_the_first_message_is_on_the_first_screen_and_a_phone_has_all_filters(site: Site, tab: Any) -> None:
    async def add_groups(connection: Connection) -> None:
        for group in ("billing-of-invoices", "shipping-and-returns", "search-index-builder", "mails"):
            await connection.engine.offsets.commit(group, [Commit("orders", 0, 0)])

    site.run(filled(9))
    site.run(add_groups)
    for width, height in ((1280, 720), (390, 664)):
        tab.set_viewport_size({"width": width, "height": height})
        for path in ("/topics/orders?q=order&from=start", "/topics/orders"):
            tab.goto(path)
            row = tab.locator("#rows > tr").first.bounding_box()
            assert row["y"] + row["height"] <= height, (width, path)

    tab.get_by_role("button", name="Filters").click()
    tab.locator("[name=from]").select_option("start")
    tab.get_by_role("button", name="Show").click()
    tab.get_by_role("button", name="Filters (1)").wait_for()


def test_a_live_view_has_only_new_messages(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "LIVE_WAIT_S", 0.1)
    site.run(filled(6))
    for begin in ("from=start", "at=-1.2.2", "from=@9999d"):
        page = site.get(f"/topics/orders?live=1&{begin}").text
        [following] = re.findall(r'id="next" href="([^"]+)"', page)
        assert orders(site.get(html.unescape(following)).text) == [], begin
    assert orders(site.get("/topics/orders?live=1&at=-1.1.2").text) == [4]


def test_the_form_keeps_positions_that_it_does_not_offer(site: Site) -> None:
    site.run(filled(3))
    assert "<option selected>-2</option>" in site.get("/topics/orders?from=-2").text
    assert "<option selected>@2h</option>" in site.get("/topics/orders?from=@2h").text
    assert len(orders(site.get("/topics/orders?from=time&time=").text)) == 3


def test_each_right_shows_its_part(guarded: Site) -> None:
    guarded.run(filled(3))
    paths = ("/topics/orders", "/topics/orders/messages/0/0", "/topics/orders/messages/0/0/value")
    assert [as_alice(guarded, "GET", path).status_code for path in paths] == [403, 403, 403]
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE))
    wait_until(lambda: as_alice(guarded, "GET", paths[0]).status_code == 200)
    page = as_alice(guarded, "GET", paths[0]).text
    assert "You may not read the messages" in page
    assert not orders(page)
    assert [as_alice(guarded, "GET", path).status_code for path in paths] == [200, 403, 403]
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: as_alice(guarded, "GET", paths[1]).status_code == 200)
    assert len(orders(as_alice(guarded, "GET", paths[0]).text)) == 3
    for path in ("/topics/orders/produce", "/topics/orders/messages/0/0/send-again"):
        assert as_alice(guarded, "POST", path, {"value": "x"}).status_code == 403


@pytest.mark.parametrize("count", quick_and_long(3_000, 30_000))
def test_a_person_finds_a_message_among_many_opens_it_and_copies_it(
    site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    """The search needs several requests, which the page sends by itself."""
    monkeypatch.setattr(scanning, "PAGE_BYTES", 2 * scanning.WINDOW_BYTES_MIN)
    monkeypatch.setattr(scanning, "WINDOW_BYTES_MAX", scanning.WINDOW_BYTES_MIN)
    site.run(filled(count, batch=1_000))
    tab.goto("/topics/orders")
    tab.get_by_label("Search").fill('"order": 123}')
    tab.get_by_role("button", name="Show").click()
    tab.get_by_text(f"Read {count:,} of {count:,} offsets, 1 found").wait_for()
    tab.get_by_role("link", name="0:41", exact=True).click()
    tab.wait_for_url("**/messages/0/41")  # and for its scripts: the button is there before them
    tab.context.grant_permissions(["clipboard-read", "clipboard-write"])
    tab.locator("article", has_text="Value").get_by_role("button", name="Copy").click()
    tab.get_by_text("Copied.").wait_for()
    assert tab.evaluate("navigator.clipboard.readText()") == '{\n  "order": 123\n}'


def test_a_search_can_be_stopped_and_continued(site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = scanning.Scan.read_page

    async def slow(scan: scanning.Scan, count: int, seconds: float) -> scanning.Page:
        await asyncio.sleep(0.3)
        return await whole(scan, count, 0)

    site.run(filled(6_000, batch=30))
    with monkeypatch.context() as patch:
        patch.setattr(scanning.Scan, "read_page", slow)
        patch.setattr(scanning, "WINDOW_BYTES_MIN", 1_000)
        tab.goto("/topics/orders?q=%22order%22:+5}")
        tab.get_by_role("button", name="Stop").click()
        tab.get_by_role("link", name="Continue").wait_for()
        stopped = tab.locator("#state").inner_text()
        tab.wait_for_timeout(700)
        assert tab.locator("#state").inner_text() == stopped
    tab.get_by_role("link", name="Continue").click()
    tab.get_by_text("Read 6,000 of 6,000 offsets, 1 found").wait_for()
    assert orders(tab.locator("#rows").inner_text()) == [5]


def test_new_messages_appear_at_the_top_until_the_view_is_paused(site: Site, tab: Any) -> None:
    site.run(filled(3))
    tab.goto("/topics/orders")
    tab.get_by_role("button", name="Live").click()
    tab.get_by_text("Waiting for new messages").wait_for()
    rows = tab.locator("#rows > tr")
    assert rows.count() == 3
    send(site, b"the first new one")
    tab.get_by_text("the first new one").wait_for()
    assert "the first new one" in rows.first.inner_text()
    send(site, *(b"many" for _ in range(ROWS + 4_210)))
    tab.get_by_text("4,210 more were not shown").wait_for()
    assert rows.count() == 3 + 1 + ROWS + 1
    tab.get_by_role("button", name="Pause").click()
    tab.get_by_role("link", name="Continue").wait_for()
    send(site, b"while paused")
    tab.wait_for_timeout(1_000)
    assert not tab.get_by_text("while paused").is_visible()
    tab.get_by_role("link", name="Continue").click()
    tab.get_by_text("while paused").wait_for()


def test_times_are_those_of_the_browser(site: Site, chromium: Any) -> None:
    site.run(filled(100))
    context = chromium.new_context(base_url=site.url, timezone_id="Asia/Tokyo")
    page = context.new_page()
    page.goto("/topics/orders?from=start")
    assert page.locator("#rows time").first.inner_text() == "2026-01-15 17:00:00.000"  # 08:00 UTC
    page.get_by_label("From").select_option("a time")
    page.get_by_role("textbox", name="Time").fill("2026-01-15T17:01:30")
    page.get_by_role("button", name="Show").click()
    page.wait_for_url("**/orders?from=time&*")  # and for its scripts, which convert the time
    page.get_by_text('{"order": 90}').wait_for()
    assert orders(page.locator("#rows").inner_text()) == list(range(90, 100))
    assert page.get_by_role("textbox", name="Time").input_value() == "2026-01-15T17:01:30"
    page.goto("/topics/orders/change")
    page.get_by_label("Before this offset or time").fill("@2026-01-15 17:01:30")
    page.get_by_role("button", name="Preview").click()
    page.get_by_text("90 messages of orders will be deleted").wait_for()
    page.wait_for_load_state()
    assert page.get_by_label("Before this offset or time").input_value() == "@2026-01-15 17:01:30"
    context.close()
