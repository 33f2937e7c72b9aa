"""Fills many topics with orders, and traces one of them."""

import random
import time
from typing import Any

from bench.clients import run
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.trace.query import Query
from redbroker.admin.trace.search import Budget, open_search
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import value_or_raise
from redbroker.base.types import split_into_chunks
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.settings.config import Settings
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.records import Record, build_batch
from tests.support.any_release import open_engine

TOPICS = 50
PARTITIONS = 6
FIRST_ORDER = 100_000
APPENDS_AT_ONCE = 1_000
STEP = Budget(seconds=0.02)
"""Short, so that the end of the key's partitions is noticed in time."""


async def trace(storage: str, records: int, batch_records: int, codec: str = "none") -> dict[str, Any]:
    """Trace the oldest order, which is in each topic. Return the seconds until it is found, and until all is read."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        await fill_topics(engine, records // TOPICS, batch_records, codec)
        cluster = OverRedis(engine, ADMIN_EXTENSIONS)
        began_s = time.perf_counter()
        search = await open_search(cluster, Query(f"order-{FIRST_ORDER}"), may_read=cluster.is_readable)
        while search.can_step and len(search.found) < TOPICS:
            await search.step(STEP)
        found_s = time.perf_counter() - began_s
        while search.can_step:
            await search.step(STEP)
        finished_s = time.perf_counter() - began_s
    assert len(search.found) == TOPICS, search.progress
    return {"found_s": found_s, "finished_s": finished_s}


async def fill_topics(engine: Engine, order_count: int, batch_records: int, codec: str) -> None:
    """Append the same orders to each topic. An order has about 100 bytes of JSON, and a trace header."""
    draw = random.Random(1)
    first_ms = int(time.time() * 1_000) - order_count
    by_partition: list[list[Record]] = [[] for _ in range(PARTITIONS)]
    for index in range(order_count):
        key = b"order-%d" % (FIRST_ORDER + index)
        value = b'{"id":"%s","customer":"customer-%d","sku":"SKU-%d","quantity":1,"cents":%d,"country":"DE"}' % (
            key,
            *draw.sample(range(100_000), 3),
        )
        traceparent = f"00-{draw.randbytes(16).hex()}-{draw.randbytes(8).hex()}-01".encode()
        records = by_partition[choose_partition(key, PARTITIONS)]
        offset_in_batch = len(records) % batch_records
        records.append(Record(offset_in_batch, first_ms + index, key, value, [("traceparent", traceparent)]))
    batches = []
    for partition, records in enumerate(by_partition):
        batches += [(partition, build_batch(chunk, codec)) for chunk in split_into_chunks(records, batch_records)]
    for number in range(TOPICS):
        topic = await engine.topics.create(f"topic-{number}", PARTITIONS)
        for some_batches in split_into_chunks(batches, APPENDS_AT_ONCE):
            appends = [Append.of(topic, partition, batch) for partition, batch in some_batches]
            for result in await engine.log.append(appends, acks=1, timeout_ms=30_000):
                value_or_raise(result)


if __name__ == "__main__":
    run(trace)
