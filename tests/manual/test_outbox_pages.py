"""The examples of the pages about the outbox and the inbox run, with real databases."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from tests.support.postgres import INITDB, Postgres
from tests.support.programs import ROOT
from tests.support.tools import missing

pytestmark = pytest.mark.slow


def read_examples(page: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.M | re.S)


def run_examples(names: dict[str, Any], *examples: str) -> None:
    for example in examples:
        exec(compile(example, "example", "exec", dont_inherit=True), names)


def read_column(engine: sa.Engine, query: str) -> list[Any]:
    with engine.connect() as db:
        return list(db.scalars(sa.text(query)))


@pytest.fixture
def names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """The variables of a page. Its examples create their SQLite files in an empty folder."""
    monkeypatch.chdir(tmp_path)
    variables: dict[str, Any] = {"__name__": __name__}
    yield variables
    variables["engine"].dispose()


async def test_the_event_of_an_order_reaches_the_handler(
    names: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    run_examples(names, read_examples("guides/outbox.md")[0])
    names["buy"]("ann")
    async with names["app"].test() as t:
        await t.settle()
    assert capsys.readouterr().out == "Thank you, ann\n"
    assert read_column(names["engine"], "SELECT customer FROM orders") == ["ann"]


async def test_an_async_session_stores_an_order_with_its_event(names: dict[str, Any]) -> None:
    run_examples(names, read_examples("guides/outbox.md")[0])
    async_names = dict(names)
    run_examples(async_names, read_examples("guides/outbox.md")[1])
    try:
        await async_names["buy"]("ann")
        async with async_names["app"].test() as t:
            await t.settle()
            assert await t.sent("orders") == [{"customer": "ann"}]
    finally:
        await async_names["engine"].dispose()
    assert read_column(names["engine"], "SELECT customer FROM orders") == ["ann"]


async def test_an_inserted_row_adds_its_event_and_a_rollback_undoes_a_savepoint(names: dict[str, Any]) -> None:
    run_examples(names, read_examples("guides/outbox.md")[0])

    @sa.event.listens_for(names["Order"], "after_insert")
    def announce(_mapper: Any, connection: sa.Connection, order: Any) -> None:
        names["outbox"].add(connection, names["orders"], {"customer": order.customer}, key=order.customer)

    with names["Session"].begin() as db:
        db.add(names["Order"](customer="ann"))
    with names["Session"]() as db:
        with db.begin_nested():
            db.add(names["Order"](customer="ben"))
        db.rollback()
    async with names["app"].test() as t:
        await t.settle()
        assert await t.sent("orders") == [{"customer": "ann"}]


async def test_each_group_with_an_inbox_bills_a_repeated_event_once(names: dict[str, Any]) -> None:
    run_examples(names, *read_examples("guides/inbox.md"), *read_examples("reference/details/inbox.md"))
    async with names["app"].test() as t:
        for _ in range(2):
            await t.send("orders", {"customer": "ann"}, headers=[("outbox-id", b"orders/1")])
            await names["bill_customer"].options(headers=[("outbox-id", b"bills/1")]).send("ann")
        await t.settle()
        assert await t.sent("invoices") == [{"customer": "ann"}] * 2  # from two of the groups
    reader_count = 4  # three groups and a queue
    assert read_column(names["engine"], "SELECT customer FROM invoices") == ["ann"] * reader_count


async def test_tenants_share_one_outbox(names: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    if INITDB is None:
        missing("postgresql")
    with Postgres("-F") as server:
        monkeypatch.setenv("DATABASE_URL", server.new_database())
        run_examples(names, read_examples("guides/outbox.md")[-1])
        names["add_tenant"]("acme")
        names["buy"]("acme", "ann")
        assert read_column(names["engine"], "SELECT customer FROM acme.orders") == ["ann"]
        assert read_column(names["engine"], "SELECT topic FROM public.redbroker_outbox") == ["orders"]
        async with names["app"].test() as t:
            await t.settle()
            assert await t.sent("orders") == [{"tenant": "acme", "customer": "ann"}]
