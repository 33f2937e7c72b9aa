"""Push new orders to browsers with server-sent events (SSE): async FastAPI, async SQLAlchemy, and the outbox.

An order and its event are stored together. Each web process gets the event, and passes it to its own browsers.

pip install fastapi uvicorn "sqlalchemy[asyncio]" aiosqlite
python -m examples.live_orders 8000  # needs Redis at localhost:6379. Start another one on 8001, and open both
curl localhost:8000/orders --json '{"customer": "ann", "cents": 450}'
"""

import asyncio
import socket
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

import uvicorn
from fastapi import Depends, FastAPI
from fastapi.responses import HTMLResponse
from fastapi.sse import EventSourceResponse
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from redbroker import RedBroker, outbox_tables

WAITING_EVENTS_MAX = 1_000
PAGE = """<!doctype html><title>Orders</title><ul id="list"></ul>
<script>
  new EventSource("/events").onmessage = (event) => {
    const order = JSON.parse(event.data);
    list.appendChild(document.createElement("li")).textContent = `${order.customer}: ${order.cents} cents`;
  };
</script>"""


class Base(DeclarativeBase):
    """The tables of this service."""


class Order(Base):
    """A stored order."""

    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    cents: Mapped[int]


class Placed(BaseModel):
    """The body of a request, and the event."""

    customer: str
    cents: int


outbox_tables(Base.metadata)
engine = create_async_engine("sqlite+aiosqlite:///live_orders.db")
Session = async_sessionmaker(engine)

app = RedBroker()
orders = app.topic("orders", key=str, value=Placed)
outbox = app.outbox(engine)
browsers: set[asyncio.Queue[Placed]] = set()


@orders.subscribe(broadcast=True)
async def push(order: Placed) -> None:
    """Give an order to each browser of this process, and wait for none."""
    for browser in list(browsers):
        try:
            browser.put_nowait(order)
        except asyncio.QueueFull:  # it is too slow, so its stream ends. A browser then connects again
            disconnect(browser)


async def connect() -> AsyncIterator[asyncio.Queue[Placed]]:
    """Yield a queue that gets each order until the response has ended."""
    browser = asyncio.Queue[Placed](WAITING_EVENTS_MAX)
    browsers.add(browser)
    try:
        yield browser
    finally:
        disconnect(browser)


def disconnect(browser: asyncio.Queue[Placed]) -> None:
    browsers.discard(browser)
    browser.shutdown(immediate=True)


@asynccontextmanager
async def lifespan(web: FastAPI) -> AsyncGenerator[None]:
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)  # in production: Alembic
    async with app.lifespan(web):  # runs `push`, and sends the events of the outbox
        yield
    await engine.dispose()


web = FastAPI(lifespan=lifespan)


@web.get("/", response_class=HTMLResponse)
async def show_page() -> str:
    return PAGE


@web.post("/orders", status_code=201)
async def place_order(order: Placed) -> None:
    async with Session.begin() as db:
        db.add(Order(customer=order.customer, cents=order.cents))
        await outbox.add(db, orders, order, key=order.customer)


@web.get("/events", response_class=EventSourceResponse)
async def stream_orders(browser: Annotated[asyncio.Queue[Placed], Depends(connect)]) -> AsyncIterator[Placed]:
    with suppress(asyncio.QueueShutDown):
        while True:
            yield await browser.get()


class Server(uvicorn.Server):
    """Ends the streams at a stop. Uvicorn waits for all responses before it ends the lifespan."""

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for browser in list(browsers):
            disconnect(browser)
        await super().shutdown(sockets)


if __name__ == "__main__":
    config = uvicorn.Config(web, port=int(sys.argv[1]), timeout_graceful_shutdown=5)  # for a browser that hangs
    with suppress(KeyboardInterrupt):
        Server(config).run()
