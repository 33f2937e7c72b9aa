"""Three services with default options: `python -m tests.system.incidents.shop SERVICE STORAGE DATABASE HTTP_PORT`.

    orders ─outbox─► billing ─outbox─► mails        billing has an inbox, and mails connects through the workers
       └─► clicks, without the outbox

Files in the working directory are the world outside: while one exists, the customers come, or a dependency is broken.
"""

import asyncio
import contextlib
import itertools
import logging
import sys
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path

from sqlalchemy import Engine, MetaData, create_engine

from redbroker import Context, KafkaError, RedBroker, Retry, outbox_tables

ORDERS_PER_S = 2
CUSTOMERS = 16
OPEN = Path("open")
PRICES_HANG = Path("prices-hang")
PRICES_MISSING = Path("prices-missing")
PRICES_SLOW = Path("prices-slow")
ONE_PRICE_AT_A_TIME = threading.Lock()


def open_database(url: str) -> Engine:
    engine = create_engine(url)
    tables = MetaData()
    outbox_tables(tables)
    tables.create_all(engine)
    return engine


async def wait_until_open() -> None:
    while not await asyncio.to_thread(OPEN.exists):  # noqa: ASYNC110  # no event reports a new file
        await asyncio.sleep(0.5)


def declare_orders(app: RedBroker, database_url: str) -> None:
    engine = open_database(database_url)
    outbox = app.outbox(engine)
    # The orders stand for those of a web server that is not connected, and so does not know the limits of the topic.
    vars(outbox._checks)["check"] = lambda _event: None
    orders = app.topic("orders", key=str, value=dict)
    clicks = app.topic("clicks", value=dict)

    def place_order(number: int) -> None:
        with engine.begin() as db:
            outbox.add(db, orders, {"number": number, "note": "x" * 300}, key=str(number % CUSTOMERS))

    async def place_orders() -> None:
        await wait_until_open()
        for number in itertools.count():
            await asyncio.to_thread(place_order, number)
            await asyncio.sleep(1 / ORDERS_PER_S)

    async def send_clicks() -> None:
        await wait_until_open()
        while True:
            with contextlib.suppress(KafkaError):
                await clicks.send({"page": "/"})
            await asyncio.sleep(1)

    @app.around_process
    async def serve_customers() -> AsyncIterator[None]:
        tasks = [asyncio.create_task(place_orders()), asyncio.create_task(send_clicks())]
        yield
        for task in tasks:
            task.cancel()

    @app.topic("payments", key=str, value=dict).subscribe(group="orders")
    async def note(payment: dict) -> None:
        pass


def declare_billing(app: RedBroker, database_url: str) -> None:
    engine = open_database(database_url)
    outbox = app.outbox(engine)
    orders = app.topic("orders", key=str, value=dict)
    payments = app.topic("payments", key=str, value=dict)

    @orders.subscribe(group="billing", inbox=app.inbox(engine), retry=Retry(attempts=3), dlq="billing.dlq")
    def bill(order: dict, ctx: Context) -> None:
        while PRICES_HANG.exists():
            time.sleep(1)
        if PRICES_SLOW.exists():
            with ONE_PRICE_AT_A_TIME:
                time.sleep(4 / ORDERS_PER_S)
        if PRICES_MISSING.exists() and order["number"] % 5 == 0:
            raise LookupError(f"order {order['number']} has no price")
        outbox.add(ctx.db, payments, {"number": order["number"]}, key=ctx.key)


def declare_mails(app: RedBroker, _: str) -> None:
    receipts = app.topic("receipts", value=dict)

    @app.topic("payments", key=str, value=dict).subscribe(group="mails")
    async def mail(payment: dict) -> None:
        await receipts.send(payment)


SERVICES = {"orders": declare_orders, "billing": declare_billing, "mails": declare_mails}

if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    service, storage_url, database_url, http_port = sys.argv[1:]
    app = RedBroker(storage_url, service_name=service)
    SERVICES[service](app, database_url)
    app.run(http=f"127.0.0.1:{http_port}")
