"""A saga: an order that is not paid in time is cancelled, and a payment that comes later is refunded.

It runs apart from the four services, and needs `pip install sqlalchemy`. See docs/guides/deadlines-and-requests.md.

export REDBROKER_STORAGE_URL=embedded:./data
redbroker run examples.services.saga:app &
python -c 'from examples.services.saga import place; place(7, pay_within="10s")'
echo 'order-7={"order": 7, "type": "paid"}' | redbroker produce checkout -k =    # in time, or not
"""

import logging
from dataclasses import dataclass
from typing import Literal

from sqlalchemy import text

from examples.services.shared import database
from redbroker import Context, RedBroker


@dataclass
class Paid:
    """The money has arrived."""

    order: int
    type: Literal["paid"] = "paid"


@dataclass
class Overdue:
    """The time to pay is over. Each order gets this event, also a paid one."""

    order: int
    type: Literal["overdue"] = "overdue"


@dataclass
class Refund:
    """The bank is to return a payment."""

    order: int


app = RedBroker(service_name="checkout")
engine = database("checkouts", "state TEXT")
checkout = app.topic("checkout", key=str, value=Paid | Overdue)
refunds = app.topic("refunds", key=str, value=Refund)
outbox = app.outbox(engine)
inbox = app.inbox(engine)


def place(order: int, pay_within: str = "15m") -> None:
    """Store an order and its deadline in one transaction. The deadline has the topic and the key of the payment."""
    with engine.begin() as db:
        db.execute(text("INSERT INTO checkouts VALUES (:order, 'open')"), {"order": order})
        outbox.add(db, checkout, Overdue(order), key=f"order-{order}", delay=pay_within)


@checkout.subscribe(group="checkout", inbox=inbox)
def settle(event: Paid | Overdue, ctx: Context) -> None:
    """Close an order with its first event. Send a refund for a payment that finds its order closed."""
    state = "paid" if isinstance(event, Paid) else "cancelled"
    close = text("UPDATE checkouts SET state = :state WHERE id = :order AND state = 'open'")
    if ctx.db.execute(close, {"order": event.order, "state": state}).rowcount:
        logging.info("Order %d is %s.", event.order, state)
    elif isinstance(event, Paid):
        logging.info("The payment for order %d is late, and goes back.", event.order)
        refunds.blocking.send(Refund(event.order), key=ctx.key)
