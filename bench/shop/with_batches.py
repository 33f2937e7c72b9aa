"""The shop with synchronous SQLAlchemy and psycopg, whose handlers take batches. Each topic has one kind of work."""

import os
from collections.abc import Callable
from typing import Any

from sqlalchemy import create_engine, select
from sqlalchemy.orm import Session

from bench.shop.models import INSERT_SEEN, INSERT_WAITING, Customer, Invoice
from bench.shop.topics import PARTITIONS, Event, app, invoices, orders
from redbroker import BatchContext

BATCH = 200
CUSTOMERS = 100 * PARTITIONS
"""The orders of a customer are in one partition."""

engine = create_engine(os.environ["DATABASE_URL"], pool_size=10, pool_pre_ping=True)
outbox = app.outbox(engine)
inbox = app.inbox(engine)
charged_orders = app.topic("charged-orders", key=str, value=Event, partitions=PARTITIONS)


@orders.subscribe(group="billing", inbox=inbox, batch=BATCH, to=invoices)
def bill_all(events: list[Event], ctx: BatchContext) -> list[Event]:
    """Store an invoice for each order."""
    ctx.db.add_all(Invoice(order_id=event.order_id) for event in events)
    return events


@charged_orders.subscribe(group="charging", inbox=inbox, batch=BATCH, to=invoices)
def charge_all(events: list[Event], ctx: BatchContext) -> list[Event]:
    """Read and change the customer of each order, and store an invoice."""
    customer_ids = [event.order_id % CUSTOMERS for event in events]
    query = select(Customer).where(Customer.id.in_(customer_ids))
    customers = {customer.id: customer for customer in ctx.db.scalars(query)}
    for customer_id in customer_ids:
        customers[customer_id].cents += 1
    return bill_all(events, ctx)


def bill(db: Session, order_id: int) -> None:
    """Do the work of `bill_all` for one order."""
    db.add(Invoice(order_id=order_id))


def charge(db: Session, order_id: int) -> None:
    """Do the work of `charge_all` for one order."""
    db.get_one(Customer, order_id % CUSTOMERS).cents += 1
    bill(db, order_id)


def run_without_broker(work: Callable[[Session, int], Any], order_ids: range) -> None:
    """Give each order a transaction, with inserts that stand for the inbox and the outbox."""
    for order_id in order_ids:
        with Session(engine) as db, db.begin():
            db.execute(INSERT_SEEN, {"id": order_id})
            work(db, order_id)
            db.execute(INSERT_WAITING, {"body": Event(order_id=order_id).model_dump_json()})
