# web.py
"""The HTTP API of the shop."""

from fastapi import FastAPI
from models import Order, Session
from pydantic import BaseModel
from shop import Placed, app, orders, outbox

api = FastAPI(lifespan=app.sending)  # the handlers run in other processes


class Cart(BaseModel):
    """What a customer wants to buy."""

    customer: str
    cents: int
    country: str


@api.post("/orders", status_code=201)
def place_order(cart: Cart) -> dict[str, int]:
    with Session.begin() as db:
        order = Order(**cart.model_dump())
        db.add(order)
        db.flush()  # gives the order its id
        event = Placed(order_id=order.id, cents=order.cents, country=order.country)
        outbox.add(db, orders, event, key=order.customer)
    return {"id": event.order_id}


@api.get("/livez")
async def livez() -> str:
    return "ok"
