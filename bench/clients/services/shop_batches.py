"""The rate of a running `bench.shop.with_batches` on a backlog, in turns with a transaction for each event."""

import asyncio
import gc
import statistics
import time
from collections.abc import Callable
from typing import Any

import psycopg

from bench.clients import run
from bench.clients.services.shop_backlog import LAST_INVOICE, check_results, first_loop_ids, load_value, wait_for
from bench.shop import with_batches as shop
from bench.shop.topics import PARTITIONS, Event
from redbroker import Producer

TURNS = 5
EVENTS = 6_000
LOOP_ROUNDS = 5
WORK = {"insert": ("orders", shop.bill), "change": ("charged-orders", shop.charge)}


def measure_loop(work: Callable[..., None]) -> float:
    """Return the transactions per second without RedBroker."""
    first_ids = [next(first_loop_ids) for _ in range(LOOP_ROUNDS + 1)]
    order_ids = range(first_ids[0], first_ids[-1])
    began_s = time.perf_counter()
    shop.run_without_broker(work, order_ids)
    return len(order_ids) / (time.perf_counter() - began_s)


async def measure_service(producer: Producer, db: Any, topic: str, order_ids: range) -> float:
    """Send orders. Return how many the service handles per second, until its relay has sent all their events."""
    last_invoice = load_value(db, LAST_INVOICE) + len(order_ids)
    with db.transaction():
        db.execute("LOCK TABLE redbroker_inbox")  # the service waits until the backlog is complete
        sends = []
        for order_id in order_ids:
            value = Event(order_id=order_id).model_dump_json()
            key = f"customer-{order_id % shop.CUSTOMERS}"
            sends.append(producer.send(topic, value, key=key, partition=order_id % PARTITIONS))
        await asyncio.gather(*sends)
    began_s = time.perf_counter()
    await wait_for(db, f"SELECT EXISTS (SELECT FROM invoices WHERE id = {last_invoice})")
    await wait_for(db, f"SELECT count(*) = {len(order_ids)} FROM invoices WHERE id > {last_invoice - len(order_ids)}")
    await wait_for(db, "SELECT max(id) IS NULL FROM redbroker_outbox")
    return len(order_ids) / (time.perf_counter() - began_s)


async def measure(direct_url: str) -> dict[str, float]:
    """Return the medians of all turns but the first."""
    turns = []
    order_count = 0
    with psycopg.connect(direct_url, autocommit=True) as db:
        db.execute(f"INSERT INTO customers (id, cents) SELECT generate_series(0, {shop.CUSTOMERS - 1}), 0")
        async with Producer() as producer:
            gc.freeze()  # as the service does
            for _ in range(1 + TURNS):
                figures = {}
                for name, (topic, work) in WORK.items():
                    loop_rate = measure_loop(work)
                    rate = await measure_service(producer, db, topic, range(order_count, order_count + EVENTS))
                    order_count += EVENTS
                    figures |= {f"{name}_rate": rate, f"{name}_ratio": rate / loop_rate}
                turns.append(figures)
        await check_results(db, order_count)
    return {name: statistics.median(turn[name] for turn in turns[1:]) for name in turns[0]}


if __name__ == "__main__":
    run(lambda **arguments: asyncio.run(measure(**arguments)))  # as `app.run`, without uvloop
