"""The services of examples/services, as a team runs them: `python -m tests.system.faults.mishaps.shop DEPLOYMENT`.

    customer ─► orders ─Placed, fees─► billing ─Paid, Declined─► orders, mails, shipping ─job─► shipping

Each service stores its effects in its own database. Nothing there is unique, so an effect that is doubled shows.
"""

import asyncio
import inspect
import json
import logging
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any, Literal

from sqlalchemy import Column, Integer, MetaData, String, Table, create_engine

from examples.services.shared import Declined, Paid, Placed
from redbroker import Context, Job, RedBroker, Retry, outbox_tables
from tests.system.faults.history import History

PARTITIONS = 4
CUSTOMERS = 16
LONG_JOB_S = 8.0
"""Longer than the takeover of a killed process, so that a takeover from a living one shows."""

tables = MetaData()
effects = Table(
    "effects",
    tables,
    Column("position", Integer, primary_key=True),
    Column("name", String),
    Column("number", Integer),
)
outbox_tables(tables)


@dataclass(frozen=True)
class Deployment:
    """What one process of a service is started with. `fee_types`: how many types of fees its code knows."""

    service: str
    process: str
    storage_url: str
    database_url: str
    http_port: int
    mail_port: int
    history: str
    group: str
    former_group: str | None
    fee_types: int


def is_unbillable(order: int) -> bool:
    """Whether billing always fails on this order, with an ordinary exception."""
    return order % 200 == 50


def is_unmailable(order: int) -> bool:
    """Whether the mail for this order always fails, with the exception of an outage."""
    return order % 200 == 150


def is_declined(order: int) -> bool:
    return order % 7 == 0


def declare_fees(count: int) -> list[type]:
    """Return the classes of the first types of fees."""
    classes = []
    for number in range(1, count + 1):
        tag = f"fee.v{number}"
        classes.append(make_dataclass(f"Fee{number}", [("order", int), ("type", Literal[tag], tag)]))
    return classes


def keep_known(function: Callable[..., Any], **options: Any) -> dict[str, Any]:
    """Return the options that are set and that this version has, so that an earlier release can run, too."""
    parameters = inspect.signature(function).parameters
    return {name: value for name, value in options.items() if name in parameters and value is not None}


class Service:
    """What all four services declare."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.history = History(Path(deployment.history), deployment.process)
        self.app = RedBroker(deployment.storage_url, service_name=deployment.service)
        self.engine = create_engine(deployment.database_url)
        self.outbox = self.app.outbox(self.engine)
        self.inbox = self.app.inbox(self.engine)
        self.fees = declare_fees(deployment.fee_types)
        self.orders = self.app.topic("orders", key=str, value=reduce(or_, self.fees, Placed), partitions=PARTITIONS)
        self.payments = self.app.topic("payments", key=str, value=Paid | Declined, partitions=PARTITIONS)
        self.options = {
            "parallel_by_key": 16,
            "retry": Retry(attempts=5),
            "dlq": f"{deployment.service}.dlq",
            **keep_known(self.payments.subscribe, formerly=deployment.former_group),
        }

    def note_call(self, order: int, ctx: Context) -> None:
        log = f"{ctx.record.topic}:{ctx.record.partition}"
        age_s = time.time() - ctx.record.timestamp_ms / 1000
        self.history.add("call", "invoke", log=log, order=order, attempt=ctx.attempt, age_s=age_s)

    def note_begin(self) -> None:
        self.history.add("process", "begin", process=self.deployment.process)

    def run(self) -> None:
        self.note_begin()
        self.app.run(http=f"127.0.0.1:{self.deployment.http_port}")


def store_effect(db: Any, name: str, order: int) -> None:
    db.execute(effects.insert().values(name=name, number=order))


def run_orders(service: Service) -> None:
    """Take orders in a web server, and note what becomes of them."""
    import uvicorn
    from fastapi import FastAPI

    web = FastAPI(lifespan=service.app.lifespan)

    @web.get("/readyz")
    def is_ready() -> None:
        pass

    @web.post("/orders/{order}")
    def buy(order: int) -> None:
        key = f"customer-{order % CUSTOMERS}"
        with service.engine.begin() as db:
            store_effect(db, "placed", order)
            service.outbox.add(db, service.orders, Placed(order, cents=900, country="DE"), key=key)
            if service.fees and order % 5 == 1:
                store_effect(db, "charged", order)
                service.outbox.add(db, service.orders, service.fees[-1](order), key=key)

    @service.payments.subscribe(group=service.deployment.group, inbox=service.inbox, **service.options)
    def note(event: Paid | Declined, ctx: Context) -> None:
        service.note_call(event.order, ctx)
        store_effect(ctx.db, "noted", event.order)

    # A request fails while the database is away. That is no line of RedBroker.
    logging.getLogger("uvicorn.error").disabled = True
    service.note_begin()
    uvicorn.run(web, host="127.0.0.1", port=service.deployment.http_port, log_config=None, access_log=False)


def run_billing(service: Service) -> None:
    """Bill each order and each fee, with a handler for each type."""
    billing = service.orders.group(service.deployment.group, inbox=service.inbox, **service.options)

    @billing.on(Placed)
    def bill(event: Placed, ctx: Context) -> None:
        service.note_call(event.order, ctx)
        if is_unbillable(event.order):
            raise LookupError(f"order {event.order} has no price")
        store_effect(ctx.db, "billed", event.order)
        result = Declined(event.order) if is_declined(event.order) else Paid(event.order, event.country)
        service.outbox.add(ctx.db, service.payments, result, key=ctx.key)

    def book(event: Any, ctx: Context) -> None:
        store_effect(ctx.db, "booked", event.order)

    for fee in service.fees:
        billing.on(fee)(book)
    service.run()


def run_shipping(service: Service) -> None:
    """Ship each paid order in a transaction of its own, and print its label in a job."""
    labels = service.app.queue("labels")

    def store_label(job: Job, order: int) -> None:
        with service.engine.begin() as db:
            if service.inbox.is_new(db, job):
                store_effect(db, "labelled", order)

    @labels.function
    async def print_label(job: Job, order: int) -> None:
        service.history.add("job", "invoke", order=order, attempt=job.attempt)
        try:
            await asyncio.sleep(LONG_JOB_S if order % 10 == 3 else 0)
            await asyncio.to_thread(store_label, job, order)
        except Exception:
            service.history.add("job", "fail", order=order)
            raise
        service.history.add("job", "ok", order=order)

    @service.payments.subscribe(group=service.deployment.group, **service.options)
    def ship(event: Paid | Declined, ctx: Context) -> None:
        service.note_call(event.order, ctx)
        if isinstance(event, Declined):
            return
        with service.engine.begin() as db:
            if service.inbox.is_new(db, ctx):
                store_effect(db, "shipped", event.order)
                service.outbox.add(db, print_label, event.order)

    service.run()


def run_mails(service: Service) -> None:
    """Write to each customer, through a mail server that can be away."""
    service.options["retry"] = Retry(attempts=5, **keep_known(Retry, outage_on=(ConnectionError,)))

    @service.payments.subscribe(group=service.deployment.group, inbox=service.inbox, **service.options)
    def mail(event: Paid | Declined, ctx: Context) -> None:
        service.note_call(event.order, ctx)
        if is_unmailable(event.order):
            raise ConnectionResetError("the mail server hangs up on this address")
        socket.create_connection(("127.0.0.1", service.deployment.mail_port)).close()
        store_effect(ctx.db, "mailed", event.order)

    service.run()


SERVICES = {"orders": run_orders, "billing": run_billing, "shipping": run_shipping, "mails": run_mails}

if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    deployment = Deployment(**json.loads(sys.argv[1]))
    SERVICES[deployment.service](Service(deployment))
