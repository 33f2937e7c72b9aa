"""A service with default options that notes what it begins, in a file: `python takeover_service.py URL FILE`."""

import asyncio
import logging
import os
import sys
import time

from redbroker import RedBroker

PARTITIONS = 4

url, notes_path = sys.argv[1:]
app = RedBroker(url, application_id="shop")


def note(what: str) -> None:
    with open(notes_path, "a") as notes:
        print(what, os.getpid(), time.time(), file=notes)


class NoteWarnings(logging.Handler):
    """Notes the warnings which say that this process has lost work."""

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if "lost its partitions" in message or "may run twice" in message:
            note("lost")


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")
logging.getLogger("redbroker").addHandler(NoteWarnings())
orders = app.topic("orders", value=str, partitions=PARTITIONS)
invoices = app.topic("invoices", value=str, partitions=1)


@orders.subscribe(group="shipping")
async def ship(order: str) -> None:
    note(f"handler:{order}")


@orders.subscribe(group="billing", exactly_once=True)
async def bill(order: str) -> None:
    await invoices.send(order)
    note(f"transaction:{order}")


def count(order: str) -> str:
    note(f"stream:{order}")
    return order


if not url.startswith("kafka"):  # streams need Redis
    app.stream("orders", value=str, partitions=PARTITIONS).map(count).to("counted")


@app.queue("exports", value=str).worker
async def export(name: str) -> None:
    note(f"job:{name}")
    await asyncio.sleep(600)


note("started")
app.run()
