"""What the processes of a queue report to operators. `app/jobs/reporter.py` stores it, and `engine.activity` keeps it.

    functions  by member   JSON [[function, start of a period, first ms, succeeded, failed, total_s, longest_s], …]
    running    by member   JSON {process, jobs: {record: for how many ms it runs}}, the oldest ones
    errors     by record   why the last attempt of an unfinished job has failed

A later version may add keys, and items at the end of a row. Kafka's clients and the SDK up to 0.7 report nothing.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

PERIOD_MS, HOUR_MS = 300_000, 3_600_000
RATE_MS_MIN = 10_000


class Period(NamedTuple):
    """The attempts of a function that have ended in one process in `PERIOD_MS`, the first ones at about `first_ms`."""

    function: str
    start_ms: int
    first_ms: int
    succeeded: int = 0
    failed: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0


class Running(NamedTuple):
    """What a member runs: its host and process id, and for how many seconds each job runs, by `record_key`."""

    process: str
    jobs: dict[str, float]


def record_key(topic: Topic, number: int, offset: int) -> str:
    """The name of a job's record here. A topic that is created again has other ones."""
    return f"{topic.hex.decode()[:12]}:{number}@{offset}"


async def functions_of(engine: Engine, queue: str) -> list[dict[str, Any]]:
    """The attempts of the last hour by function. `per_minute` is for the last five to ten minutes."""
    now_ms, periods = await engine.activity.now_ms(queue), defaultdict[str, list[Period]](list)
    for report in (await engine.activity.read(queue, "functions")).values():
        await asyncio.sleep(0)
        for row in orjson.loads(report.text):
            if (each := Period(*row[: len(Period._fields)])).start_ms > now_ms - HOUR_MS - PERIOD_MS:
                periods[each.function].append(each)
    recent_ms = now_ms - now_ms % PERIOD_MS - PERIOD_MS
    first_ms = min((each.first_ms for some in periods.values() for each in some), default=now_ms)
    minutes = max(RATE_MS_MIN, now_ms - max(recent_ms, first_ms)) / 60_000
    return [
        {
            "function": name,
            "per_minute": sum(each.succeeded + each.failed for each in some if each.start_ms >= recent_ms) / minutes,
            "succeeded": sum(each.succeeded for each in some),
            "failed": sum(each.failed for each in some),
            "mean_s": sum(each.total_s for each in some) / sum(each.succeeded + each.failed for each in some),
            "longest_s": max(each.longest_s for each in some),
        }
        for name, some in sorted(periods.items())
    ]


async def running_of(engine: Engine, queue: str, members: Iterable[str]) -> dict[str, Running]:
    """What these members have last said that they run. Name only those that hold locks: others may be dead."""
    found = await engine.activity.read(queue, "running", list(members))
    now_ms, running = await engine.activity.now_ms(queue) if found else 0, dict[str, Running]()
    for member, (time_ms, text) in found.items():
        report = orjson.loads(text)
        jobs = {key: max(0, now_ms - time_ms + ms) / 1000 for key, ms in report["jobs"].items()}
        running[member] = Running(report["process"], jobs)
    return running
