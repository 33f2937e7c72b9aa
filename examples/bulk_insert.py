"""A service that inserts up to 500 orders with one statement. An order that is not valid becomes a dead letter alone.

python -m examples.bulk_insert            # needs Redis or Valkey at localhost:6379; stop it with Ctrl-C
"""

import sqlite3
from contextlib import closing
from dataclasses import dataclass

from redbroker import BatchContext, RedBroker, Retry

DATABASE = "orders.sqlite"


@dataclass
class Order:
    """The value of a record in `orders`."""

    id: int
    cents: int


app = RedBroker("redis://localhost:6379")
orders = app.topic("orders", key=str, value=Order, partitions=4)


@orders.subscribe(
    group="warehouse",
    batch=500,
    batch_wait="1s",
    retry=Retry(attempts=5, on=(sqlite3.OperationalError,)),
    dlq="orders.dlq",
)
def store(batch: list[Order], ctx: BatchContext) -> None:
    """A plain function runs in a thread. If it raises, all its records are retried."""
    rows: list[tuple[int, str, int]] = []
    for order, record in zip(batch, ctx.records, strict=True):
        if order.cents < 0:
            record.fail(ValueError("a negative amount"))
        else:
            rows.append((order.id, record.key, order.cents))
    with closing(sqlite3.connect(DATABASE)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer TEXT, cents INTEGER)")
        database.executemany("INSERT OR REPLACE INTO orders VALUES (?, ?, ?)", rows)  # a record may arrive twice


if __name__ == "__main__":
    app.run()
