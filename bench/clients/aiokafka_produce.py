"""Produces batches with aiokafka, without keys and with acks=all, for comparison with the SDK.

aiokafka's `send` waits only for space in a batch, like `send_nowait` of the SDK. Batches can be as large as the SDK's.
Measures records per second, as `sdk_produce.py`.
"""

import time
from typing import Any

from aiokafka import AIOKafkaProducer

from bench.clients import create_topic, run

BATCH_BYTES = 262_144
LINGER_MS = 5


async def produce(bootstrap: str, records: int, record_bytes: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    create_topic(bootstrap, "bulk")
    value = b"x" * record_bytes
    warm_up = max(1_000, records // 100)
    producer = AIOKafkaProducer(
        bootstrap_servers=bootstrap, acks="all", linger_ms=LINGER_MS, max_batch_size=BATCH_BYTES
    )
    async with producer:
        for count in (warm_up, records):
            started = time.perf_counter()
            cpu = time.process_time()
            last = [await producer.send("bulk", value) for _ in range(count)][-1]
            await producer.flush()
            await last
            seconds = time.perf_counter() - started
            cpu_s = time.process_time() - cpu
    return {"records_per_s": records / seconds, "cpu_us": cpu_s / records * 1e6, "served": records + warm_up}


if __name__ == "__main__":
    run(produce)
