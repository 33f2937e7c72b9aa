"""The examples of the pages about streams run, without a server where they can."""

import asyncio
import re
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from redbroker import Producer, RedBroker, WindowedKey
from redbroker.features.streams.advice.shape_warnings import list_shape_warnings
from redbroker.features.streams.declare.stream import Grouped, Stream
from redbroker.features.streams.declare.table import GroupedTable, Table
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.declare.windowed import Windowed
from redbroker.features.streams.run.operators.process import KeyContext
from tests.kafka_clients.conftest import Cluster
from tests.manual.test_sdk_page import run
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


DOCS = Path(__file__).parents[2] / "docs"
EXAMPLES = sorted((DOCS.parent / "examples").glob("*.py"))
STREAM_EXAMPLES = [path for path in EXAMPLES if re.search(r"\.(stream|table)\(", path.read_text())]
INTERNAL = {"changes", "is_by_clock", "is_versioned", "readable", "stream_type", "timer"}
"""What operations use of each other."""


def read_blocks(page: str) -> list[str]:
    blocks = re.findall(r"^```python\n(.*?)^```", (DOCS / page).read_text(), re.M | re.S)
    assert blocks
    return blocks


async def run_examples(page: str) -> dict[str, Any]:
    """Run the blocks of a page and the tests in them, and return what they define. No app may have a warning."""
    names: dict[str, Any] = {"__name__": "streams_page"}
    apps: list[RedBroker] = []
    for number, block in enumerate(read_blocks(page), 1):
        await run(block.replace("asyncio.run(main())", "await main()"), f"{page}, block {number}", names)
        for test in re.findall(r"^async def (test_\w+)", block, re.M):
            await names[test]()
        for test in re.findall(r"^def (test_\w+)", block, re.M):
            await asyncio.to_thread(names[test])
        apps += [value for value in names.values() if isinstance(value, RedBroker) and value not in apps]
    assert [warning for app in apps for warning in list_shape_warnings(find_plan(app.topology), "app")] == []
    return names


async def test_the_examples_of_the_first_guide_run() -> None:
    assert len(read_blocks("guides/streams.md")) >= 5
    names = await run_examples("guides/streams.md")
    shop = names["shop"]
    async with shop.test() as t:
        for cents in (300, 20_000):
            await t.send("orders", names["Order"]("ann", cents))
        assert await t.sent("large-amounts") == [b"20000"]
        assert await shop.query("revenue").get("ann") == 20_300
        assert [order.cents for order in await shop.query("largest-orders").get("ann")] == [20_000, 300]
        assert await shop.query("best-customers").get("all") == [("ann", 2)]

        for city in ("Rome", "Oslo"):
            await t.send("customers", {"city": city, "credit": 300}, key="ann")
        assert {city: count async for city, count in shop.query("customers-per-city").items()} == {"Rome": 0, "Oslo": 1}
        assert {city: total async for city, total in shop.query("credit-per-city").items()} == {"Oslo": 300}

        for country in ("DE", "FR", "US"):
            await t.send("payments", {"card": "7", "country": country})
        assert await t.sent("fraud") == [b'{"card":"7","countries":["DE","FR","US"]}']


async def test_another_app_reads_the_counts(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    names = await run_examples("guides/streams.md")
    app = names["app"]
    async with app, Producer(valkey.url) as producer:
        await producer.send("lines", b"be be")
        await until_settled(app)
    await names["print_counts"]()
    assert capsys.readouterr().out.splitlines() == ["2", "{'be': 2}", "be 2"]
    reader = RedBroker(application_id="words")
    assert await asyncio.to_thread(lambda: reader.query("counts").blocking.get("be")) == 2
    async with reader:  # ends the thread that the blocking call has started
        pass


async def test_the_examples_of_windows_run() -> None:
    names = await run_examples("guides/stream-windows.md")
    names["spent"].to_table(store="closed-minutes")
    app = names["app"]
    async with app.test() as t:
        for ms in (0, 20_000, 90_000):
            await t.send("payments", {"card": "7", "ms": ms, "cents": 100})
        assert await t.sent("reports") == [b'{"card":"7","start_ms":0,"cents":200}']
        assert await app.query("per-hour").windows("7") == {WindowedKey("7", 0, 3_600_000): 3}
        assert await app.query("closed-minutes").get(WindowedKey("7", 0, 60_000)) == 200

        await t.advance(300)
        assert await t.sent("payments-per-minute") == [b"2", b"1"]
        assert set(await t.sent("averages")) == {b"100.0"}

        await t.send("payments", {"card": "8", "ms": 2 * 86_400_000, "cents": 100})
        assert await t.sent("busiest-cards") == [b'[["7",3]]']


async def test_the_examples_of_joins_run() -> None:
    app = (await run_examples("guides/stream-joins.md"))["app"]
    async with app.test() as t:
        await t.send("customers", {"city": "Rome"}, key="ann")
        await t.send("contracts", {"customer": "ann"}, key="1")
        await t.send("customers", {"city": "Oslo"}, key="ann")
        assert await app.query("contracts-with-city").get("1") == {"customer": "ann", "city": "Oslo"}

        await t.send("countries", {"name": "Italy"}, key="IT")
        await t.send("parcels", {"country": "IT"}, key="1")
        assert await t.sent("labels") == [b'{"country":"IT","name":"Italy"}']

        await t.send("prices", 5, key="tea")
        await t.send("sales", {"quantity": 2}, key="tea")
        await t.send("orders", {"customer": "ann"}, key="1")
        await t.send("payments", {}, key="1")
        await t.send("orders", {"customer": "ann"}, key="2")
        await t.advance(900)
        assert sorted(await t.sent("paid")) == [b"false", b"true"]
        assert await t.sent("amounts") == [b"10"]


async def test_the_left_join_shows_what_the_inner_join_drops() -> None:
    app = (await run_examples("guides/stream-joins.md"))["app"]
    async with app.test() as t:
        await t.send("customers", {"city": "Rome"}, key="ann")
        for customer in ("ann", "bob"):
            await t.send("orders", {"customer": customer}, key="1")
        await t.advance(1)
        await t.send("customers", {"city": "Oslo"}, key="bob")
        assert await t.sent("deliveries") == [b'{"customer":"ann","city":"Rome"}']
        assert await t.sent("orders-without-customer") == [b'{"customer":"bob","known":false}']


async def test_the_examples_of_the_details_run() -> None:
    await run_examples("reference/details/streams.md")


def test_the_example_for_users_of_kafka_runs(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    [block] = read_blocks("guides/from-kafka.md")
    exec(block.replace("127.0.0.1:9092", cluster.bootstrap), {})
    assert capsys.readouterr().out == "b'hello'\n"


@pytest.mark.parametrize("example", STREAM_EXAMPLES, ids=lambda path: path.name)
def test_an_example_starts_without_a_warning(example: Path) -> None:
    module = SimpleNamespace(**runpy.run_path(str(example)))
    app = module.app if hasattr(module, "app") else module.word_count("redis://127.0.0.1:1")
    assert app.topology.nodes
    assert list_shape_warnings(find_plan(app.topology), "app") == []


def test_the_reference_is_complete() -> None:
    reference = (DOCS / "reference" / "sdk-streams.md").read_text()
    for kind in (Stream, Grouped, Windowed, Table, GroupedTable, KeyContext):
        section = reference.partition(f"\n## `{kind.__name__}`\n")[2].partition("\n## ")[0]
        shown = set(re.findall(r"^(?:###|\|) `(?:\w+\.)?(\w+)`", section, re.M))
        assert {name for name in dir(kind) if name[0] != "_"} - INTERNAL <= shown


async def test_streams_are_aggregated_together() -> None:
    """What docs/guides/from-kafka.md shows instead of `cogroup`."""
    app = RedBroker(application_id="test")
    clicks = app.stream("clicks").map(lambda click: [1, 0])
    orders = app.stream("orders").map(lambda order: [0, 1])
    both = clicks.merge(orders).group_by_key()
    both.aggregate(lambda: [0, 0], lambda one, sums: [sums[0] + one[0], sums[1] + one[1]], store="both")
    async with app.test() as t:
        for topic in ("clicks", "orders", "clicks"):
            await t.send(topic, {}, key="ann")
        assert await app.query("both").get("ann") == [2, 1]
