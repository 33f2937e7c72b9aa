"""The shop without its database, to compare the cost of an idle process."""

from bench.shop.topics import Event, app, invoices, orders
from redbroker import Context

__all__ = ["app"]


@orders.subscribe(group="billing")
def bill(event: Event, ctx: Context) -> None:
    """Pass the order on."""
    invoices.blocking.send(event, key=ctx.key)
