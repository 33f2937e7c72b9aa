"""The trace of a key in the console: the time line, its links, and a search that takes several requests."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, get_args
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import Connection, Producer, RedBroker, Retry
from redbroker.admin.reports import service_facts
from redbroker.admin.trace.lines import DONE_MEANING, Line, Outcome, RecordPosition, State
from redbroker.admin.trace.search import Budget
from redbroker.console.pages import trace
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.values import DisplayedBytes
from redbroker.engine.groups.offsets import Commit
from redbroker.security.acls import Operation, ResourceType
from redbroker.wire.records import Record
from tests.console.test_templates import GROUP, HOSTILE, OUT_OF_SIGHT, PHONE, check_markup
from tests.console.text_browser import Page, TextBrowser
from tests.console.users import plain, text_of
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PLACED_MS = 1_790_000_000_000
TOPIC_COUNT = 14
"""A request with the smallest budget reads four partitions, so these take four requests."""


def build_failure(group: str, cause: str, origin: str) -> dict[str, str]:
    """Return the headers of a dead letter."""
    failure = {"attempt": "3", "group": group, "cause": cause, "origin": origin}
    return {f"redbroker-{name}": text for name, text in failure.items()}


async def fill(connection: Connection) -> None:
    """Store order 7: billing has handled it, shipping has failed on its payment, and mails has not come so far."""
    engine = connection.engine
    for name in ("orders", "payments", "payments.dlq", "notes"):
        await engine.topics.create(name, 1)
    paid_ms = PLACED_MS + 250
    failure = build_failure("shipping", "LookupError: no carrier", f"payments/0/0/{paid_ms}")
    async with Producer(connection) as producer:
        await producer.send("orders", b"placed", key=b"7", timestamp_ms=PLACED_MS)
        await producer.send("orders", b"another order", key=b"77", timestamp_ms=PLACED_MS)
        await producer.send("payments", b"paid", key=b"ann", headers={"order": "7"}, timestamp_ms=paid_ms)
        await producer.send("payments.dlq", b"paid", key=b"ann", headers={"order": "7"} | failure)
        await producer.send("notes", b"call about order 7", timestamp_ms=PLACED_MS + 90_000)
    app = RedBroker(connection)
    billed = []

    @app.topic("orders", value=bytes).subscribe(group="billing")
    async def bill(order: bytes) -> None:
        billed.append(order)

    async with app:
        await until(lambda: len(billed) == 2)
    await engine.offsets.commit("shipping", [Commit("payments", 0, 1)])
    await engine.offsets.commit("mails", [Commit("payments", 0, 0)])


async def fill_many_topics(connection: Connection) -> None:
    """Store one message with the key 7 in each of many topics."""
    async with Producer(connection) as producer:
        for number in range(TOPIC_COUNT):
            await connection.engine.topics.create(f"step-{number}", 1)
            await producer.send(f"step-{number}", b"x", key=b"7", timestamp_ms=PLACED_MS + number)


@pytest.fixture
def short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each request reads as little as possible, and a click sends two of them."""
    monkeypatch.setattr(trace, "STEP_BUDGET", Budget(seconds=0))
    monkeypatch.setattr(trace, "STEPS_MAX", 2)


def list_lines(markup: str) -> list[str]:
    """Return the text of each card of a time line."""
    return [plain(card) for card in re.findall(r"<article.*?</article>", markup, re.S)]


async def handle_payment_again(connection: Connection) -> None:
    """Send the payment again with the headers of its dead letter, which stays open, and let shipping pass it."""
    failure = build_failure("shipping", "LookupError: no carrier", f"payments/0/0/{PLACED_MS + 250}")
    later_ms = int(time.time() * 1_000) + 1_000
    async with Producer(connection) as producer:
        await producer.send("payments", b"paid", key=b"ann", headers={"order": "7"} | failure, timestamp_ms=later_ms)
    await connection.engine.offsets.commit("shipping", [Commit("payments", 0, 2)])


def test_a_dead_letter_whose_message_was_handled_again_leads_to_dismissing(site: Site) -> None:
    site.run(fill)
    site.run(handle_payment_again)
    browser = TextBrowser(site, "/trace?value=7")
    assert "Repair…" not in browser.text
    assert Page(browser.response.text).links["Dismiss…"] == "/dead-letters/payments.dlq/0/0#dismiss"
    browser.follow("Dismiss…")
    assert 'id="dismiss"' in browser.response.text


def test_the_time_line_says_what_each_group_did_and_leads_to_the_repair(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/find?q=7")
    assert browser.path == "/trace"
    order, payment = list_lines(browser.response.text)
    assert order == "orders 0:0 placed billing done Run again…"
    assert payment.startswith("payments 0:0 found in header order paid mails waiting")
    assert "shipping dead after 3 failed attempts Repair… LookupError: no carrier" in payment
    assert "Failed in shipping 2 messages 1 done 1 waiting 1 dead" in browser.text
    assert re.search(r"Searched 5 offsets in \d+ topics, back to the oldest one.", browser.text)
    assert "+ 250 ms" in browser.text
    assert Page(browser.response.text).links["payments 0:0"] == "/topics/payments/messages/0/0"
    browser.follow("Repair…")
    assert browser.path == "/dead-letters/payments.dlq/0/0"
    browser.open("/trace?value=7")
    browser.follow("Run again…")
    assert (browser.path, browser.response.url.params["group"]) == ("/topics/orders/rerun/0/0", "billing")


def test_values_are_searched_only_on_request(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/trace?value=call")
    assert "Nothing found The trace has looked into keys, headers and the arguments of jobs." in browser.text
    browser.follow("Search in values, too")
    assert list_lines(browser.response.text) == ["notes 0:0 found in value call about order 7"]


def test_a_job_is_shown_with_its_state(site: Site) -> None:
    async def send(connection: Connection) -> None:
        app = RedBroker(connection)

        @app.queue("labels", retry=Retry(attempts=1)).function
        async def print_label(order: str) -> None: ...

        async with app.sending():
            await print_label.send("A-7")

    site.run(send)
    browser = TextBrowser(site, "/trace?value=A-7&values=1")
    [job] = list_lines(browser.response.text)
    assert re.match(r"labels \d+:0 job \S*print_label .* labels waiting", job), job
    assert "Waiting for labels 1 job" in browser.text
    browser.follow("labels")
    assert browser.path == "/queues/labels"


def test_a_read_only_console_shows_the_dead_letter_and_offers_no_repair(valkey: Server) -> None:
    with running_console(valkey.url, may_change=False) as site:
        site.run(fill)
        links = Page(site.get("/trace?value=7").text).links
    assert links["Show the dead letter"] == "/dead-letters/payments.dlq/0/0"
    assert not [text for text in links if text.endswith("…")]


def test_a_user_gets_only_what_they_may_read_and_the_page_says_so(guarded: Site) -> None:
    async def permit(connection: Connection) -> None:
        await fill(connection)
        await allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE)
        await allow(connection, "payments", ResourceType.TOPIC, Operation.READ)
        await allow(connection, "mails", ResourceType.GROUP, Operation.DESCRIBE)

    guarded.run(permit)
    wait_until(lambda: "mails waiting" in text_of(as_alice(guarded, "GET", "/trace?value=7&values=1")))
    response = as_alice(guarded, "GET", "/trace?value=7&values=1")
    assert "Not searched, because you lack the permission Read: orders" in text_of(response)
    assert not re.search("placed|billing|shipping|carrier|dlq|call about", response.text)


def test_a_trace_that_may_read_no_topic_does_not_say_nothing_found(guarded: Site) -> None:
    async def permit(connection: Connection) -> None:
        await fill(connection)
        await allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE)

    guarded.run(permit)
    wait_until(lambda: "permission Read: orders" in text_of(as_alice(guarded, "GET", "/trace?value=7")))
    text = text_of(as_alice(guarded, "GET", "/trace?value=7"))
    assert "No message could be searched" in text
    assert "Nothing found" not in text


@pytest.mark.usefixtures("short_steps")
def test_a_search_goes_on_without_scripts_and_a_shared_link_begins_again(site: Site) -> None:
    site.run(fill_many_topics)
    browser = TextBrowser(site, "/trace?value=7")
    assert "4 messages so far Searched 4 of 14 offsets in 14 topics" in browser.text
    browser.follow("Search further")
    assert len(list_lines(browser.response.text)) == 8
    shared = site.get(browser.response.url.raw_path.decode())
    assert len(list_lines(shared.text)) == 4
    browser.follow("Search further")
    browser.follow("Search further")
    assert list_lines(browser.response.text) == [f"step-{number} 0:0 x" for number in range(TOPIC_COUNT)]
    assert not re.search("Search further|so far", browser.text)


@pytest.mark.usefixtures("short_steps")
def test_all_groups_are_called_done_only_if_no_message_can_be_missing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handle_all(connection: Connection) -> None:
        await fill_many_topics(connection)
        commits = [Commit(f"step-{number}", 0, 1) for number in range(TOPIC_COUNT)]
        await connection.engine.offsets.commit("billing", commits)

    def search_to_the_end() -> str:
        browser = TextBrowser(site, "/trace?value=7")
        for _ in range(TOPIC_COUNT):
            if "back to the oldest one" in browser.text:
                break
            assert "All groups are done" not in browser.text
            browser.follow("Show other messages" if "No more messages fit" in browser.text else "Search further")
        return browser.text

    site.run(handle_all)
    assert "All groups are done 14 messages" in search_to_the_end()
    monkeypatch.setattr("redbroker.admin.trace.search.FOUND_MAX", 8)
    last_page = search_to_the_end()
    assert "6 messages 6 done" in last_page
    assert "All groups are done" not in last_page
    assert "This time line may lack messages" in last_page


@pytest.mark.usefixtures("short_steps")
def test_a_browser_searches_on_by_itself_up_to_a_limit(site: Site, tab: Any) -> None:
    site.run(fill_many_topics)
    tab.set_viewport_size(PHONE)
    tab.goto("/trace?value=7")
    tab.locator("#next[hx-trigger=click]:not(.htmx-request)").wait_for()
    tab.get_by_text("8 messages so far").wait_for()
    tab.get_by_text("Search further").click()
    tab.get_by_text("back to the oldest one").wait_for()
    tab.locator(".timeline > li").nth(TOPIC_COUNT - 1).wait_for()
    assert tab.locator(".timeline > li").count() == TOPIC_COUNT
    assert tab.url == f"{site.url}/trace?value=7"
    assert tab.evaluate(OUT_OF_SIGHT) == []


@pytest.mark.usefixtures("short_steps")
def test_a_cursor_that_fits_in_no_url_leads_to_the_command(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "URL_CHARS_MAX", 50)
    site.run(fill_many_topics)
    text = site.text("/trace?value=7")
    assert "too many partitions to search further in a browser. Use redbroker trace" in text
    assert "Search further" not in text


def test_a_wrong_request_is_explained(site: Site) -> None:
    assert "at most 1,000 characters" in site.text("/trace?value=" + "x" * 1_001, status=400)
    response = site.get("/trace?value=7&cursor=x&steps=y", headers={"Sec-Fetch-Site": "same-origin"})
    assert response.status_code == 400
    assert "This cursor is damaged" in response.text


def test_keys_groups_and_errors_stay_text(site: Site) -> None:
    async def fail(connection: Connection) -> None:
        for name in ("orders", "orders.dlq"):
            await connection.engine.topics.create(name, 1)
        headers = {GROUP: HOSTILE}
        failure = build_failure(GROUP, HOSTILE, f"orders/0/0/{PLACED_MS}")
        async with Producer(connection) as producer:
            await producer.send("orders", HOSTILE.encode(), headers=headers, timestamp_ms=PLACED_MS)
            await producer.send("orders.dlq", HOSTILE.encode(), headers=headers | failure)
        await connection.engine.offsets.commit(GROUP, [Commit("orders", 0, 1)])

    site.run(fail)
    response = site.get(f"/trace?{urlencode({'value': HOSTILE})}")
    assert "Failed in <script>" in text_of(response)
    check_markup(response.text, "/trace")


def test_the_search_field_finds_names_and_does_not_hide_a_key_that_is_part_of_one(site: Site) -> None:
    site.run(fill)
    site.run(lambda connection: connection.engine.topics.create("payments.shipping.retry-7", 1))
    assert TextBrowser(site, "/find?q=7").path == "/trace"
    assert TextBrowser(site, "/find?q=billing").path == "/group"
    beginning_of_a_name = TextBrowser(site, "/find?q=bill").text
    assert "billing group" in beginning_of_a_name
    assert "Trace it as a key" in beginning_of_a_name
    assert TextBrowser(site, "/find?name=dlq").path == "/topics/payments.dlq"
    browser = TextBrowser(site, "/find?q=dlq")
    assert "payments.dlq topic" in browser.text
    browser.follow("Trace it as a key")
    assert "Trace of dlq" in browser.text


def test_the_page_says_once_what_done_means(site: Site) -> None:
    site.run(fill)
    assert TextBrowser(site, "/trace?value=7").text.count(DONE_MEANING) == 1
    assert DONE_MEANING not in TextBrowser(site, "/trace?value=ann").text


@pytest.mark.parametrize("state", [state for state in get_args(State) if state != "done"])
def test_each_state_gives_a_headline(state: State) -> None:
    position = RecordPosition("orders", 0, 0)
    outcomes = (Outcome("billing", "done"), Outcome("shipping", state))
    line = Line(position, Record(0, PLACED_MS, b"7", b"placed", []), position, PLACED_MS, outcomes)
    assert trace.find_headline([line], is_complete=True) == (state, ["shipping"])


def test_skipping_a_declared_type_is_no_finding() -> None:
    position = RecordPosition("orders", 0, 0)
    outcomes = (Outcome("billing", "done"), Outcome("shipping", "skipped", is_declared=True))
    line = Line(position, Record(0, PLACED_MS, b"7", b"placed", []), position, PLACED_MS, outcomes)
    assert trace.find_headline([line], is_complete=True) == ("done", [])


def test_a_message_leads_to_the_trace_of_its_key(site: Site) -> None:
    site.run(fill)
    assert "Trace this key" not in site.text("/topics/notes/messages/0/0")
    browser = TextBrowser(site, "/topics/orders/messages/0/0")
    browser.follow("Trace this key")
    assert "Failed in shipping" in browser.text


@pytest.mark.parametrize(
    ("key", "traced_value"),
    [
        (DisplayedBytes(b"a&b c"), "a&b c"),
        (DisplayedBytes(b'"A-7"'), "A-7"),
        (DisplayedBytes(b'"a\\nb"'), '"a\\nb"'),
        (DisplayedBytes(b'{"id":7}'), '{"id":7}'),
        (DisplayedBytes(b"7", "Avro"), "7"),
        (DisplayedBytes(b'{"id":7}', "Avro"), None),
        (DisplayedBytes(b"\x00\xff"), None),
        (DisplayedBytes(b"x" * 1_001), None),
        (DisplayedBytes(None), None),
    ],
)
def test_a_key_is_linked_only_as_a_string_that_finds_it(key: DisplayedBytes, traced_value: str | None) -> None:
    parameters = parse_qs(urlsplit(build_key_trace_url(key)).query)
    assert parameters.get("value", [None]) == [traced_value]


@pytest.mark.parametrize(("error", "can_correct"), [("DeserializationError", True), ("BrokenBatchError", False)])
def test_a_message_that_cannot_be_decoded_leads_to_correcting_or_dismissing(
    site: Site, error: str, can_correct: bool
) -> None:
    async def bury(connection: Connection) -> None:
        for name in ("payments", "payments.dlq"):
            await connection.engine.topics.create(name, 1)
        failure = build_failure("shipping", f"{error}: no JSON", f"payments/0/0/{PLACED_MS}")
        async with Producer(connection) as producer:
            await producer.send("payments", b"{,}", key=b"7", timestamp_ms=PLACED_MS)
            await producer.send("payments.dlq", b"{,}", key=b"7", headers=failure)
        await connection.engine.offsets.commit("shipping", [Commit("payments", 0, 1)])

    site.run(bury)
    browser = TextBrowser(site, "/trace?value=7")
    assert "Repair…" not in browser.text
    assert "Dismiss…" in browser.text
    assert ("Correct…" in browser.text) == can_correct
    if can_correct:
        browser.follow("Correct…")
        assert '<textarea id="correct"' in browser.response.text


@contextmanager
def running_shop(site: Site, failing: set[str], **options: Any) -> Iterator[list[str]]:
    """Run the group billing, which has got the order `wrong` with the key 7. Yield the values that it has handled."""
    app = RedBroker(site.storage, service_name="shop")
    orders = app.topic("orders", value=str, key=str, partitions=1)
    handled = []

    @orders.subscribe(group="billing", **options)
    async def bill(order: str) -> None:
        if order in failing:
            raise ValueError("no tax")
        handled.append(order)

    with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
        portal.call(lambda: orders.send("wrong", key="7"))
        yield handled


@pytest.mark.parametrize(
    ("link", "button", "end_state"), [("Try now…", "Try now", "done"), ("Give up…", "Make it a dead letter", "dead")]
)
def test_the_trace_of_a_waiting_key_stays_current_and_ends_the_wait(
    site: Site, tab: Any, link: str, button: str, end_state: str
) -> None:
    failing = {"wrong"}
    with running_shop(site, failing, retry=Retry(backoff="fixed", backoff_s=600)):
        wait_until(lambda: "Its key waits for it" in site.text("/trace?value=7"))
        watcher = tab.context.new_page()
        watcher.goto("/trace?value=7")
        tab.set_viewport_size(PHONE)
        tab.goto("/trace?value=7")
        assert tab.evaluate(OUT_OF_SIGHT) == []
        if end_state == "done":
            failing.clear()
        tab.get_by_role("link", name=link).click(timeout=5_000)
        tab.get_by_role("button", name=button).click()
        tab.get_by_text("The request has ended").wait_for()
        watcher.locator(".what b", has_text=end_state).wait_for()
        watcher.locator("#renew:not([hx-get])").wait_for(state="attached")  # what has ended is not searched again
        assert watcher.get_by_role("link", name=link).count() == 0
        tab.go_back()
        tab.locator(".what b", has_text=end_state).wait_for()


def test_no_page_denies_that_a_key_waits_for_a_retry(site: Site) -> None:
    with running_shop(site, {"wrong"}):
        wait_until(lambda: "Its key waits for it" in site.text("/trace?value=7"))
        text = site.text("/dead-letters")
        assert "No topic has dead letters." in text
        assert "No message waits in a retry topic. Keys that wait for a failed message are on the page of their" in text
    wait_until(lambda: "Rename the group" in site.text("/group/rename?name=billing&to=invoices"))
    assert "No record waits in a retry topic." in site.text("/group/rename?name=billing&to=invoices")


def test_the_trace_shows_the_corrected_value_that_a_group_has_handled(site: Site, tab: Any) -> None:
    with running_shop(site, {"wrong"}, retry=Retry(attempts=1), dlq="orders.dlq") as handled:
        wait_until(lambda: "billing dead" in site.text("/trace?value=7"))
        assert "corrected value" not in site.text("/trace?value=7")
        fields = {"letter-0:0": "on", "value": "right", "only_failed_group": "1", "force": "1"}
        assert site.post("/dead-letters/orders.dlq/resend", **fields).status_code == 200
        wait_until(lambda: "billing done" in site.text("/trace?value=7"))
    assert handled == ["right"]
    tab.goto("/trace?value=7")
    assert "With the corrected value right" in tab.locator(".timeline li li").inner_text()


def test_back_to_the_response_of_a_form_opens_the_page_that_had_the_form(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/dead-letters/payments.dlq/dismiss")
    tab.locator("main form[method=post] button").first.click()
    tab.get_by_role("link", name="Back to the dead letters").click()
    tab.wait_for_url("**/dead-letters/payments.dlq")
    assert tab.go_back().request.method == "GET"


def test_the_search_field_keeps_the_spaces_of_a_key(site: Site) -> None:
    async def send(connection: Connection) -> None:
        await fill(connection)
        async with Producer(connection) as producer:
            await producer.send("notes", b"with a space", key=b"7 ")

    site.run(send)
    browser = TextBrowser(site, "/find?q=7+")
    assert list_lines(browser.response.text) == ["notes 0:1 with a space"]
    browser.follow("Trace it without")
    assert "placed" in browser.text
    assert TextBrowser(site, "/find?q=notes+").path == "/topics/notes"


@pytest.mark.parametrize("is_on_map", [True, False])
def test_the_search_field_finds_a_stopped_service(site: Site, monkeypatch: pytest.MonkeyPatch, is_on_map: bool) -> None:
    with running_shop(site, set()) as handled:
        wait_until(lambda: handled and "shop" in site.text("/services"))
    if not is_on_map:
        monkeypatch.setattr(service_facts, "RECENT_MS", 0)
        wait_until(lambda: "shop" not in site.text("/services"))
    wait_until(lambda: "stopped" in site.text("/services?service=shop"))
    assert site.get("/services?service=shap").status_code == 404
    browser = TextBrowser(site, "/find?q=shop")
    assert "billing group of the service shop" in browser.text
    browser.follow("shop")
    assert browser.path == "/services"


PAGES_WITH_BUTTONS = (
    "/trace?value=7",
    "/topics",
    "/topics/payments",
    "/topics/payments/messages/0/0",
    "/topics/payments/configs",
    "/topics/payments/partitions",
    "/group?name=shipping",
    "/dead-letters/payments.dlq",
    "/dead-letters/payments.dlq/0/0",
    "/access",
    "/access/acls",
    "/access/quotas",
    "/access/user?name=*",
)


def test_a_read_only_console_says_how_to_get_its_buttons(site: Site) -> None:
    site.run(fill)
    with running_console(site.storage, may_change=False) as read_only:
        for path in PAGES_WITH_BUTTONS:
            assert read_only.text(path).count("here. This console is read-only; fix: set REDBROKER_CONSOLE") == 1, path
            assert "no-buttons" not in site.get(path).text, path


def test_a_user_without_the_permission_sees_which_one_the_buttons_need(guarded: Site) -> None:
    guarded.run(fill)
    guarded.run(lambda connection: allow(connection, "shipping", ResourceType.GROUP, Operation.READ))
    wait_until(lambda: as_alice(guarded, "GET", "/group?name=shipping").status_code == 200)
    text = text_of(as_alice(guarded, "GET", "/group?name=shipping"))
    assert "You cannot delete the group here. User:alice does not have the permission Delete Group." in text
    assert "acl add alice -o delete --group shipping" in text
    assert "Move offsets" in text
    assert "read-only" not in text
