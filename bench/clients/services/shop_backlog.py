"""The rate of a running `bench.shop` on a backlog, in turns with a loop that has only its inserts."""

import asyncio
import gc
import inspect
import itertools
import statistics
import time
from importlib import import_module
from typing import Any

import psycopg

from bench.clients import run
from bench.shop.topics import PARTITIONS, Event
from redbroker import Consumer, Producer

TURNS = 5
EVENTS = 600
LOOP_EVENTS = 120
FIRST_LOOP_ID = 1_000_000
LOOK_S = 0.02
LAST_INVOICE = "SELECT last_value FROM invoices_id_seq"
BILLED_ORDERS = f"SELECT order_id FROM invoices WHERE order_id < {FIRST_LOOP_ID} ORDER BY order_id"

first_loop_ids = itertools.count(FIRST_LOOP_ID, LOOP_EVENTS)


async def measure_loop(shop: Any, concurrency: int) -> float:
    """Return the transactions per second without RedBroker."""
    first_id = next(first_loop_ids)
    loops = []
    for number in range(concurrency):
        order_ids = range(first_id + number, first_id + LOOP_EVENTS, concurrency)
        if inspect.iscoroutinefunction(shop.bill_without_broker):
            loops.append(shop.bill_without_broker(order_ids))
        else:
            loops.append(asyncio.to_thread(shop.bill_without_broker, order_ids))
    began_s = time.perf_counter()
    await asyncio.gather(*loops)
    return LOOP_EVENTS / (time.perf_counter() - began_s)


async def measure_service(producer: Producer, db: Any, order_ids: range) -> float:
    """Send orders, and return how many the service bills per second. Then wait until the relay has sent the rest."""
    last_invoice = load_value(db, LAST_INVOICE) + len(order_ids)
    sends = []
    for order_id in order_ids:
        value = Event(order_id=order_id).model_dump_json()
        sends.append(producer.send("orders", value, key=f"customer-{order_id % 300}", partition=order_id % PARTITIONS))
    await asyncio.gather(*sends)
    left_count = last_invoice - load_value(db, LAST_INVOICE)
    began_s = time.perf_counter()
    await wait_for(db, f"SELECT ({LAST_INVOICE}) >= {last_invoice}")
    rate = left_count / (time.perf_counter() - began_s)
    assert load_value(db, "SELECT count(*) FROM redbroker_outbox") < EVENTS / 5, "the relay does not keep up"
    await wait_for(db, "SELECT count(*) = 0 FROM redbroker_outbox")
    return rate


def load_value(db: Any, sql: str) -> Any:
    return db.execute(sql).fetchone()[0]


async def wait_for(db: Any, sql: str) -> None:
    while not load_value(db, sql):  # noqa: ASYNC110 - another process changes it
        await asyncio.sleep(LOOK_S)


async def check_results(db: Any, order_count: int) -> None:
    """Return when each order has its event. Raises unless it has exactly one invoice."""
    missing_ids = set(range(order_count))
    async with Consumer("invoices", auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            missing_ids.discard(Event.model_validate_json(record.value).order_id)
            if not missing_ids:
                break
    assert [order_id for (order_id,) in db.execute(BILLED_ORDERS)] == list(range(order_count))


async def measure(library: str, direct_url: str) -> dict[str, float]:
    """Return the medians of all turns but the first. `direct_url` leads to the database without a delay."""
    shop = import_module(f"bench.shop.with_{library}")
    turns = []
    with psycopg.connect(direct_url, autocommit=True) as db:
        async with Producer() as producer:
            gc.freeze()  # as the service does
            for number in range(1 + TURNS):
                concurrent_rate = await measure_loop(shop, concurrency=PARTITIONS)
                loop_rate = await measure_loop(shop, concurrency=1)
                rate = await measure_service(producer, db, range(number * EVENTS, (number + 1) * EVENTS))
                turns.append({"rate": rate, "ratio": rate / loop_rate, "floor": concurrent_rate / loop_rate})
        await check_results(db, order_count=len(turns) * EVENTS)
    return {name: statistics.median(turn[name] for turn in turns[1:]) for name in turns[0]}


if __name__ == "__main__":
    run(lambda **arguments: asyncio.run(measure(**arguments)))  # as `app.run`, without uvloop
