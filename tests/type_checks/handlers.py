"""mypy and pyright report a handler for another type than its topic or queue has, and no other handler."""

# pyright: reportUnknownLambdaType=false, reportUnknownArgumentType=false, reportUnknownMemberType=false
import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypedDict, assert_type

from redbroker import BatchContext, Context, Job, RedBroker, Retry


@dataclass
class Base:
    id: int


class Order(Base): ...


@dataclass
class Invoice:
    number: int


class HasId(Protocol):
    id: int


class OrderDict(TypedDict):
    id: int


app = RedBroker()
orders, jobs = app.topic("orders", value=Order), app.queue("jobs", value=Order)
dicts, dict_jobs = app.topic("dicts", value=dict), app.queue("dict-jobs", value=dict)


@orders.subscribe(group="g", retry=Retry(), session_timeout_ms=1_000)
async def defaults(order: Order, dry_run: bool = False) -> int:
    return 1


@orders.subscribe(group="g")
def context_first(ctx: Context, order: Order | None) -> None: ...
@orders.subscribe(group="g")
def context_by_name(order: Base, *, ctx: Context) -> None: ...
@orders.subscribe(group="g")
@jobs.worker
def protocol(order: HasId) -> str:
    return ""


@jobs.worker(concurrency=2)
def job_first(job: Job, order: Order) -> None: ...
@dicts.subscribe(group="g")
@dict_jobs.worker
def typed_dict(order: OrderDict) -> None: ...
@orders.subscribe(group="g", batch=5, batch_wait="1s")
def batch(orders: list[Order], ctx: BatchContext) -> None: ...
@orders.subscribe(group="g", batch=5)
def tombstones(orders: list[Order | None]) -> None: ...
@orders.subscribe(group="g", batch=5)
def bases(ctx: BatchContext, orders: Sequence[Base]) -> None: ...


class Billing:
    def __call__(self, order: Order) -> None: ...


def at_bank(bank: str, order: Order) -> None: ...
def anything(*values: Any) -> None: ...


assert_type(orders.subscribe(group="g")(Billing()), Billing)
assert_type(jobs.worker(Billing()), Billing)
orders.subscribe(group="g")(functools.partial(at_bank, bank="north"))
orders.subscribe(group="g")(lambda order, ctx: None)
orders.subscribe(group="g")(anything)
orders.subscribe(group="g")(list[Order]().append)

events = app.topic("events", key=str, value=Order | Invoice)
group = events.group("g", retry=Retry())


@group.on(Order)
@group.on(Invoice)
@group.on(None)
def several(event: Order | Invoice | None, ctx: Context) -> None:
    events.blocking.send(event, key="a")
    events.blocking.send("text")  # type: ignore[arg-type]


@group.on(Order)  # type: ignore[arg-type]
def other_event(event: Invoice) -> None: ...


async def keep_their_signatures() -> None:
    assert_type(await defaults(order=Order(1), dry_run=True), int)
    assert_type(protocol(order=Order(1)), str)


@orders.subscribe(group="g")  # type: ignore[arg-type]
def other(invoice: Invoice) -> None: ...
@orders.subscribe(group="g")  # type: ignore[arg-type]
async def other_with_context(invoice: Invoice, ctx: Context) -> None: ...
@orders.subscribe(group="g")  # type: ignore[arg-type]
def other_after_context(ctx: Context, order: OrderDict) -> None: ...
@orders.subscribe(group="g")  # type: ignore[arg-type]
def no_batch(orders: list[Order]) -> None: ...
@orders.subscribe(group="g", batch=5)  # type: ignore[arg-type]
def no_list(order: Order) -> None: ...
@orders.subscribe(group="g", batch=5)  # type: ignore[arg-type]
def other_list(invoices: list[Invoice]) -> None: ...
@jobs.worker  # type: ignore[arg-type]
def other_job(invoice: Invoice) -> None: ...
@jobs.worker(concurrency=2)  # type: ignore[arg-type]
def other_with_job(invoice: Invoice, job: Job) -> None: ...


orders.subscribe(group="g", sesion_timeout_ms=1)  # type: ignore[call-overload]
jobs.worker(concurency=2)  # type: ignore[call-overload]
