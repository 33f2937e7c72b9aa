"""A service that reads orders and sends invoices, both in Avro. Services in other languages can share these topics.

It needs `pip install ".[schemas]"` in your clone, Redis or Valkey at localhost:6379, and a schema registry:

REDBROKER_SCHEMA_REGISTRY_URL=http://localhost:8081 python -m examples.avro_orders
"""

from dataclasses import dataclass

from redbroker import Avro, RedBroker

ORDER = """{"type": "record", "name": "Order", "namespace": "shop", "fields": [
    {"name": "id", "type": "long"},
    {"name": "cents", "type": "long"},
    {"name": "currency", "type": "string", "default": "EUR"}
]}"""
INVOICE = """{"type": "record", "name": "Invoice", "namespace": "shop", "fields": [
    {"name": "order", "type": "long"},
    {"name": "total", "type": "string"}
]}"""


@dataclass
class Order:
    """Orders of earlier versions have no currency. They get the default of the schema."""

    id: int
    cents: int
    currency: str


@dataclass
class Invoice:
    """The value of a record in `invoices`."""

    order: int
    total: str


app = RedBroker("redis://localhost:6379")  # redis-server --appendonly yes
orders = app.topic("orders", key=str, value=Order, value_schema=Avro(ORDER))
invoices = app.topic("invoices", key=str, value=Invoice, value_schema=Avro(INVOICE))


@orders.subscribe(group="billing", to="invoices", dlq="orders.dlq")
async def bill(order: Order) -> Invoice:
    """The first invoice registers its schema."""
    return Invoice(order.id, f"{order.cents / 100:.2f} {order.currency}")


if __name__ == "__main__":
    app.run()
