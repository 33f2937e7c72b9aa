"""Measures how many orders an app sends per second, and then handles: as Avro in the topic `avro`, or else as JSON."""

import asyncio
import time
from dataclasses import dataclass
from typing import Any

from bench.clients import PARTITIONS, run
from redbroker import Avro, RedBroker

SEND_AT_ONCE = 500
SECONDS_MAX = 120.0
FIELDS = {"id": "long", "customer": "string", "cents": "long", "country": "string", "paid": "boolean"}
ORDER = {"type": "record", "name": "Order", "fields": [{"name": name, "type": kind} for name, kind in FIELDS.items()]}


@dataclass
class Order:
    """The value of a record."""

    id: int
    customer: str
    cents: int
    country: str
    paid: bool


async def schemas(storage: str, topic: str, count: int) -> dict[str, Any]:
    """Send all orders, then handle them. The time of handling begins with the first call."""
    app = RedBroker(storage, schema_registry_url="mock://bench")
    done = asyncio.Event()
    handled = 0
    schema = Avro(ORDER) if topic == "avro" else None
    orders = app.topic(topic, key=str, value=Order, value_schema=schema, partitions=PARTITIONS)
    times: dict[str, list[float]] = {"send": [], "handle": []}

    @orders.subscribe(group=topic)
    async def handle(order: Order) -> None:
        nonlocal handled
        handled += 1
        if handled in (1, count):
            times["handle"].append(time.perf_counter())
        if handled == count:
            done.set()

    async with app.sending():
        await orders.register_schemas()
        times["send"].append(time.perf_counter())
        for first in range(0, count, SEND_AT_ONCE):
            some = [Order(n, f"u{n % 1_000:03}", n % 10_000, "DE", True) for n in range(count)[first:][:SEND_AT_ONCE]]
            await asyncio.gather(*(orders.send(each, key=each.customer) for each in some))
        times["send"].append(time.perf_counter())
    async with app, asyncio.timeout(SECONDS_MAX):
        await done.wait()
    return {way: count / (ended - began) for way, (began, ended) in times.items()}


if __name__ == "__main__":
    run(schemas)
