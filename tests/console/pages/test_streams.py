"""The pages of stream applications show the numbers of an application whose records are known."""

import asyncio
import re
from typing import Any

import pytest

from redbroker import Admin, Connection, Producer, RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console import stores
from redbroker.features.streams.admin.reset import reset_application
from redbroker.features.streams.storage.applications import Applications
from tests.console.users import Person, acl, plain, store, text_of
from tests.support.console import Site
from tests.support.servers import Server, wait_until
from tests.support.shop_streams import leave_waiting, run_shop, shop
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


PAGE = "/stream?name=shop"


def graph(site: Site) -> list[str]:
    """Return the text of each row, without sizes."""
    rows = re.findall(r"<li .*?</li>", site.get(PAGE).text, re.S)
    return [re.sub(r" \d+ B", "", plain(row)) for row in rows]


def test_a_stopped_application_has_its_graph_and_its_numbers(site: Site, valkey: Server) -> None:
    assert "No stream applications yet." in site.text("/streams")
    site.run(run_shop)
    site.run(lambda connection: run_shop(connection, (4, 5)))  # other owners continue to count
    site.run(leave_waiting)
    assert graph(site) == [
        "orders source lag 9 2 skipped",
        "large filter after orders",
        "large-orders sink after large",
        "customers source lag 4",
        "customers table after customers",
        "named table lookup after orders and customers",
        "rates source",
        "rates table after rates",
        "priced global join 7 unmatched after named and rates",
        "select_key-1 after priced",
        "shop-by-city internal after select_key-1",
        "per-minute count 5 late after shop-by-city",
        "late-orders late records after per-minute",
        "to_stream-1 after per-minute",
        "sales sink after to_stream-1",
    ]
    text = site.text(PAGE)
    assert "state stopped lag 13 records late records 5 stores" in text
    assert "orders-source 0 2 0 per-minute 5 0 0" in text
    [key] = valkey.command("KEYS", "*:store:customers")
    # The first minute is still stored, because it waits for the silent partition.
    assert f"customers table 1 {valkey.command('MEMORY', 'USAGE', key)} B rates table 0 0 B per-minute count 2" in text
    assert "customers:0 none 2023-11-14 22:24:00.000 0 customers 0 orders 7 customers:1" in text
    assert "shop stopped skipped records 0 5 13 5" in site.text("/streams")
    for path in ("/streams", "/group?name=shop", "/topics/orders", "/topics/sales/groups", "/find?name=sho"):
        assert f'href="{PAGE}"' in site.get(path).text, path
    assert f'href="{PAGE}"' in site.get("/stream?name=shoq", headers={"Accept": "text/html,application/xhtml+xml"}).text


def test_it_has_a_page_while_it_runs_without_a_topic_and_after_a_reset(site: Site) -> None:
    async def use(connection: Connection) -> None:
        async def text(path: str = PAGE) -> str:
            return await asyncio.to_thread(site.text, path)

        await run_shop(connection)
        await leave_waiting(connection)
        async with Admin(connection) as admin:
            await admin.delete_topic("customers")
        assert "Deleted topics: customers." in await text()
        assert "lag 9 records" in await text()
        assert "customers – orders 7" in await text()
        assert "shop stopped deleted topic" in await text("/streams")
        await reset_application(OverRedis(connection.engine, ADMIN_EXTENSIONS), "shop", Position.parse("end"))
        assert "This application was reset" in await text()
        assert "shop reset" in await text("/streams")
        async with shop(connection) as app:
            await until_settled(app)
            assert "state running 1 process lag 0 records late records 0 " in await text(), "it skips earlier orders"

    site.run(use)


async def run_fleet(connection: Connection) -> None:
    """Join flights of 2023 with a plane that is loaded after them. Two flights have another plane."""
    async with Producer(connection) as producer:
        for key in (b"N1", b"N2", b"N1", b"N2", b"N1"):
            await producer.send("flights", b"1", key=key, timestamp_ms=1_700_000_000_000)
        await producer.send("planes", b"100", key=b"N1")
    app = RedBroker(connection, application_id="fleet")
    app.stream("flights").join(app.table("planes"), lambda flight, seats: seats, name="with-seats").to("seats")
    async with app:
        await until_settled(app)


def test_a_join_shows_the_records_without_a_row(site: Site) -> None:
    site.run(run_fleet)
    text = site.text("/stream?name=fleet")
    assert "with-seats table lookup 2 unmatched" in text
    assert "Records without a row join unmatched with-seats 2" in text


def test_what_a_task_without_counts_has_dropped_is_not_known(site: Site, valkey: Server) -> None:
    site.run(run_shop)
    for key in valkey.command("KEYS", "rb:{s:shop:*:task"):
        valkey.command("HINCRBY", key, "epoch", 1)  # `counting` stays behind
    stored = valkey.command("HGET", "rb:{meta}:streams", "shop")
    valkey.command("HSET", "rb:{meta}:streams", "shop", stored.replace(b',"table":"rates"', b""))
    assert "priced global join table not known 5 unmatched after named" in graph(site)
    assert "late records not known" in site.text(PAGE)
    assert not [row for row in graph(site) if "3 late" in row]
    assert "shop stopped skipped records 0 5 0 not known" in site.text("/streams")
    site.run(lambda connection: run_shop(connection, (4,)))
    assert "late records 4 or more" in site.text(PAGE)
    valkey.command("HSET", "rb:{meta}:streams", "later", '{"parts": 1}')
    assert "later cannot be read shop stopped skipped records 0 5 0 4 or more" in site.text("/streams")


def test_a_user_needs_the_group_and_all_topics(guarded: Site) -> None:
    guarded.run(run_shop)
    ann = Person(guarded, "ann")
    topics = ["orders", "rates", "large-orders", "late-orders", "sales", "shop-by-city"]
    store(guarded, acls={name: "" for topic in topics for name in acl("ann", "describe", topic=topic)})
    wait_until(lambda: ann.get("/topics/orders/groups").status_code == 200)
    assert ann.get(PAGE).status_code == ann.get("/stream?name=none").status_code == 403
    for path in ("/streams", "/topics/orders/groups", "/find?name=o"):
        assert PAGE not in ann.get(path).text, path
    store(guarded, acls=acl("ann", "describe", group="shop"))
    wait_until(lambda: ann.get(PAGE).status_code == 200)
    assert "uses topics that you may not see" in text_of(ann.get(PAGE))
    assert "customers" not in ann.get(PAGE).text
    assert ann.rows("/streams") == ["shop See its page."]
    store(guarded, acls=acl("ann", "describe", topic="customers"))
    wait_until(lambda: "late records 3" in text_of(ann.get(PAGE)))


def test_with_1000_tasks_a_page_has_50_and_does_not_wait_for_the_stores(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    async def slow(*arguments: Any) -> None:
        calls.append(arguments)
        await asyncio.Event().wait()

    async def declare(connection: Connection) -> None:
        app = RedBroker(connection, application_id="shop")
        engine = connection.engine
        app.stream("clicks").group_by_key().count(store="counts")
        await engine.topics.create("clicks", 1_000)
        text = app.topology.describe("shop", {"clicks": 1_000}).model_dump_json().encode()
        await Applications(engine.storage, engine.durability, "rb").change("shop", lambda _: text)
        async with Producer(connection) as producer:
            await producer.send("clicks", b"1", partition=777)

    monkeypatch.setattr(stores, "measure_stores", slow)
    monkeypatch.setattr(stores, "WAIT_S", 0.01)
    site.run(declare)
    text = site.text(PAGE)
    assert "They are being measured." in text
    assert re.findall(r"clicks:(\d+)", text) == ["777", *map(str, range(49))]
    assert "1,000 tasks, page 20 of 20" in site.text(f"{PAGE}&page=20")
    assert len(calls) == 1


@pytest.mark.long
def test_a_browser_renews_the_graph_and_a_phone_shows_all_of_it(site: Site, tab: Any) -> None:
    site.run(run_shop)
    tab.set_viewport_size({"width": 390, "height": 800})
    tab.clock.install()
    tab.goto("/streams")
    tab.click("td a:text('shop')")
    tab.locator("#graph :text('3 late')").wait_for()
    assert tab.locator("#graph").evaluate("graph => graph.scrollWidth <= graph.clientWidth")
    assert tab.locator("#graph svg").evaluate_all(
        "all => all.every(each => each.clientHeight == each.parentElement.clientHeight)"
    ), "the lines have no gaps"
    site.run(leave_waiting)
    tab.clock.run_for(5_000)
    tab.locator("#graph :text('lag 9')").wait_for()
