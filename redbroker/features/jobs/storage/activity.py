"""What the processes of a queue report to operators. `app/reporter.py` stores it, and `engine.activity` keeps it.

    functions  by member   JSON [[function, start of a period, first ms, succeeded, failed, total_s, longest_s], …]
    expired    by member   JSON [[function, start of a period, jobs that have expired], …]
    running    by member   JSON {process, jobs: {record: for how many ms it runs}}, the oldest ones
    errors     by record   why the last attempt of an unfinished job has failed
    limits     by member   JSON [[function, starts_max, span_ms, running_max, per_key_max], …], if it has limits.
                           "" is the queue. A row can lack a per_key_max of 0

A later version may add keys, and items at the end of a row. Kafka's clients report nothing.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.features.jobs.storage.limits import Limit

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

FUNCTIONS_MAX = 2_000
PERIOD_MS = 300_000
HOUR_MS = 3_600_000
RATE_MS_MIN = 60_000
"""A rate per minute is computed over at least a minute, so it never exceeds the number of attempts that were made."""


class Period(NamedTuple):
    """What one process reports about the attempts of one function that have ended within `PERIOD_MS` from `start_ms`.

    `first_ms` is about when the first of them ended. `total_s` and `longest_s` are their running times.
    """

    function: str
    start_ms: int
    first_ms: int
    succeeded: int = 0
    failed: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0


class Running(NamedTuple):
    """What a member runs: its host and process id, and for how many seconds each job runs, by `build_record_key`."""

    process: str
    jobs: dict[str, float]


@dataclass
class FunctionTotals:
    """The sums of the periods of one function. `recent` counts the attempts in the last two periods."""

    recent: int = 0
    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    total_s: float = 0
    longest_s: float = 0

    def add(self, period: Period, *, is_recent: bool) -> None:
        """Add the attempts of a period."""
        if is_recent:
            self.recent += period.succeeded + period.failed
        self.succeeded += period.succeeded
        self.failed += period.failed
        self.total_s += period.total_s
        self.longest_s = max(period.longest_s, self.longest_s)


def build_record_key(topic: Topic, partition: int, offset: int) -> str:
    """Return the key that identifies a job in the activity reports of a queue's processes.

    It contains the topic's id instead of its name, so a topic that is deleted and created again has other keys.
    """
    return f"{topic.hex.decode()[:12]}:{partition}@{offset}"


async def load_function_stats(engine: Engine, queue: str) -> list[dict[str, Any]]:
    """Load the reports of all processes, and return a row for each function with its attempts of the last hour.

    `per_minute` is the rate of the last five to ten minutes. In the first minute, it is the number of attempts so far.
    """
    now_ms = await engine.activity.now_ms(queue)
    first_attempt_ms = now_ms
    # Processes count attempts in periods of five minutes. The rate uses the current period and the one before.
    previous_period_ms = now_ms - now_ms % PERIOD_MS - PERIOD_MS
    cutoff_ms = now_ms - HOUR_MS - PERIOD_MS
    totals_by_function = defaultdict[str, FunctionTotals](FunctionTotals)
    reports = await engine.activity.read(queue, "functions")
    for report in reports.values():
        if len(totals_by_function) > FUNCTIONS_MAX:
            log.warning("Queue %r has more than %d functions, so some attempts are not counted", queue, FUNCTIONS_MAX)
            break
        await asyncio.sleep(0)  # reports can be large, so let other tasks run
        for row in orjson.loads(report.text):
            period = Period(*row[: len(Period._fields)])  # a later version may have added items
            if period.start_ms > cutoff_ms:
                first_attempt_ms = min(first_attempt_ms, period.first_ms)
                totals_by_function[period.function].add(period, is_recent=period.start_ms >= previous_period_ms)
    for function, count in (await _load_expired_counts(engine, queue, cutoff_ms)).items():
        totals_by_function[function].expired = count
    rate_start_ms = max(previous_period_ms, first_attempt_ms)
    minutes = max(RATE_MS_MIN, now_ms - rate_start_ms) / 60_000
    return [
        {
            "function": name,
            "per_minute": totals.recent / minutes,
            "succeeded": totals.succeeded,
            "failed": totals.failed,
            "expired": totals.expired,
            "mean_s": totals.total_s / max(1, totals.succeeded + totals.failed),
            "longest_s": totals.longest_s,
        }
        for name, totals in sorted(totals_by_function.items())
    ]


async def _load_expired_counts(engine: Engine, queue: str, cutoff_ms: int) -> Counter[str]:
    """Load how many jobs of each function have expired in the periods that begin after `cutoff_ms`."""
    counts = Counter[str]()
    reports = await engine.activity.read(queue, "expired")
    for report in reports.values():
        if len(counts) > FUNCTIONS_MAX:
            break
        await asyncio.sleep(0)  # reports can be large, so let other tasks run
        for function, start_ms, count, *_ in orjson.loads(report.text):
            if start_ms > cutoff_ms:
                counts[function] += count
    return counts


async def load_running_jobs(engine: Engine, queue: str, members: Iterable[str]) -> dict[str, Running]:
    """Load which jobs these members have last reported as running, by member id.

    Pass only members that have locked jobs now. Other members may have died, and their reports may be out of date.
    """
    reports = await engine.activity.read(queue, "running", list(members))
    if not reports:
        return {}
    now_ms = await engine.activity.now_ms(queue)
    running = dict[str, Running]()
    for member_id, (reported_ms, encoded) in reports.items():
        await asyncio.sleep(0)  # reports can be large, so let other tasks run
        report = orjson.loads(encoded)
        report_age_ms = now_ms - reported_ms
        durations_s = {key: max(0, report_age_ms + duration_ms) / 1000 for key, duration_ms in report["jobs"].items()}
        running[member_id] = Running(report["process"], durations_s)
    return running


async def load_member_limits(engine: Engine, queue: str, members: Iterable[str]) -> list[dict[str, Limit]]:
    """Load the limits by function of each of these members that has reported some."""
    reports = await engine.activity.read(queue, "limits", list(members))
    member_limits = []
    for report in reports.values():
        await asyncio.sleep(0)  # reports can be large, so let other tasks run
        rows = orjson.loads(report.text)
        member_limits.append({function: Limit(*numbers[: len(Limit._fields)]) for function, *numbers in rows})
    return member_limits
