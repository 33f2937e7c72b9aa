"""Runs two kinds of appends alternately, and computes how much slower the first one is.

There are many short turns, so that other work on the machine affects both in the same way. The first pair is the
warm-up. `cost` (time) and `cost_in_cpu` (CPU time of engine and master) are medians of the pairs, in percent.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from bench.clients import PARTITIONS
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.storage import parse_info

TURNS = 40


class Cost(NamedTuple):
    """The time and CPU time per append in one turn, in seconds, and the number of appends."""

    time_s: float
    cpu_s: float
    appends: int


async def turn(engine: Engine, topic: Topic, callers: int, seconds: float, batch: bytes, acks: int) -> Cost:
    """Run callers that append one batch after another."""
    done = 0
    ends = time.perf_counter() + seconds

    async def caller(partition: int) -> None:
        nonlocal done
        entries = [Append.of(topic, partition, batch)]
        while time.perf_counter() < ends:
            (answer,) = await engine.log.append(entries, acks=acks, timeout_ms=30_000)
            if not isinstance(answer, Appended):
                raise answer
            done += 1

    began, cpu = time.perf_counter(), await cpu_seconds(engine)
    await asyncio.gather(*(caller(number % PARTITIONS) for number in range(callers)))
    return Cost((time.perf_counter() - began) / done, (await cpu_seconds(engine) - cpu) / done, done)


async def cpu_seconds(engine: Engine) -> float:
    """The CPU time of this process and of the master."""
    (call,) = engine.storage.each_master("INFO", "cpu").values()
    info = parse_info(await call)
    return time.process_time() + float(info["used_cpu_user"]) + float(info["used_cpu_sys"])


async def compare(first: Callable[[], Awaitable[Cost]], second: Callable[[], Awaitable[Cost]]) -> dict[str, Any]:
    """Run all turns. The order changes each time."""
    served, times, cpus, cpu = 0, [], [], time.process_time()
    for number in range(TURNS + 1):
        if number % 2:
            slow, fast = await first(), await second()
        else:
            fast, slow = await second(), await first()
        served += slow.appends + fast.appends
        if number:
            times.append(slow.time_s / fast.time_s)
            cpus.append(slow.cpu_s / fast.cpu_s)
    return {
        "cost": (statistics.median(times) - 1) * 100, "cost_in_cpu": (statistics.median(cpus) - 1) * 100,
        "cpu_us": (time.process_time() - cpu) / served * 1e6, "served": served,
    }  # fmt: skip
