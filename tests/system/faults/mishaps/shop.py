"""The services of examples/services, as a team runs them: `python -m tests.system.faults.mishaps.shop DEPLOYMENT`.

    customer ─► orders ─Placed, fees─► billing ─Paid, Declined─► orders, mails, shipping ─job─► shipping

Each service stores its effects in its own database. Nothing there is unique, so an effect that is doubled shows.
"""

import asyncio
import json
import logging
import socket
import sys
import time
from dataclasses import dataclass, make_dataclass
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any, Literal

from examples.services.shared import Declined, Paid, Placed
from redbroker import Context, Job, RedBroker, Retry
from tests.support.any_release import WAITS_BY_DEFAULT
from tests.system.faults.history import History
from tests.system.faults.mishaps.databases import DRIVERS, Change

PARTITIONS = 4
CUSTOMERS = 16
LONG_JOB_S = 8.0
"""Longer than the takeover of a killed process, so that a takeover from a living one shows."""
STOCKTAKING_S = 12.0
STOCK_LOCK_S = 30.0
UNREACHABLE_ORDERS = range(1_000_000, 2_000_000)
"""The orders of a customer whose endpoints for mails and labels are dead for good."""
SLOW_ORDERS = range(2_000_000, 3_000_000)
"""The orders whose statement in billing always exceeds its time limit."""
BUG_CUSTOMER = 5


class CarrierError(Exception):
    """The server that prints labels does not answer. No database driver raises this."""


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
    driver: str
    has_bug: bool = False


def name_customer(order: int) -> str:
    if order in UNREACHABLE_ORDERS:
        return "unreachable"
    if order in SLOW_ORDERS:
        return "slow"
    return f"customer-{order % CUSTOMERS}"


def is_unbillable(order: int) -> bool:
    """Whether billing always fails on this order, with an ordinary exception or a timeout."""
    return order % 200 == 50 or order in SLOW_ORDERS


def is_unmailable(order: int) -> bool:
    """Whether the mail for this order always fails, with the exception of an outage."""
    return order % 200 == 150 or order in UNREACHABLE_ORDERS


def is_declined(order: int) -> bool:
    return order % 7 == 0


def declare_fees(count: int) -> list[type]:
    """Return the classes of the first types of fees."""
    classes = []
    for number in range(1, count + 1):
        tag = f"fee.v{number}"
        classes.append(make_dataclass(f"Fee{number}", [("order", int), ("type", Literal[tag], tag)]))
    return classes


class Service:
    """What all four services declare."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.history = History(Path(deployment.history), deployment.process)
        self.app = RedBroker(deployment.storage_url, service_name=deployment.service)
        self.database = DRIVERS[deployment.driver](self.app, deployment.database_url)
        self.inbox = self.database.inbox
        self.fees = declare_fees(deployment.fee_types)
        self.orders = self.app.topic("orders", key=str, value=reduce(or_, self.fees, Placed), partitions=PARTITIONS)
        self.payments = self.app.topic("payments", key=str, value=Paid | Declined, partitions=PARTITIONS)
        self.options: dict[str, Any] = {"formerly": deployment.former_group}
        if not WAITS_BY_DEFAULT:
            self.options["retry"] = Retry(attempts=None, keep_order=True)

    def limit_attempts(self, **arguments: Any) -> None:
        """Let a bad order become a dead letter, without holding up the good ones of its customer."""
        retry = Retry(attempts=5, keep_order=False, **arguments)
        self.options |= {"retry": retry, "dlq": f"{self.deployment.service}.dlq", "parallel_by_key": 16}

    def note_call(self, order: int, ctx: Context) -> None:
        log = f"{ctx.record.topic}:{ctx.record.partition}"
        age_s = time.time() - ctx.record.timestamp_ms / 1000
        self.history.add("call", "invoke", log=log, order=order, attempt=ctx.attempt, age_s=age_s)

    def call_mail_server(self) -> None:
        socket.create_connection(("127.0.0.1", self.deployment.mail_port)).close()

    def note_begin(self) -> None:
        self.history.add("process", "begin", process=self.deployment.process)

    def run(self) -> None:
        self.note_begin()
        self.app.run(http=f"127.0.0.1:{self.deployment.http_port}")


def run_orders(service: Service) -> None:
    """Take orders in a web server, and note what becomes of them."""
    import uvicorn
    from fastapi import FastAPI

    web = FastAPI(lifespan=service.app.lifespan)

    @web.get("/readyz")
    def is_ready() -> None:
        pass

    @web.post("/orders/{order}")
    async def buy(order: int) -> None:
        key = name_customer(order)
        changes = [Change("placed", order, service.orders, Placed(order, cents=900, country="DE"), key)]
        if service.fees and order % 5 == 1:
            changes.append(Change("charged", order, service.orders, service.fees[-1](order), key))
        await service.database.commit(changes)

    @service.payments.subscribe(group=service.deployment.group, inbox=service.inbox, **service.options)
    @service.database.build_handler
    def note(event: Paid | Declined, ctx: Context) -> list[Change]:
        service.note_call(event.order, ctx)
        # Only every second order of the customer fails, so that the others could pass it.
        if service.deployment.has_bug and event.order % (2 * CUSTOMERS) == BUG_CUSTOMER:
            service.history.add("bug", "fail", order=event.order)
            raise KeyError("currency")
        return [Change("noted", event.order)]

    # A request fails while the database is away. That is no line of RedBroker.
    logging.getLogger("uvicorn.error").disabled = True
    service.note_begin()
    uvicorn.run(web, host="127.0.0.1", port=service.deployment.http_port, log_config=None, access_log=False)


def run_billing(service: Service) -> None:
    """Bill each order and each fee, with a handler for each type."""
    service.limit_attempts()
    billing = service.orders.group(service.deployment.group, inbox=service.inbox, **service.options)

    @billing.on(Placed)
    @service.database.build_handler
    def bill(event: Placed, ctx: Context) -> list[Change]:
        service.note_call(event.order, ctx)
        if event.order in SLOW_ORDERS:
            return [Change("billed", event.order, is_slow=True)]
        if is_unbillable(event.order):
            raise LookupError(f"order {event.order} has no price")
        result = Declined(event.order) if is_declined(event.order) else Paid(event.order, event.country)
        return [Change("billed", event.order, service.payments, result, ctx.key)]

    @service.database.build_handler
    def book(event: Any, ctx: Context) -> list[Change]:
        return [Change("booked", event.order)]

    for fee in service.fees:
        billing.on(fee)(book)
    service.run()


def run_shipping(service: Service) -> None:
    """Ship each paid order in a transaction of its own, and print its label in a job."""
    labels = service.app.queue("labels", retry=Retry(outage_on=(CarrierError,)))

    def call_carrier(order: int) -> None:
        if order in UNREACHABLE_ORDERS:
            raise CarrierError
        try:
            service.call_mail_server()
        except ConnectionError as error:
            raise CarrierError from error

    @labels.function
    async def print_label(job: Job, order: int) -> None:
        age_s = time.time() - job.record.timestamp_ms / 1000
        service.history.add("job", "invoke", order=order, attempt=job.attempt, age_s=age_s)
        try:
            call_carrier(order)
            await asyncio.sleep(LONG_JOB_S if order % 10 == 3 else 0)
            await service.database.commit([Change("labelled", order)], once_for=job)
        except Exception:
            service.history.add("job", "fail", order=order)
            raise
        service.history.add("job", "ok", order=order)

    def ship(event: Paid | Declined, ctx: Context) -> list[Change]:
        service.note_call(event.order, ctx)
        if isinstance(event, Declined):
            return []
        return [Change("shipped", event.order, print_label, event.order)]

    handler = service.database.build_handler(ship, has_inbox=False)
    service.payments.subscribe(group=service.deployment.group, parallel_by_key=16, **service.options)(handler)
    service.run()


def run_mails(service: Service) -> None:
    """Write to each customer, through a mail server that can be away."""
    service.limit_attempts(outage_on=(ConnectionError,))

    @service.payments.subscribe(group=service.deployment.group, inbox=service.inbox, **service.options)
    @service.database.build_handler
    def mail(event: Paid | Declined, ctx: Context) -> list[Change]:
        service.note_call(event.order, ctx)
        if is_unmailable(event.order):
            raise ConnectionResetError("the mail server hangs up on this address")
        service.call_mail_server()
        return [Change("mailed", event.order)]

    service.run()


def declare_stocktaking(app: RedBroker, history: History) -> Any:
    """Return the function of a job that must never run twice at once."""

    @app.queue("stock", lock=STOCK_LOCK_S, max_running=1).function
    async def take_stock(number: int) -> None:
        history.add("stock", "invoke", number=number)
        await asyncio.sleep(STOCKTAKING_S)
        history.add("stock", "ok", number=number)

    return take_stock


def run_stock(service: Service) -> None:
    """Take stock. This service runs only during its mishaps."""
    declare_stocktaking(service.app, service.history)
    service.run()


SERVICES = {
    "orders": run_orders,
    "billing": run_billing,
    "shipping": run_shipping,
    "mails": run_mails,
    "stock": run_stock,
}

if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
    deployment = Deployment(**json.loads(sys.argv[1]))
    SERVICES[deployment.service](Service(deployment))
