"""A service that inserts up to 500 orders with one statement. One that is not valid holds up only its customer.

python -m examples.bulk_insert            # needs Redis or Valkey at localhost:6379; stop it with Ctrl-C
"""

import sqlite3
from contextlib import closing
from dataclasses import dataclass

from redbroker import RedBroker

DATABASE = "orders.sqlite"


@dataclass
class Order:
    """The value of a record in `orders`. Its key is the customer."""

    id: int
    cents: int


app = RedBroker("redis://localhost:6379")  # redis-server --appendonly yes
orders = app.topic("orders", key=str, value=Order, partitions=4)


@orders.subscribe(group="warehouse", batch=500, batch_wait="1s")
def store(batch: list[Order]) -> None:
    """A plain function runs in a thread. If it raises, RedBroker finds the bad orders, and the others are stored."""
    rows = [(order.id, order.cents) for order in batch]
    with closing(sqlite3.connect(DATABASE)) as database, database:  # one transaction
        database.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, cents INTEGER CHECK (cents >= 0))")
        database.executemany("INSERT OR REPLACE INTO orders VALUES (?, ?)", rows)  # a record may arrive twice


if __name__ == "__main__":
    app.run()
