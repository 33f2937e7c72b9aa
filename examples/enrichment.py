"""Adds the customer to each order: a stream that joins a table.

python -m examples.enrichment               # needs Redis or Valkey at localhost:6379; stop it with Ctrl-C
"""

from dataclasses import dataclass
from typing import Any

from redbroker import RedBroker


@dataclass
class Order:
    """The value of a record in `orders`. The key is the order's number."""

    customer: str
    cents: int


@dataclass
class Customer:
    """The value of a record in `customers`. The key is the customer's name."""

    country: str
    tier: str


def enrich(order: Order, customer: Customer | None) -> dict[str, Any]:
    """The value of a record in `enriched-orders`."""
    country, tier = (customer.country, customer.tier) if customer else (None, "new")
    return {"customer": order.customer, "cents": order.cents, "country": country, "tier": tier}


app = RedBroker("redis://localhost:6379", application_id="enrichment")  # redis-server --appendonly yes
orders = app.stream("orders", value=Order, partitions=4)
customers = app.table("customers", value=Customer, partitions=4)

by_customer = orders.select_key(lambda order: order.customer)  # passes through an internal topic: the key changes
by_customer.join(customers, enrich, how="left").to("enriched-orders")

if __name__ == "__main__":
    app.run()
