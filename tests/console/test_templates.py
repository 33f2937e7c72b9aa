"""Names and values that try to become part of a page: nothing runs, no page breaks, and none is too long.
On a phone, each page shows all that it shows on a wide screen.

The test opens one page of every kind that links lead to, from the overview on. So it finds new pages itself: link them,
and add to `fill` what they show. CI reads the HTML of all of them, and opens only a few in a browser.
"""

import html
import re
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urljoin, urlsplit

import orjson
import pytest
from playwright.sync_api import expect

from redbroker import Admin, Connection, Consumer, Producer, RedBroker, Retry
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.features.jobs.storage.activity import Period, build_record_key
from tests.support.console import Site, running_console
from tests.support.repetitions import quick_and_long
from tests.support.servers import wait_until
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


PAGES_MAX = 90
PHONE = {"width": 390, "height": 800}
PAGE_BYTES_MAX = 1_000_000
HOSTILE = (
    "<script>console.error('it runs')</script><hostile-element>"
    "\"><hostile-element hostile=1> ' hostile=1 x='</title></textarea></script><hostile-element>"
    "{{ 7919 * 7907 }}{% include 'x' %}${7919*7907}\x00\x1b[31m\r\n\t\u202eesrever\u2028&lt;\ud7ff\U0010ffff"
)
GROUP = HOSTILE.replace("\0", "")
VALUES = (
    HOSTILE.encode(),
    orjson.dumps({HOSTILE: [HOSTILE, None, 1e300]}),
    b"[" * 200_000,
    b'{"a":' * 50_000,
    b'"' + b"x" * 900_000 + b'"',
    orjson.dumps(list(range(100_000))),
    b"\xff\xfe\x80" * 1_000,
    bytes(range(256)),
    b"",
    None,
)


async def fill(connection: Connection) -> None:
    """Store them wherever a client can."""
    options = {"storage": connection, "group_id": GROUP, "client_id": HOSTILE[:200], "auto_offset_reset": "earliest"}
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 2)
        await admin.create_topic("orders.dlq", 1)
        app = RedBroker(connection, application_id="shop")
        app.stream("orders").filter(bool, name=GROUP).group_by_key().count(store=f"{GROUP}-store")
        async with app:
            await until_settled(app)
        for number, value in enumerate(VALUES):
            headers = [(HOSTILE, value and value[:10_000]), ("h", HOSTILE.encode())]
            await producer.send("orders", value, key=(value or b"")[:100_000], headers=headers, partition=number % 2)
            origin = HOSTILE.replace("/", "|") + "/0/1/2"
            failure = {"attempt": "3", "group": HOSTILE, "cause": HOSTILE, "traceback": HOSTILE, "origin": origin}
            failed = [(f"redbroker-{name}", text.encode()) for name, text in failure.items()]
            await producer.send("orders.dlq", value, key=b"k", headers=[*headers, *failed])
        async with Consumer("orders", **options) as consumer:
            async for _ in consumer:
                break
            await consumer.commit()
    await fill_queue(connection)


async def fill_queue(connection: Connection) -> None:
    """Jobs in each state, a function and a schedule."""
    app = RedBroker(connection)
    name = GROUP[:150]
    mails = app.queue("mails", value=str, retry=Retry(backoff_s=300))
    async with app.sending():
        for value in VALUES:
            await app.send_bytes("mails", value)
        await app.send_bytes("mails", orjson.dumps({"function": HOSTILE, "arguments": {HOSTILE: HOSTILE}}))
        await mails.send(HOSTILE, unique=HOSTILE, delay="1h")
        await mails.send(HOSTILE, unique=name, every="1h")
    engine = connection.engine
    share = engine.shares.of(engine.topics.all()["mails"], 0, "mails")
    limits = ShareLimits(lock_ms=600_000)
    # The member is a service on the map for as long as its session lasts, which must outlast a visit to all pages.
    joining = ShareHeartbeat("m", 0, topics=("mails",), client_id=name, session_timeout_ms=600_000)
    await engine.groups.share_heartbeat("mails", joining)
    await share.acquire("m", limits, end=4, max_records=4, begin=0)
    await share.acknowledge("m", limits, [Acknowledgement("release", 0, 1, 600_000)])
    first, third = (build_record_key(*share.topic_partition, offset) for offset in (0, 2))
    period = Period(HOSTILE, now_ms := await engine.activity.now_ms("mails"), now_ms, 1)
    await engine.activity.store("mails", "errors", {first: HOSTILE.encode()})
    await engine.activity.store("mails", "running", {"m": orjson.dumps({"process": HOSTILE, "jobs": {third: 1}})})
    await engine.activity.store("mails", "functions", {"m": orjson.dumps([tuple(period)])})


def kind(url: str) -> str:
    """Return the same text for pages of the same kind: without topics, numbers, and most values of a query."""
    parts = urlsplit(url)
    path = re.sub(r"\d+", "0", re.sub("^/topics/[^/]+", "/topics/orders", parts.path))
    return path + "?" + "&".join(sorted(re.findall(r"state=\w+|[^=&]+(?==)", parts.query)))


def check_markup(markup: str, path: str) -> None:
    """Fail if `HOSTILE` has become an element or an attribute of a page, or was run as a template."""
    for injected in ("<hostile-element", "<script>console", "' hostile=1", str(7919 * 7907)):
        assert injected not in markup, path
    assert markup.count("<h1") == 1, path


def pages(site: Site) -> list[str]:
    """Return one page of each kind. Check the HTML of each."""
    found = {kind("/"): "/"}
    for path in (waiting := ["/"]):
        response = site.get(path)
        assert response.status_code == 200, (path, response.text[-2_000:])
        if response.headers.get("content-disposition", "").startswith("attachment"):  # the bytes of a message
            assert response.headers["content-type"] == "application/octet-stream"
            del found[kind(path)]
            continue
        assert len(response.content) < PAGE_BYTES_MAX, path
        check_markup(response.text, path)
        for link in re.findall(r'<a [^>]*?href="([^"]*)"', response.text):
            assert link.isprintable() and " " not in link, f"{path}: this URL has raw characters: {link}"
            url = urljoin(path, html.unescape(link))
            if url.startswith("/") and len(found) < PAGES_MAX and kind(url) not in found:
                found[kind(url)] = url
                waiting.append(url)
    return list(found.values())


CHECK = """() => {
    const reversed = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), open = [];
    while (reversed.nextNode()) {
        const parent = reversed.currentNode.parentElement, style = getComputedStyle(parent);
        if (reversed.currentNode.data.includes("\\u202e") && style.display == "inline" && style.unicodeBidi == "normal")
            open.push(parent.outerHTML.slice(0, 200));
    }
    return {
        hostile: document.querySelectorAll("hostile-element, [hostile]").length,
        computed: document.documentElement.textContent.includes("%d"),
        titles: document.querySelectorAll("h1").length,
        usable: document.querySelector("nav").checkVisibility(),
        open,
    }
}"""


OUT_OF_SIGHT = """() => {
    const width = document.documentElement.clientWidth, found = [];
    const inSight = (element) => {
        const { left, right } = element.getBoundingClientRect();
        const limit = element.closest("table")?.parentElement.getBoundingClientRect().right ?? width;
        return element.checkVisibility() && left >= 0 && right <= Math.min(width, limit) + 1;
    };
    if (document.documentElement.scrollWidth > width) found.push("the right side of the page");
    for (const link of document.querySelectorAll("nav a, th a")) if (!inSight(link)) found.push(link.outerHTML);
    for (const cell of document.querySelectorAll("td")) {
        if (!cell.textContent.trim() && !cell.childElementCount) continue;
        const head = cell.colSpan == 1 && cell.closest("table").tHead?.rows[0].cells[cell.cellIndex];
        const name = head ? head.textContent.trim() : "";
        const isAbove = name && inSight(head) && head.offsetLeft == cell.offsetLeft;
        const hasName = !name || isAbove || getComputedStyle(cell, "::before").content.includes(name);
        if (!inSight(cell) || !hasName) found.push(`${name}: ${cell.outerHTML.slice(0, 200)}`);
    }
    return found;
}"""
OPEN_ALL = """() => Promise.all([...document.querySelectorAll("details:not([open])")].map(
    (each) => new Promise((done) => { each.ontoggle = done; each.open = true; })
))"""


def test_a_folded_table_stays_so_when_it_is_renewed_and_unfolds_on_a_wide_screen(site: Site, tab: Any) -> None:
    async def create(connection: Connection, names: list[str]) -> None:
        for name in names:
            await connection.engine.topics.create(name, 1)

    site.run(lambda connection: create(connection, [f"orders-{number}" for number in range(20)]))
    tab.set_viewport_size(PHONE)
    tab.clock.install()
    tab.goto("/topics")
    place = tab.evaluate("scrollTo(0, document.body.scrollHeight), scrollY")
    site.run(lambda connection: create(connection, ["payments"]))
    tab.clock.run_for(5_000)
    tab.locator("tr:has-text('payments') td[data-folded-name=partitions]").wait_for()
    assert tab.evaluate(OUT_OF_SIGHT) == []
    assert tab.evaluate("scrollY") >= place > 0
    tab.set_viewport_size({"width": 1400, "height": 800})
    tab.locator("table:not([data-folded])").wait_for()


def test_a_page_keeps_its_title_when_a_part_is_renewed(site: Site, tab: Any) -> None:
    site.run(lambda connection: connection.engine.topics.create("orders", 1))
    tab.clock.install()
    tab.goto("/topics/orders")
    tab.evaluate("document.addEventListener('htmx:finally:swap', () => console.log('renewed'))")
    with tab.expect_console_message(lambda message: message.text == "renewed"):
        tab.clock.run_for(5_000)
    assert tab.title() == "orders · RedBroker"


def test_the_field_of_a_config_opens_in_sight_on_a_phone(site: Site, tab: Any) -> None:
    site.run(lambda connection: connection.engine.topics.create("orders", 1))
    tab.set_viewport_size(PHONE)
    held: list[Any] = []
    tab.route("**/tables.js*", lambda route: held.append(route))  # on a slow network, the tables fold after the focus
    tab.goto("/topics/orders/configs?edit=retention.ms", wait_until="commit")
    field = tab.get_by_label("retention.ms", exact=True)
    expect(field).to_be_focused(timeout=30_000)
    held[0].continue_()
    tab.wait_for_load_state()
    expect(field).to_be_in_viewport(ratio=1)


def test_a_long_address_of_redis_does_not_widen_the_overview(chromium: Any) -> None:
    with (
        TemporaryDirectory(prefix="a_folder_with_a_long_name_" * 2, dir="/tmp") as folder,
        running_console(f"embedded:{folder}") as site,
        chromium.new_context(viewport=PHONE) as context,
    ):
        wait_until(lambda: ".sock: " in site.text("/"))
        tab = context.new_page()
        tab.goto(site.url)
        assert tab.evaluate(OUT_OF_SIGHT) == []


@pytest.mark.parametrize("in_browser", quick_and_long(r"/groups|/topics/[^/?]+|/stream\?name=shop", ".*"))
def test_on_every_page_hostile_values_stay_text_and_a_phone_shows_every_column(
    site: Site, tab: Any, in_browser: str
) -> None:
    site.run(fill)
    found = pages(site)
    assert any(path.startswith("/dead-letters/orders.dlq/0/") for path in found), found
    assert "/stream?name=shop" in found
    tab.set_viewport_size(PHONE)
    chosen = [path for path in found if re.fullmatch(in_browser, path)]
    assert len(chosen) >= 3, found
    for path in chosen:
        response = tab.goto(path, wait_until="load")
        assert response.status == 200, path
        seen = tab.evaluate(CHECK.replace("%d", str(7919 * 7907)))
        assert seen.pop("open") == [], f"{path}: the text behind these elements is reversed, too"
        assert seen == {"hostile": 0, "computed": False, "titles": 1, "usable": True}, path
        tab.evaluate(OPEN_ALL)
        assert tab.evaluate(OUT_OF_SIGHT) == [], path
