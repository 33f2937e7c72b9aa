"""mypy and pyright report a wrong key, value or result if a topic is passed instead of its name."""

from dataclasses import dataclass
from typing import assert_type

from redbroker import BatchContext, Context, RedBroker


@dataclass
class Order:
    id: int


@dataclass
class Invoice:
    number: int


class Reminder(Invoice): ...


app = RedBroker()
orders = app.topic("orders", key=str, value=Order)
invoices = app.topic("invoices", key=str, value=Invoice)


async def send_in_handler(order: Order, ctx: Context, batch_ctx: BatchContext) -> None:
    await ctx.send(invoices, Invoice(1), key="ann")
    await ctx.send(invoices, Reminder(1), key=ctx.key)
    await ctx.send(invoices, None, key="ann")
    await ctx.send("invoices", order, key=1)
    await ctx.send("invoices", [])
    await ctx.send(invoices, order)  # type: ignore[misc]
    await ctx.send(invoices, Invoice(1), key=1)  # type: ignore[misc]
    await batch_ctx.send(invoices, order)  # type: ignore[misc]
    ctx.blocking.send(invoices, Invoice(1))
    ctx.blocking.send("invoices", order)
    ctx.blocking.send(invoices, order)  # type: ignore[misc]


async def send_in_test() -> None:
    await app.send(orders, Order(1))
    await app.send(orders, Invoice(1))  # type: ignore[misc]
    async with app.test() as t:
        await t.send(orders, Order(1), key="ann")
        await t.send("orders", Invoice(1))
        await t.send(orders, Invoice(1))  # type: ignore[misc]
        await t.sent(invoices)
    with app.test() as blocking_t:
        blocking_t.send(orders, Order(1), key="ann")
        blocking_t.send(orders, Invoice(1))  # type: ignore[misc]


@orders.subscribe(group="g", to=invoices)
async def bill(order: Order, ctx: Context) -> Invoice | None: ...
@orders.subscribe(group="g", to=invoices, exactly_once=True)
def remind(order: Order) -> Reminder:
    return Reminder(order.id)


@orders.subscribe(group="g", to=invoices, batch=5)
async def bill_all(orders: list[Order]) -> list[Invoice] | None: ...
@orders.subscribe(group="g", to="invoices")
def unchecked(order: Order) -> Order | None: ...


assert_type(remind(Order(1)), Reminder)
orders.group("g", to=invoices)


@orders.subscribe(group="g", to=invoices)  # type: ignore[arg-type]
async def wrong_result(order: Order) -> Order | None: ...
@orders.subscribe(group="g", to=invoices)  # type: ignore[arg-type]
def wrong_result_without_async(order: Order) -> Order | None: ...
@orders.subscribe(group="g", to=invoices)  # type: ignore[arg-type]
def wrong_value(invoice: Invoice) -> Invoice | None: ...
@orders.subscribe(group="g", to=invoices, batch=5)  # type: ignore[arg-type]
def wrong_results(orders: list[Order]) -> list[Order] | None: ...
@orders.subscribe(group="g", to=invoices, batch=5)  # type: ignore[arg-type]
def no_list(orders: list[Order]) -> Invoice | None: ...
