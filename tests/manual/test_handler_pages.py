"""The guides about handlers, tests, shared topics and clients work as a reader would follow them."""

import asyncio
import inspect
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Consumer, Context, RedBroker, Retry
from redbroker.app.commands.asyncapi import command as print_asyncapi
from tests.manual.test_sdk_page import PAGE, examples_of
from tests.support.servers import Server

pytestmark = pytest.mark.slow


URL_IN_GUIDES = "redis://localhost:6379"

MAILER = """
from shop_topics import Invoice, declare_invoices
from redbroker import RedBroker

app = RedBroker()
invoices = declare_invoices(app)

@invoices.subscribe(group="mailer")
async def mail(invoice: Invoice) -> None:
    print("please pay", invoice.cents)
"""

REVENUE = """
from shop_topics import declare_orders
from redbroker import RedBroker

app = RedBroker(application_id="revenue")
orders = declare_orders(app)
app.stream(orders.name).group_by_key().sum(lambda order: order.cents, store="revenue")
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder for the reader's modules, which can be imported only during the test."""
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for path in tmp_path.glob("*.py"):
        sys.modules.pop(path.stem, None)


def execute(*blocks: str) -> dict[str, Any]:
    """Run blocks of code as one module, and return its names."""
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile("\n".join(blocks), "guide", "exec", dont_inherit=True), names)
    return names


async def test_the_first_service_bills_the_order_of_the_guide(
    valkey: Server, project: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    service = examples_of("sdk.md")[0]
    (project / "billing.py").write_text(service.replace(URL_IN_GUIDES, valkey.url))
    _, _, after_prompt = PAGE.read_text().partition("$ python -c '")
    script, _, session = after_prompt.partition("'\n")

    await asyncio.to_thread(execute, script)
    billing = sys.modules["billing"]
    async with billing.app, Consumer("invoices", storage=valkey.url, auto_offset_reset="earliest") as consumer:
        [invoice] = await consumer.getmany(timeout_ms=30_000)

    assert (invoice.key, invoice.value) == (b"ann", b'{"order":1,"cents":500}')
    printed = capsys.readouterr().out
    assert session.startswith(f"$ redbroker run billing:app\n{printed}```")


def test_the_tests_of_the_guide_pass(project: Path) -> None:
    (project / "billing.py").write_text(examples_of("sdk.md")[0])
    names = execute(*examples_of("testing.md"))
    tests = [function for name, function in names.items() if name.startswith("test_")]

    assert len(tests) == 4
    for test in tests:
        if inspect.iscoroutinefunction(test):
            asyncio.run(test())
        else:
            test()


async def test_invalid_json_waits_for_a_fix_of_the_first_service() -> None:
    app = execute(examples_of("sdk.md")[0])["app"]
    async with app.test() as t:
        await app.send_bytes("orders", b"{broken")
        await t.advance(1 + 2)
        assert len(t.failures) == 3


def test_the_first_service_catches_up_with_a_backlog() -> None:
    names = execute(examples_of("sdk.md")[0])
    with names["app"].test() as t:
        with t.backlog():
            t.send("orders", names["Order"](id=1, cents=500), key="ann")
            t.send("orders", names["Order"](id=2, cents=700), key="ann")
            assert t.sent("invoices") == []
        assert len(t.sent("invoices")) == 2


def test_the_clients_of_the_guide_run(valkey: Server, capsys: pytest.CaptureFixture[str]) -> None:
    blocks = [block.replace(URL_IN_GUIDES, valkey.url) for block in examples_of("clients.md")]
    execute(*blocks)
    assert capsys.readouterr().out == "b'ann' b'hello'\n"


@pytest.fixture
def shared_topics(project: Path) -> None:
    """The modules of the guide about shared topics, and two more. The first line of each block names its file."""
    (project / "mailer.py").write_text(MAILER)
    (project / "revenue.py").write_text(REVENUE)
    for block in examples_of("events.md")[1:]:
        file_name = block.splitlines()[0].removeprefix("# ")
        (project / file_name).write_text(block)


@pytest.mark.usefixtures("shared_topics")
async def test_services_with_shared_declarations_exchange_records(capsys: pytest.CaptureFixture[str]) -> None:
    names = execute("import billing, mailer")
    billing = names["billing"]
    async with billing.app.test(names["mailer"].app) as t:
        await t.send(billing.orders, billing.Order(1, 500), key="ann")
    assert capsys.readouterr().out == "please pay 500\n"


@pytest.mark.usefixtures("shared_topics")
async def test_a_stream_has_the_types_of_a_shared_declaration() -> None:
    names = execute("import revenue, shop_topics")
    revenue = names["revenue"]
    async with revenue.app.test() as t:
        for cents in (500, 200):
            await t.send(revenue.orders, names["shop_topics"].Order(1, cents), key="ann")
        assert await revenue.app.query("revenue").get("ann") == 700


@pytest.mark.usefixtures("shared_topics")
def test_asyncapi_lists_only_what_a_service_uses(capsys: pytest.CaptureFixture[str]) -> None:
    print_asyncapi("billing:app")
    operations = json.loads(capsys.readouterr().out)["operations"]
    listed = " and ".join(f"`{name}`" for name in operations)
    assert f"lists the operations {listed}." in PAGE.with_name("events.md").read_text()

    print_asyncapi("mailer:app")
    assert list(json.loads(capsys.readouterr().out)["operations"]) == ["receive.invoices.mailer"]


def build_app_with_two_topics(url: str, *, exactly_once: bool) -> RedBroker:
    """Return an app whose one handler reads two topics in one group. Each odd number fails at its first attempt."""
    app = RedBroker(url)
    web = app.topic("web", value=int, partitions=2)
    shop = app.topic("shop", value=int, partitions=2)
    sales = app.topic("sales", value=str, partitions=1)
    retry = Retry(attempts=2, backoff_s="10ms")

    @web.subscribe(group="sales", to=sales, retry=retry, exactly_once=exactly_once)
    @shop.subscribe(group="sales", to=sales, retry=retry, exactly_once=exactly_once)
    async def count_sale(number: int, ctx: Context) -> str:
        if number % 2 and ctx.attempt == 1:
            raise ValueError("not yet")
        return f"{ctx.origin.topic} {number}"

    return app


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_one_handler_reads_two_topics_in_two_apps(valkey: Server, exactly_once: bool) -> None:
    first = build_app_with_two_topics(valkey.url, exactly_once=exactly_once)
    second = build_app_with_two_topics(valkey.url, exactly_once=exactly_once)
    reader = Consumer("sales", storage=valkey.url, auto_offset_reset="earliest", isolation_level="read_committed")
    expected = []
    results: list[Any] = []

    async with first, second, reader:
        for topic in ("web", "shop"):
            for number in range(8):
                await first.send(topic, number, partition=number // 4)
                expected.append(f"{topic} {number}".encode())
        while len(results) < len(expected):
            records = await reader.getmany(timeout_ms=30_000)
            assert records, f"only these have arrived: {results}"
            results += [record.value for record in records]

    assert sorted(results) == sorted(expected)
