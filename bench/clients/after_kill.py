"""Compares the first records of a handler with `fast_recovery` after a kill with those after a regular stop.

A killed member leaves nothing but the metadata "open" in its commits. So that is stored, and no session has to expire.
There are several short turns. The first pair is the warm-up, and the result is the median of the others.
"""

import asyncio
import statistics
import time
from typing import Any

from bench.clients import run
from redbroker import Admin, Consumer, OffsetAndMetadata, Producer, RedBroker, TopicPartition
from redbroker.app.handlers.commit.commits import COUNTED_OFFSETS
from redbroker.app.handlers.commit.deliveries import OPEN

TURNS = 9
SECONDS_MAX = 120.0


async def time_backlog(storage: str, topic: str, metadata: str) -> float:
    """Store records and a commit with this metadata. Return the seconds from the first call to the last one."""
    results = f"{topic}-results"
    async with Admin(storage) as admin, Producer(storage) as producer:
        await admin.create_topic(topic, 1)
        await admin.create_topic(results, 1)
        for number in range(COUNTED_OFFSETS):
            producer.send_nowait(topic, b"%d" % number)
    partition = TopicPartition(topic, 0)
    async with Consumer(storage=storage, group_id=topic, enable_auto_commit=False) as consumer:
        consumer.assign([partition])
        await consumer.commit({partition: OffsetAndMetadata(0, metadata)})

    app = RedBroker(storage)
    calls_s: list[float] = []
    done = asyncio.Event()

    @app.topic(topic, value=int).subscribe(group=topic, exactly_once=True, to=results, dlq="dead", fast_recovery=True)
    async def handle(number: int) -> int:
        calls_s.append(time.perf_counter())
        if len(calls_s) == COUNTED_OFFSETS:
            done.set()
        return number

    async with app, asyncio.timeout(SECONDS_MAX):
        await done.wait()
    return calls_s[-1] - calls_s[0]


async def compare(storage: str) -> dict[str, Any]:
    """See the module."""
    ratios = []
    for turn in range(TURNS + 1):
        usual_s = await time_backlog(storage, f"stopped-{turn}", metadata="")
        after_kill_s = await time_backlog(storage, f"killed-{turn}", metadata=OPEN)
        ratios.append(usual_s / after_kill_s)
    return {"ratio": statistics.median(ratios[1:])}


if __name__ == "__main__":
    run(compare)
