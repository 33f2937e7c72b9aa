"""What the processes of a queue report to operators. `app/jobs/reporter.py` stores it, and `engine.activity` keeps it.

    functions  by member   JSON [[function, start of a period, first ms, succeeded, failed, total_s, longest_s], …]
    running    by member   JSON {process, jobs: {record: for how many ms it runs}}, the oldest ones
    errors     by record   why the last attempt of an unfinished job has failed

A later version may add keys, and items at the end of a row. Kafka's clients and the SDK up to 0.7 report nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

FUNCTIONS_MAX = 2_000
PERIOD_MS = 300_000
HOUR_MS = 3_600_000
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
    first_ms = now_ms = await engine.activity.now_ms(queue)
    recent_ms = now_ms - now_ms % PERIOD_MS - PERIOD_MS
    sums = defaultdict[str, defaultdict[str, float]](lambda: defaultdict(int))
    for report in (await engine.activity.read(queue, "functions")).values():
        if len(sums) > FUNCTIONS_MAX:
            log.warning("Queue %r has more than %d functions, so some attempts are not counted", queue, FUNCTIONS_MAX)
            break
        await asyncio.sleep(0)
        for row in orjson.loads(report.text):
            if (each := Period(*row[: len(Period._fields)])).start_ms > now_ms - HOUR_MS - PERIOD_MS:
                first_ms = min(first_ms, each.first_ms)
                total = sums[each.function]
                total["recent"] += each.succeeded + each.failed if each.start_ms >= recent_ms else 0
                total["succeeded"] += each.succeeded
                total["failed"] += each.failed
                total["seconds"] += each.total_s
                total["longest_s"] = max(each.longest_s, total["longest_s"])
    minutes = max(RATE_MS_MIN, now_ms - max(recent_ms, first_ms)) / 60_000
    return [
        {
            "function": name,
            "per_minute": total["recent"] / minutes,
            "succeeded": total["succeeded"],
            "failed": total["failed"],
            "mean_s": total["seconds"] / (total["succeeded"] + total["failed"]),
            "longest_s": total["longest_s"],
        }
        for name, total in sorted(sums.items())
    ]


async def running_of(engine: Engine, queue: str, members: Iterable[str]) -> dict[str, Running]:
    """What these members have last said that they run. Name only those that hold locks: others may be dead."""
    found = await engine.activity.read(queue, "running", list(members))
    now_ms = await engine.activity.now_ms(queue) if found else 0
    running = dict[str, Running]()
    for member, (time_ms, text) in found.items():
        await asyncio.sleep(0)
        report = orjson.loads(text)
        jobs = {key: max(0, now_ms - time_ms + ms) / 1000 for key, ms in report["jobs"].items()}
        running[member] = Running(report["process"], jobs)
    return running
