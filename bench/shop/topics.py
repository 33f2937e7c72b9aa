"""What all variants of the shop share."""

from pydantic import BaseModel

from redbroker import RedBroker

PARTITIONS = 6


class Event(BaseModel):
    """An order was placed or billed."""

    order_id: int


class Cart(BaseModel):
    """The body of a request."""

    cents: int
    uses_outbox: bool


app = RedBroker()
orders = app.topic("orders", key=str, value=Event, partitions=PARTITIONS)
invoices = app.topic("invoices", key=str, value=Event, partitions=PARTITIONS)
unhandled_orders = app.topic("unhandled-orders", key=str, value=Event, partitions=PARTITIONS)
"""The requests send here. A handler would take a core from them."""
