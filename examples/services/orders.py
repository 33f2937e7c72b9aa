"""Takes orders, and notes what becomes of them."""

import logging

from sqlalchemy import text

from examples.services.shared import Declined, Paid, Placed, database
from redbroker import RedBroker

FIRST_ORDER = 1041
ORDERS_MAX = 4
"""Few enough that you can read the whole log."""

app = RedBroker(service_name="orders")
engine = database("orders", "state TEXT")
orders = app.topic("orders", key=str, value=Placed)
payments = app.topic("payments", key=str, value=Paid | Declined)
customers = app.queue("customers")
outbox = app.outbox(engine)


@customers.function(every="1s")
def buy() -> None:
    """Store an order and its event in one transaction, as a web request would."""
    with engine.begin() as db:
        order_count = db.scalar(text("SELECT count(*) FROM orders"))
        if order_count >= ORDERS_MAX:
            return
        order = FIRST_ORDER + order_count
        db.execute(text("INSERT INTO orders VALUES (:order, 'placed')"), {"order": order})
        cents = 90_000 if order == 1043 else 900
        country = "IT" if order == 1042 else "DE"
        outbox.add(db, orders, Placed(order, cents, country), key=f"order-{order}")
    logging.info("Order %d is placed.", order)


@payments.subscribe(group="orders")
def note(event: Paid | Declined) -> None:
    """A repeated event changes nothing, so this needs no inbox."""
    with engine.begin() as db:
        db.execute(text("UPDATE orders SET state = :type WHERE id = :order"), vars(event))
    logging.info("Order %d is %s.", event.order, event.type)
