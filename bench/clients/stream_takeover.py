"""Kills the process that owns a task with many keys, and measures how long the next owner needs.

The time begins when the group has assigned the partition to the other process, because failure detection depends on the
session timeout. It ends when a consumer has the next result. Every count is checked.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from bench.clients import run
from redbroker import Admin, Connection, Consumer, Producer, TopicPartition

PAUSE_S = 0.01
SECONDS_MAX = 120.0


class Owner:
    """A process of the application."""

    def __init__(self, storage: str, output: Path) -> None:
        self.output = output
        about = json.dumps({"storage": storage, "job": "take-over"})
        with output.open("wb") as file:
            self.process = subprocess.Popen([sys.executable, "-m", "bench.clients.stream_app", about], stdout=file)

    def assigned(self) -> float:
        """The time of its last assignment, or 0."""
        return max(map(float, self.output.read_text().split()), default=0.0)


async def take_over(storage: str, keys: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    counts: Counter[bytes | None] = Counter()
    arrivals: list[float] = []

    async def receive() -> None:
        async for record in consumer:
            counts[record.key] += 1
            if json.loads(record.value) != counts[record.key]:
                raise AssertionError(f"{record.key!r} was counted as {record.value!r} after {counts[record.key] - 1}")
            arrivals.append(time.perf_counter())

    async def wait_for(results: int) -> None:
        while len(arrivals) < results:
            if receiver.done():
                receiver.result()
            await asyncio.sleep(PAUSE_S)

    with tempfile.TemporaryDirectory() as folder:
        async with Connection(storage) as connection, Admin(connection) as admin:
            for topic in ("orders", "results"):
                await admin.create_topic(topic, 1)
            apps = [Owner(storage, Path(folder) / name) for name in "ab"]
            try:
                async with (
                    asyncio.timeout(SECONDS_MAX),
                    Producer(connection) as producer,
                    Consumer(storage=connection) as consumer,
                ):
                    consumer.assign([TopicPartition("results", 0)])
                    await consumer.seek_to_beginning()
                    receiver = asyncio.create_task(receive())
                    for number in range(keys):
                        await producer.ready()
                        producer.send_nowait("orders", b"1", key=b"%d" % number)
                    await wait_for(keys)
                    owner, other = sorted(apps, key=Owner.assigned, reverse=True)
                    before = other.assigned()
                    owner.process.kill()
                    sent = keys
                    while (assigned := other.assigned()) == before:
                        await producer.send("orders", b"1", key=b"%d" % (sent * 7 % keys))
                        sent += 1
                        await asyncio.sleep(PAUSE_S)
                    await wait_for(sent)
                    receiver.cancel()
            finally:
                for app in apps:
                    app.process.kill()
                    app.process.wait()
    first = next(arrival for arrival in arrivals if arrival > assigned)
    return {"takeover_ms": (first - assigned) * 1e3}


if __name__ == "__main__":
    run(take_over)
