"""The three services. Each stores its effects in its own database. Nothing there is unique, so a doubled one shows.

shop ─Placed, and Overdue as a deadline─► billing ─Billed─► ledger
  └─job─► shop
"""

import contextlib
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Literal

from sqlalchemy import create_engine, func, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import BatchContext, Context, Job, RedBroker, Retry
from tests.support.any_release import WAITS_BY_DEFAULT
from tests.system.faults.history import History
from tests.system.faults.mishaps.databases import effects
from tests.system.faults.restores.orders import SLOTS, name_customer, number_order

DEPLOYMENT_VARIABLE = "DEPLOYMENT"
PARTITIONS = 4
BATCH = 20
ORDERS_PER_S = 6
"""Of each process of the shop."""
DEADLINE_S = 2.0
OPTIONS: dict[str, Any] = {} if WAITS_BY_DEFAULT else {"retry": Retry(attempts=None, keep_order=True)}


@dataclass(frozen=True)
class Deployment:
    """What one process of a service is started with. The shop takes orders while the file `open_sign` exists."""

    service: str
    process: str
    storage_url: str
    database_url: str
    history: str
    open_sign: str
    began_s: float
    has_batches: bool
    has_job_inbox: bool


@dataclass
class Event:
    """An event about an order. A service sets `on_read` of the types that it reads, to see what its inbox skips."""

    order: int
    on_read: ClassVar[Callable[[Any], None] | None] = None

    def __post_init__(self) -> None:
        if on_read := type(self).on_read:
            on_read(self)


@dataclass
class Placed(Event):
    """A customer has ordered."""

    type: Literal["placed"] = "placed"


@dataclass
class Overdue(Event):
    """The time to pay for an order is over."""

    type: Literal["overdue"] = "overdue"


@dataclass
class Billed(Event):
    """An order has its invoice."""

    type: Literal["billed"] = "billed"


def insert_effect(name: str, order: int) -> Any:
    return effects.insert().values(name=name, number=order)


class Service:
    """What all three services have."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.history = History(Path(deployment.history), deployment.process)
        self.app = RedBroker(deployment.storage_url, service_name=deployment.service)

    def declare_orders(self) -> Any:
        return self.app.topic("orders", key=str, value=Placed | Overdue, partitions=PARTITIONS)

    def declare_invoices(self) -> Any:
        return self.app.topic("invoices", key=str, value=Billed, partitions=PARTITIONS)

    def note_read(self, event: Placed | Billed) -> None:
        self.history.add("read", "ok", event=event.type, order=event.order)

    def work_beside_app(self) -> None:
        """Do what a thread of each running process does."""


class Shop(Service):
    """Stores each order with an event, a deadline and a job. It also runs the job."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self._engine = create_engine(deployment.database_url, pool_pre_ping=True)
        self._outbox = self.app.outbox(self._engine)
        self._inbox = self.app.inbox(self._engine)
        self._orders = self.declare_orders()
        self._confirmations = self.app.queue("confirmations", value=dict)
        if deployment.has_job_inbox:
            self._confirmations.worker(inbox=self._inbox)(self.confirm)
        else:
            self._confirmations.worker()(self.confirm_if_new)

    def confirm(self, value: dict[str, int], job: Job) -> None:
        self._confirm(job.db, value["order"])

    def confirm_if_new(self, value: dict[str, int], job: Job) -> None:
        with self._engine.begin() as db:
            if self._inbox.is_new(db, job):
                self._confirm(db, value["order"])

    def work_beside_app(self) -> None:
        while True:
            time.sleep(random.uniform(0, 2 / ORDERS_PER_S))
            if Path(self.deployment.open_sign).exists():
                with contextlib.suppress(DBAPIError):  # the database is away
                    self._place_order(random.randrange(SLOTS))

    def _place_order(self, slot: int) -> None:
        with self._engine.begin() as db:
            db.execute(select(func.pg_advisory_xact_lock(slot)))  # the orders of a customer follow each other
            time.sleep(0.001)  # and have different numbers
            order = number_order(time.monotonic() - self.deployment.began_s, slot)
            customer = name_customer(order)
            db.execute(insert_effect("placed", order))
            self._outbox.add(db, self._orders, Placed(order), key=customer)
            self._outbox.add(db, self._orders, Overdue(order), key=customer, delay=DEADLINE_S)
            self._outbox.add(db, self._confirmations, {"order": order})

    def _confirm(self, db: Any, order: int) -> None:
        db.execute(insert_effect("confirmed", order))


class Billing(Service):
    """Bills each order, and sends the invoice on. A deadline causes a reminder. It uses psycopg."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        Placed.on_read = self.note_read
        engine = create_engine(deployment.database_url, pool_pre_ping=True)
        self.app.outbox(engine)
        self._invoices = self.declare_invoices()
        options = {"group": "billing", "inbox": self.app.inbox(engine), **OPTIONS}
        if deployment.has_batches:
            self.declare_orders().subscribe(batch=BATCH, **options)(self.bill_all)
        else:
            self.declare_orders().subscribe(**options)(self.bill)

    def bill(self, event: Placed | Overdue, ctx: Context) -> None:
        self._bill(ctx.db, event)

    def bill_all(self, events: list[Placed | Overdue], ctx: BatchContext) -> None:
        for event, record in zip(events, ctx.records, strict=True):
            with record:
                self._bill(ctx.db, event)

    def _bill(self, db: Any, event: Placed | Overdue) -> None:
        if isinstance(event, Overdue):
            db.execute(insert_effect("reminded", event.order))
        else:
            db.execute(insert_effect("invoiced", event.order))
            self._invoices.blocking.send(Billed(event.order), key=name_customer(event.order))


class Ledger(Service):
    """Books each invoice. It uses asyncpg, and has no outbox."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        Billed.on_read = self.note_read
        engine = create_async_engine(deployment.database_url.replace("+psycopg", "+asyncpg"), pool_pre_ping=True)
        options = {"group": "ledger", "inbox": self.app.inbox(engine), **OPTIONS}
        if deployment.has_batches:
            self.declare_invoices().subscribe(batch=BATCH, **options)(self.book_all)
        else:
            self.declare_invoices().subscribe(**options)(self.book)

    async def book(self, event: Billed, ctx: Context) -> None:
        await ctx.db.execute(insert_effect("booked", event.order))

    async def book_all(self, events: list[Billed], ctx: BatchContext) -> None:
        await ctx.db.execute(effects.insert(), [{"name": "booked", "number": event.order} for event in events])


SERVICES: dict[str, type[Service]] = {"shop": Shop, "billing": Billing, "ledger": Ledger}
