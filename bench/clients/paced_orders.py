"""Measures the time from sending an order to reading its committed result, both with the SDK."""

import asyncio
import time

from bench.clients import PARTITIONS, percentile
from bench.clients.orders import CLOSING, closing_order
from redbroker import Consumer, Producer, TopicPartition

RATE = 100
WARM_UP = 20
SECONDS_MAX = 60.0


async def median_ms(storage: str, count: int, offsets: list[int]) -> float:
    """Send orders at a steady rate, with keys that the check ignores. `offsets`: where the results end now."""
    sent_s = dict[bytes, float]()
    times_ms = list[float]()
    value = closing_order().value

    async def send(producer: Producer) -> None:
        began = time.perf_counter()
        for number in range(WARM_UP + count):
            await asyncio.sleep(began + number / RATE - time.perf_counter())
            key = f"{CLOSING}-{number}".encode()
            sent_s[key] = time.perf_counter()
            await producer.send("orders", value, key=key)

    async with Producer(storage) as producer, Consumer(storage=storage, isolation_level="read_committed") as consumer:
        partitions = [TopicPartition("results", number) for number in range(PARTITIONS)]
        consumer.assign(partitions)
        for partition, offset in zip(partitions, offsets, strict=True):
            await consumer.seek(partition, offset)
        async with asyncio.timeout(SECONDS_MAX), asyncio.TaskGroup() as tasks:
            tasks.create_task(send(producer))
            async for record in consumer:
                if record.key in sent_s:
                    times_ms.append((time.perf_counter() - sent_s.pop(record.key)) * 1e3)
                if len(times_ms) == WARM_UP + count:
                    break
    return percentile(times_ms[WARM_UP:], 0.5)
