"""The shop with synchronous SQLAlchemy and psycopg."""

import os

from fastapi import FastAPI
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from bench.shop.models import INSERT_SEEN, INSERT_WAITING, Invoice, Order
from bench.shop.topics import Cart, Event, app, invoices, orders, unhandled_orders
from redbroker import Context

engine = create_engine(os.environ["DATABASE_URL"], pool_size=10, pool_pre_ping=True)
Session = sessionmaker(engine)
outbox = app.outbox(engine)
inbox = app.inbox(engine)
web = FastAPI()


@orders.subscribe(group="billing", inbox=inbox)
def bill(event: Event, ctx: Context) -> None:
    """Store an invoice."""
    ctx.db.add(Invoice(order_id=event.order_id))
    invoices.blocking.send(event, key=ctx.key)


def bill_without_broker(order_ids: range) -> None:
    """Run the inserts of `bill`."""
    for order_id in order_ids:
        with Session.begin() as db:
            db.execute(INSERT_SEEN, {"id": order_id})
            db.add(Invoice(order_id=order_id))
            db.execute(INSERT_WAITING, {"body": Event(order_id=order_id).model_dump_json()})


@web.post("/orders")
def place_order(cart: Cart) -> dict[str, int]:
    """Store an order and its event."""
    with Session.begin() as db:
        order = Order(cents=cart.cents)
        db.add(order)
        db.flush()
        event = Event(order_id=order.id)
        if cart.uses_outbox:
            outbox.add(db, unhandled_orders, event, key=str(order.id))
        else:
            db.execute(INSERT_WAITING, {"body": event.model_dump_json()})
    return {"id": event.order_id}
