"""The shop with async SQLAlchemy and asyncpg."""

import os

from fastapi import FastAPI
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from bench.shop.models import INSERT_SEEN, INSERT_WAITING, Invoice, Order
from bench.shop.topics import Cart, Event, app, invoices, orders, unhandled_orders
from redbroker import Context

engine = create_async_engine(os.environ["DATABASE_URL"].replace("psycopg", "asyncpg"), pool_size=10, pool_pre_ping=True)
Session = async_sessionmaker(engine)
outbox = app.outbox(engine)
inbox = app.inbox(engine)
web = FastAPI()


@orders.subscribe(group="billing", inbox=inbox)
async def bill(event: Event, ctx: Context) -> None:
    """Store an invoice."""
    ctx.db.add(Invoice(order_id=event.order_id))
    await invoices.send(event, key=ctx.key)


async def bill_without_broker(order_ids: range) -> None:
    """Run the inserts of `bill`."""
    for order_id in order_ids:
        async with Session.begin() as db:
            await db.execute(INSERT_SEEN, {"id": order_id})
            db.add(Invoice(order_id=order_id))
            await db.execute(INSERT_WAITING, {"body": Event(order_id=order_id).model_dump_json()})


@web.post("/orders")
async def place_order(cart: Cart) -> dict[str, int]:
    """Store an order and its event."""
    async with Session.begin() as db:
        order = Order(cents=cart.cents)
        db.add(order)
        await db.flush()
        event = Event(order_id=order.id)
        if cart.uses_outbox:
            await outbox.add(db, unhandled_orders, event, key=str(order.id))
        else:
            await db.execute(INSERT_WAITING, {"body": event.model_dump_json()})
    return {"id": event.order_id}
