"""The outbox on PostgreSQL with asyncpg, up to a handler in the same process: a backlog, and then single events."""

import asyncio
import json
import random
import statistics
import sys
import time

import sqlalchemy as sa
import uvloop
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import RedBroker, outbox_tables

KEYS = 1_000
PAUSE_S_MAX = 0.02


async def measure(storage: str, database: str, backlog: int, paced: int) -> dict[str, float]:
    """The rate includes the start of the app, but not `add`. The latency includes the commit, with fsync."""
    app = RedBroker(storage)
    engine = create_async_engine(database)
    metadata = sa.MetaData()
    orders = app.topic("orders", key=str, value=dict, partitions=4)
    outbox = app.outbox(engine)
    committed_s = dict[int, float]()
    handled_s = dict[int, float]()
    done = asyncio.Semaphore(0)

    @orders.subscribe(group="billing", auto_offset_reset="earliest")
    async def handle(order: dict) -> None:
        handled_s[order["id"]] = time.perf_counter()
        if len(handled_s) in (backlog, backlog + paced):
            done.release()

    async def commit(*numbers: int) -> None:
        async with engine.begin() as db:
            for number in numbers:
                await outbox.add(db, orders, {"id": number, "text": "x" * 100}, key=str(number % KEYS))
            committed_s[numbers[0]] = time.perf_counter()

    outbox_tables(metadata)
    async with engine.begin() as db:
        await db.run_sync(metadata.create_all)
    await commit(*range(backlog))
    began_s = time.perf_counter()
    singles = range(backlog, backlog + paced)
    async with app:
        await done.acquire()
        rate = backlog / (time.perf_counter() - began_s)
        for number in singles:
            await asyncio.sleep(random.uniform(0, PAUSE_S_MAX))
            await commit(number)
        await done.acquire()
    await engine.dispose()
    latencies_ms = [1000 * (handled_s[each] - committed_s[each]) for each in singles]
    return {"outbox_events": rate, "outbox_p99": statistics.quantiles(latencies_ms, n=100)[-1]}


if __name__ == "__main__":
    print(json.dumps(uvloop.run(measure(**json.loads(sys.argv[1])))))
