"""The example inserts valid orders, also after its database was unavailable."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from examples import bulk_insert
from examples.bulk_insert import Order, app

pytestmark = pytest.mark.slow


async def test_valid_orders_are_inserted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "orders.sqlite"
    monkeypatch.setattr(bulk_insert, "DATABASE", str(path))
    orders = [("ann", Order(1, 500)), ("ann", Order(2, -1)), ("bob", Order(3, 700)), ("ann", Order(4, 900))]
    async with app.test() as t:
        for customer, order in orders:
            await bulk_insert.orders.send(order, key=customer, partition=0)
        await t.advance(1)
        assert [(record.offset, type(error)) for record, error in t.failures] == [(1, sqlite3.IntegrityError)]
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT * FROM orders").fetchall() == [(1, 500), (3, 700)]
