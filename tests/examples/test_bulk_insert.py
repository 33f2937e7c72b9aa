"""The example inserts valid orders, also after its database was unavailable."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from examples import bulk_insert
from examples.bulk_insert import Order, app

pytestmark = pytest.mark.slow


async def test_valid_orders_are_inserted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "later" / "orders.sqlite"
    monkeypatch.setattr(bulk_insert, "DATABASE", str(path))
    async with app.test() as t:
        for order in (Order(1, 500), Order(2, -1), Order(3, 700)):
            await t.send("orders", order, key="ann")
        await t.advance(1)
        assert sorted(type(error).__name__ for _, error in t.failures) == [*["OperationalError"] * 2, "ValueError"]
        path.parent.mkdir()
        await t.advance(2)
        assert await t.sent("orders.dlq") == [b'{"id":2,"cents":-1}']
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT * FROM orders").fetchall() == [(1, "ann", 500), (3, "ann", 700)]
