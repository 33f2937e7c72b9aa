# shop.py
"""The events of the shop, and their handlers."""

import os

import httpx
from models import Invoice, engine
from pydantic import BaseModel

from redbroker import Context, RedBroker

MAIL_URL = os.environ["MAIL_URL"]
TAX_PERCENT = {"DE": 19, "FR": 20}


class Placed(BaseModel):
    """A customer has ordered."""

    order_id: int
    cents: int
    country: str


class Billed(BaseModel):
    """An order has its invoice."""

    order_id: int
    cents: int


app = RedBroker()
orders = app.topic("orders", key=str, value=Placed)
invoices = app.topic("invoices", key=str, value=Billed)
outbox = app.outbox(engine)
inbox = app.inbox(engine)


@orders.subscribe(group="billing", inbox=inbox)
def bill(event: Placed, ctx: Context) -> None:
    cents = event.cents + event.cents * TAX_PERCENT[event.country] // 100
    ctx.db.add(Invoice(order_id=event.order_id, cents=cents))
    invoices.blocking.send(Billed(order_id=event.order_id, cents=cents), key=ctx.key)


@invoices.subscribe(group="mails")
def mail(event: Billed, ctx: Context) -> None:
    message = {"to": ctx.key, "text": f"Please pay {event.cents} cents."}
    response = httpx.post(MAIL_URL, json=message, headers={"Idempotency-Key": f"invoice-{event.order_id}"})
    response.raise_for_status()
