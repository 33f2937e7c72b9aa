"""The shop without its database, to compare the cost of an idle process."""

from bench.shop.topics import Event, app, invoices, orders, until_fixed

__all__ = ["app"]


@orders.subscribe(group="billing", to=invoices, retry=until_fixed, dlq="orders.dlq")
def bill(event: Event) -> Event:
    """Pass the order on."""
    return event
