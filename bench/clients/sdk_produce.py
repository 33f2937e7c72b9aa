"""Produces batches with the SDK, without keys and with acks=all.

Measures records per second from the first call to the end of flush, after a warm-up. At the end, all records must be
stored.
"""

import time
from typing import Any

from bench.clients import PARTITIONS, run
from redbroker import Admin, Connection, Producer
from redbroker.client.errors import BufferFullError


async def send(producer: Producer, value: bytes, records: int) -> None:
    """Send `records` records with the same value. Waits while the producer's buffer is full."""
    send_nowait = producer.send_nowait
    for _ in range(records):
        try:
            send_nowait("bulk", value)
        except BufferFullError:
            await producer.ready()
            send_nowait("bulk", value)
    await producer.flush()


async def produce(storage: str, records: int, record_bytes: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    value = b"x" * record_bytes
    warm_up = max(1_000, records // 100)
    async with (
        Connection(storage) as connection,
        Admin(connection) as admin,
        Producer(connection, compression="none") as producer,
    ):
        await admin.create_topic("bulk", PARTITIONS)
        await send(producer, value, warm_up)
        started = time.perf_counter()
        cpu = time.process_time()
        await send(producer, value, records)
        seconds = time.perf_counter() - started
        cpu_s = time.process_time() - cpu
        stored = sum(each.end for each in (await admin.describe_topic("bulk")).partitions)
    if stored != records + warm_up:
        raise AssertionError(f"{records + warm_up} records sent, {stored} stored")
    return {"records_per_s": records / seconds, "cpu_us": cpu_s / records * 1e6, "served": stored}


if __name__ == "__main__":
    run(produce)
