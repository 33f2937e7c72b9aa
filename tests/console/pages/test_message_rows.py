"""Columns and opened rows in the list of messages. Python's `json` is the referee for the cells."""

import html
import json
import re
from collections.abc import Sequence
from itertools import islice
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from examples.flights import flights
from redbroker import Admin, Connection, Producer
from redbroker.base.types import TopicPartition
from redbroker.console.pages import message_rows
from redbroker.security.acls import Operation, ResourceType
from tests.console.test_templates import CHECK, HOSTILE, PHONE, VALUES, check_markup
from tests.support.console import Site, allow, as_alice
from tests.support.repetitions import quick_and_long
from tests.support.servers import wait_until


def build_events(count: int) -> list[bytes]:
    """Return real flights as CloudEvents. A float would round each `sequence`."""
    events = []
    for number, flight in enumerate(islice(flights(), 800, 800 + count)):  # some of these have no delay
        data = json.loads(flight.value)
        data["stops"] = [{"airport": data.pop("from")}, {"airport": data.pop("to")}]
        envelope = {"specversion": "1.0", "id": f"{number:032x}", "source": "/airports/new-york/departures"}
        envelope |= {"type": "com.example.flight.departed", "sequence": 2**64 + number, "data": data}
        events.append(json.dumps(envelope).encode())
    return events


def send(site: Site, values: Sequence[bytes | None], headers: Sequence[tuple[str, bytes | None]] = ()) -> None:
    """Send messages to `orders`, which has one partition."""

    async def work(connection: Connection) -> None:
        if "orders" not in connection.engine.topics.all():
            await connection.engine.topics.create("orders", 1)
        async with Producer(connection) as producer:
            for value in values:
                producer.send_nowait("orders", value, key=b"k", headers=list(headers))
            await producer.flush()

    site.run(work)


def read_cells(markup: str) -> dict[int, list[str]]:
    """Return the text of the cells after the key, for each offset."""
    rows = re.findall(r'<tr data-message="0:(\d+)"(.*?)</tr>', markup, re.S)
    cells = {int(offset): re.split(r'<td class="chosen[^>]*>', row)[1:] for offset, row in rows}
    return {offset: [html.unescape(re.sub("<[^>]+>", "", cell)) for cell in row] for offset, row in cells.items()}


def read_offered(markup: str) -> list[str]:
    return [html.unescape(column) for column in re.findall(r'data-column="([^"]*)"', markup)]


@pytest.mark.parametrize("count", quick_and_long(120, 3_000))
def test_the_cells_on_all_pages_are_what_json_reads(site: Site, count: int) -> None:
    events = build_events(count)
    send(site, events, [("trace", b"t1"), ("trace", None)])
    columns = ["header:trace", "sequence", "data.flight", "data.late_minutes", "data.stops.airport"]
    columns += ["$.data.stops[1].airport", "data.stops", "data.gate"]
    page = site.get("/topics/orders", params={"column": columns}).text
    cells = read_cells(page)
    while older := re.search(r'href="([^"]+)">Older messages', page):
        page = site.get(html.unescape(older[1])).text
        cells |= read_cells(page)
    assert len(cells) == count
    for offset, event in enumerate(map(json.loads, events)):
        data = event["data"]
        airports = [stop["airport"] for stop in data["stops"]]
        assert cells[offset] == [
            str(event["sequence"]),
            data["flight"],
            json.dumps(data["late_minutes"]),
            json.dumps(airports)[1:-1],
            airports[1],
            json.dumps(data["stops"]),
            "",
            "t1, null",
        ]
    assert any(row[2] == "null" for row in cells.values())
    assert read_cells(site.get("/topics/orders").text)[count - 1][0].startswith('…"data": {"flight"')


ODD_VALUES = [
    (b'{"a": 0.10000000000000000001}', "0.10000000000000000001"),
    (b'{"a": [1.0, 1E400, -0, NaN]}', "[1.0, 1E400, -0, NaN]"),
    (b'{"a": ""}', '""'),
    (rb'{"a": "<b>\ud800\u202e"}', r"<b>\ud800\u202e"),
    (b'{"a": "%s"}' % (b"x" * 900_000), "x" * 160 + "…"),
    (b'{"a": %s}' % (b"[" * 900 + b"]" * 900), "[" * 160 + "…"),
    (b'{"a":' * 50_000, '{"a":' * 32 + "…"),
    (b'{"b": 1}', ""),
    (b"plain text", "plain text"),
    (b"\0\1", "00 01  ··"),
    (b"", "empty"),
    (None, "null (a tombstone)"),
]
"""A value, and what it shows in the column `a`. One that has no fields shows itself."""


@pytest.mark.slow
def test_values_of_all_kinds_have_a_cell_and_open(site: Site) -> None:
    send(site, [value for value, _ in ODD_VALUES])
    expected = {offset: [cell, ""] for offset, (_, cell) in enumerate(ODD_VALUES)}
    assert read_cells(site.get("/topics/orders?column=a").text) == expected
    names = [f"0:{offset}" for offset in expected]
    assert read_cells(site.get("/topics/orders/rows", params={"column": "a", "message": names}).text) == expected
    assert read_offered(site.get("/topics/orders/fields", params={"message": names}).text) == ["a", "b"]
    opened = [site.text(f"/topics/orders/rows/0/{offset}") for offset in expected]
    assert "Download everything" in opened[4]
    assert "Value binary 2 B" in opened[9]
    assert "Value null a tombstone" in opened[11]


def test_a_message_that_was_deleted_meanwhile_says_so(site: Site) -> None:
    async def trim(connection: Connection) -> None:
        async with Admin(connection) as admin:
            await admin.trim({TopicPartition("orders", 0): 1})

    send(site, [b'{"a": 0}', b'{"a": 1}'])
    site.run(trim)
    cells = read_cells(site.get("/topics/orders/rows?column=a&message=0:0&message=0:1").text)
    assert cells[0][0].startswith("The message at offset 0 is deleted")
    assert cells[1] == ["1", ""]
    assert "is deleted" in site.text("/topics/orders/rows/0/0")


def test_wrong_addresses_are_refused(site: Site) -> None:
    send(site, [b"{}"])
    assert "at most 20 columns" in site.text("/topics/orders?" + "&".join(f"column={n}" for n in range(21)), 400)
    assert "at most 20 columns" in site.text("/topics/orders?column=" + "a" * 201, 400)
    for query in ("message=0", "message=0:-1", "message=0:0&" * 51, "message=7:0"):
        assert site.get(f"/topics/orders/rows?{query}").status_code == 400, query


def test_the_parts_of_the_list_need_the_permission_to_read(guarded: Site) -> None:
    send(guarded, [b'{"secret": 1}'])
    paths = ["/topics/orders/rows?message=0:0", "/topics/orders/fields?message=0:0", "/topics/orders/rows/0/0"]
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE))
    wait_until(lambda: as_alice(guarded, "GET", "/topics/orders").status_code == 200)
    assert [as_alice(guarded, "GET", path).status_code for path in paths] == [403, 403, 403]
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: all("secret" in as_alice(guarded, "GET", path).text for path in paths))


def get_columns(tab: Any) -> list[str]:
    return parse_qs(urlsplit(tab.url).query).get("column", [])


def wait_for_cells(tab: Any, offset: int, expected: list[str]) -> None:
    cells = tab.locator(f'[data-message="0:{offset}"] .chosen')
    wait_until(lambda: cells.all_text_contents() == expected)


@pytest.mark.slow
def test_a_person_chooses_columns_and_they_stay(site: Site, tab: Any) -> None:
    events = build_events(70)
    flight_names = [json.loads(event)["data"]["flight"] for event in events]
    send(site, events[:60], [("trace", b"t1")])
    tab.goto("/topics/orders")
    send(site, events[60:], [("trace", b"t1")])  # a new page would show these
    tab.locator('[data-message="0:58"] .key').click()
    opened = tab.locator(".opened")
    assert json.loads(opened.locator("#value-0-58").text_content()) == json.loads(events[58])
    opened.get_by_role("button", name="trace").click()
    opened.get_by_role("button", name='"flight"').click()
    wait_for_cells(tab, 10, [flight_names[10], "t1"])
    assert opened.get_by_role("button", pressed=True).count() == 2
    assert tab.locator("[data-message]").first.get_attribute("data-message") == "0:59"

    tab.get_by_role("button", name="Columns").click()
    tab.locator("#offered").get_by_role("button", name="sequence").click()
    tab.get_by_role("button", name="Remove the column header:trace").click()
    wait_for_cells(tab, 10, [flight_names[10], str(2**64 + 10), "1"])
    assert get_columns(tab) == ["data.flight", "sequence"]

    tab.get_by_role("link", name="Older messages").click()
    tab.wait_for_url(lambda url: "at=" in url)
    wait_for_cells(tab, 0, [flight_names[0], str(2**64), "1"])
    tab.get_by_role("button", name="Remove the column sequence").click()
    tab.get_by_label("Search").fill(str(2**64 + 65))
    tab.get_by_role("button", name="Show").click()
    tab.get_by_text("1 found").wait_for()
    assert read_cells(site.get(tab.url.removeprefix(site.url)).text) == {65: [flight_names[65], "1"]}


@pytest.mark.slow
def test_a_live_view_keeps_its_opened_row_and_columns_and_needs_no_mouse(site: Site, tab: Any) -> None:
    send(site, [b'{"id": 0, "items": [{"sku": "tea"}, {"sku": "cup"}]}'])
    tab.goto("/topics/orders?live=1")
    tab.keyboard.press("j")
    tab.keyboard.press("Enter")
    name = tab.locator(".opened").get_by_role("button", name='"id"')
    name.press("Enter")
    wait_for_cells(tab, 0, ["0", ""])
    send(site, [b'{"id": 1}'])
    wait_for_cells(tab, 1, ["1", ""])
    assert name.evaluate("name => name === document.activeElement")
    tab.keyboard.press("Escape")
    assert tab.locator(".opened").count() == 0
    assert tab.evaluate("document.activeElement.ariaLabel") == "Contents of 0:0"

    tab.get_by_role("button", name="Columns").press("Enter")
    tab.locator("#offered button").first.wait_for()
    for typed in ("sk", "items[1].sku"):
        tab.keyboard.type(typed)
        tab.keyboard.press("Enter")
    wait_for_cells(tab, 0, ["0", '"tea", "cup"', "cup", ""])
    tab.get_by_role("link", name="End live view").click()
    tab.wait_for_url(lambda url: "live" not in url)
    assert get_columns(tab) == ["id", "items.sku", "items[1].sku"]


@pytest.mark.long
def test_an_opened_row_outlasts_the_rows_that_a_live_view_drops(site: Site, tab: Any) -> None:
    send(site, [b'{"id": 0}'])
    tab.goto("/topics/orders?live=1")
    tab.get_by_role("button", name="Contents of 0:0").click()
    for end in range(50, 600, 50):
        send(site, [b'{"id": 7}'] * 50)
        tab.locator(f'[data-message="0:{end}"]').wait_for()
    tab.locator(".opened").get_by_role("button", name='"id"').click()
    wait_until(lambda: tab.locator("td.numeric").count() == tab.locator("[data-message]").count() == 501)


@pytest.mark.slow
def test_the_page_requests_the_fields_of_large_values_a_few_at_a_time(
    site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_rows, "PARSE_BYTES", 200_000)
    send(site, [b'{"text": "%s", "id": %d}' % (b"x" * 100_000, number) for number in range(7)])
    first_cells = [row[0] for row in read_cells(site.get("/topics/orders?column=id").text).values()]
    assert [cell for cell in first_cells if cell.isdigit()] == ["6", "5"]
    tab.goto("/topics/orders?column=id")
    wait_until(lambda: tab.locator("td.numeric").all_text_contents() == list("6543210"))


@pytest.mark.slow
def test_names_and_values_stay_text_and_fit_a_phone(site: Site, tab: Any) -> None:
    name = HOSTILE.partition("{{")[0]
    values = [*VALUES, json.dumps({name: {"a": HOSTILE}}).encode()]
    send(site, values, [(name, HOSTILE.encode()), (HOSTILE, b"")])
    columns = [f"{name}.a", f"header:{name}"]
    check_markup(site.get("/topics/orders", params={"column": [*columns, HOSTILE[-150:]]}).text, "the list")
    tab.set_viewport_size(PHONE)
    tab.goto("/topics/orders")
    for offset in (0, 1, 7, 10):
        tab.get_by_role("button", name=f"Contents of 0:{offset}", exact=True).click()
    tab.locator(".opened").get_by_role("button", name='"a"', exact=True).click()
    tab.get_by_role("button", name="Columns").click()
    tab.locator("#offered button").last.click()
    wait_until(lambda: tab.locator(".path").count() == 2 and tab.locator(".contents").count() == 4)
    assert get_columns(tab) == columns
    seen = tab.evaluate(CHECK.replace("%d", str(7919 * 7907)))
    assert seen == {"hostile": 0, "computed": False, "titles": 1, "usable": True, "open": []}
    assert tab.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
