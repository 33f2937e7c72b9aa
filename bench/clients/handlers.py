"""Measures how many stored orders an app handles per second, one by one or in batches.

Both handlers do the same for each order, and nothing per call. So batches save only the work of the SDK.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import Any

import orjson

from bench.clients import PARTITIONS, run
from redbroker import Admin, Producer, RedBroker

SECONDS_MAX = 120.0


@dataclass
class Order:
    """The value of a record."""

    id: int
    customer: str
    cents: int


async def handlers(storage: str, topic: str, count: int, batch: int | None) -> dict[str, Any]:
    """Store the orders, then handle them. The time begins with the first call."""
    async with Admin(storage) as admin, Producer(storage) as producer:
        await admin.create_topic(topic, PARTITIONS)
        for number in range(count):
            customer = f"u{number % 1_000:03}"
            value = orjson.dumps(Order(number, customer, number % 10_000))
            producer.send_nowait(topic, value, key=customer.encode())
            if number % 10_000 == 0:
                await producer.flush()

    app = RedBroker(storage)
    cents = dict[int, int]()
    done = asyncio.Event()
    times: list[tuple[float, float]] = []

    def note(order: Order) -> None:
        cents[order.id] = order.cents
        if len(cents) in (1, count):
            times.append((time.perf_counter(), time.process_time()))
            if len(cents) == count:
                done.set()

    async def handle(order: Order) -> None:
        note(order)

    async def handle_all(orders: list[Order]) -> None:
        for order in orders:
            note(order)

    orders = app.topic(topic, key=str, value=Order)
    if batch is None:
        orders.subscribe(group=topic, dlq="dead")(handle)
    else:
        orders.subscribe(group=topic, dlq="dead", batch=batch)(handle_all)
    async with app, asyncio.timeout(SECONDS_MAX):
        await done.wait()
    (began, cpu_before), (ended, cpu_after) = times
    return {"records_per_s": count / (ended - began), "cpu_us": (cpu_after - cpu_before) / count * 1e6, "served": count}


if __name__ == "__main__":
    run(handlers)
