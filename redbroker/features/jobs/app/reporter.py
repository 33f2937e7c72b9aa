"""Reports the attempts and the limits of a process to operators: see `redbroker/features/jobs/storage/activity.py`.

A job only adds to numbers in memory. While there are jobs, what has changed is stored every few seconds.
"""

import asyncio
import heapq
import logging
import os
import socket
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.app.calls.chain import DURATION_BOUNDS_S
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat, repeat_after
from redbroker.features.jobs.app.locked_partition import LockedJob
from redbroker.features.jobs.storage.activity import HOUR_MS, PERIOD_MS, Period, build_record_key
from redbroker.features.jobs.storage.limits import NO_LIMIT, Limit

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.features.jobs.app.work import Work
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)

REPORT_INTERVAL_S = 2.0
"""How often changes are stored."""
REFRESH_INTERVAL_S = 60.0
"""How often the running jobs are stored again if they are still the same."""
LIMITS_INTERVAL_S = 15.0
"""How often the limits are stored again, because a failover may lose them."""
NO_ERROR = ""
"""For `note_error`: delete the error of a job, because it is finished."""
RUNNING_MAX = 200
ERRORS_MAX = 1_000
ERROR_CHARACTERS = 300


class Totals(NamedTuple):
    """How many attempts have succeeded and failed, and how long all of them took."""

    succeeded: int
    failed: int
    total_s: float


class Attempts:
    """Statistics of the attempts of one function that have ended in this process.

    `durations` is their histogram. `longest_s` covers only the time since the last report.
    """

    __slots__ = ("durations", "failed", "longest_s", "total_s")

    def __init__(self) -> None:
        self.durations = [0] * (len(DURATION_BOUNDS_S) + 1)
        self.failed = 0
        self.total_s = 0.0
        self.longest_s = 0.0

    def add(self, duration_s: float, *, failed: bool = False) -> None:
        """Count an attempt that has ended."""
        self.durations[bisect_left(DURATION_BOUNDS_S, duration_s)] += 1
        if failed:
            self.failed += 1
        self.total_s += duration_s
        if duration_s > self.longest_s:
            self.longest_s = duration_s

    @property
    def totals(self) -> Totals:
        """The totals since the start."""
        succeeded = sum(self.durations) - self.failed
        return Totals(succeeded, self.failed, self.total_s)


class Reporter:
    """Reports on one queue. `running` are the jobs that run, and `is_busy` says whether the process has locked any."""

    def __init__(
        self,
        store: QueueStore,
        clock: Clock,
        queue: str,
        member_id: str,
        functions: Iterable[str],
        running: Collection[Work],
        is_busy: Callable[[], bool],
    ) -> None:
        self._store = store
        self._clock = clock
        self._queue = queue
        self._member_id = member_id
        self._running = running
        self._is_busy = is_busy
        self.stats_by_function = {name: Attempts() for name in functions}
        self.has_activity = asyncio.Event()
        """Set it when jobs were locked. That starts the reports."""
        self._counted_totals = {name: stats.totals for name, stats in self.stats_by_function.items()}
        self._periods = dict[tuple[str, int], Period]()
        self._has_unstored_counts = False
        self._expired_counts = Counter[tuple[str, int]]()  # by function, and start of the period
        self._reported_expired_rows = list[tuple[str, int, int]]()
        self._errors = dict[str, bytes]()
        self._reported_jobs = set[tuple[str, float]]()
        self._reported_s = 0.0
        self._active_since_ms = clock.now_ms()

    def describe_functions(self) -> list[dict[str, Any]]:
        """Return the statistics of each function since the start, for `RedBroker.health`.

        `durations` has a count for each of `DURATION_BOUNDS_S`, and then one for the longer attempts.
        """
        return [
            {"function": name, "durations": list(stats.durations), **stats.totals._asdict()}
            for name, stats in self.stats_by_function.items()
        ]

    def note_error(self, job: LockedJob, error: str) -> None:
        """Remember why a job is not finished, so that the next report shows it to operators.

        With `NO_ERROR`, the next report deletes the job's earlier error. At most `ERRORS_MAX` errors are remembered.
        """
        if len(self._errors) < ERRORS_MAX:
            self._errors[build_job_key(job)] = error[:ERROR_CHARACTERS].encode(errors="replace")

    def note_expired(self, function: str, count: int = 1) -> None:
        """Count jobs or requests that have expired, for the next report."""
        now_ms = self._clock.now_ms()
        self._expired_counts[function, now_ms - now_ms % PERIOD_MS] += count

    async def run(self) -> None:
        """Report regularly while the process has jobs or a report has failed, until cancelled."""
        await repeat_after(f"Queue {self._queue}: the report of activity", self._report_activity, self._wait_for_report)

    async def _wait_for_report(self) -> None:
        if not self.has_activity.is_set():
            await self.has_activity.wait()
            self._active_since_ms = self._clock.now_ms()
        await asyncio.sleep(REPORT_INTERVAL_S)

    async def _report_activity(self) -> None:
        """Report, and leave `has_activity` set if another report must follow."""
        if not self._is_busy():
            self.has_activity.clear()
        if not await self.report():
            self.has_activity.set()

    async def report(self) -> bool:
        """Store what has changed: running jobs, statistics and errors. Return False if that has failed."""
        try:
            await self._store_running()
            await self._store_functions()
            await self._store_expired()
            if errors := self._errors.copy():
                await self._store.report("errors", errors)
                # Forget the errors that are stored now, and keep those that were noted during the `await`.
                self._errors = {key: error for key, error in self._errors.items() if errors.get(key) is not error}
        except KafkaError as error:
            log.debug("Queue %s: its activity will be stored later: %s", self._queue, error)
            return False
        return True

    async def _store_running(self) -> None:
        """Store the oldest running jobs with their durations, if they have changed or the last report is old."""
        now_s = asyncio.get_running_loop().time()
        jobs = [work for work in self._running if isinstance(work, LockedJob)]
        oldest_jobs = heapq.nsmallest(RUNNING_MAX, jobs, key=lambda job: job.since_s)
        current_jobs = {(build_job_key(job), job.since_s) for job in oldest_jobs}
        needs_refresh = bool(current_jobs) and now_s - self._reported_s > REFRESH_INTERVAL_S
        if current_jobs == self._reported_jobs and not needs_refresh:
            return
        report = b""  # an empty report deletes the previous one
        if current_jobs:
            durations_ms = {key: round((now_s - since_s) * 1000) for key, since_s in current_jobs}
            report = orjson.dumps({"process": f"{socket.gethostname()}:{os.getpid()}", "jobs": durations_ms})
        await self._store.report("running", {self._member_id: report})
        self._reported_jobs = current_jobs
        self._reported_s = now_s

    async def _store_functions(self) -> None:
        """Add the attempts that have ended since the last call to the statistics, and store these if they have changed.

        The statistics have one `Period` for each function and interval of `PERIOD_MS`, and cover the last hour.
        """
        now_ms = self._clock.now_ms()
        period_start_ms = now_ms - now_ms % PERIOD_MS
        for name, stats in self.stats_by_function.items():
            self._add_to_period(name, stats, period_start_ms)
        cutoff_ms = period_start_ms - HOUR_MS
        self._periods = {key: period for key, period in self._periods.items() if period.start_ms >= cutoff_ms}
        if self._has_unstored_counts:
            rows = [tuple(period) for period in self._periods.values()]
            await self._store.report("functions", {self._member_id: orjson.dumps(rows)})
            self._has_unstored_counts = False

    async def _store_expired(self) -> None:
        """Store how many jobs have expired in each period of the last hour, if that has changed."""
        cutoff_ms = self._clock.now_ms() - HOUR_MS - PERIOD_MS
        for function, start_ms in list(self._expired_counts):
            if start_ms <= cutoff_ms:
                del self._expired_counts[function, start_ms]
        rows = [(function, start_ms, count) for (function, start_ms), count in self._expired_counts.items()]
        if rows == self._reported_expired_rows:
            return
        await self._store.report("expired", {self._member_id: orjson.dumps(rows)})
        self._reported_expired_rows = rows

    def _add_to_period(self, function: str, stats: Attempts, start_ms: int) -> None:
        """Add the attempts of a function that have ended since the last call to the period from `start_ms`."""
        totals = stats.totals
        counted = self._counted_totals[function]
        if totals == counted:
            return
        period = self._periods.get((function, start_ms)) or Period(function, start_ms, self._active_since_ms)
        self._periods[function, start_ms] = period._replace(
            succeeded=period.succeeded + totals.succeeded - counted.succeeded,
            failed=period.failed + totals.failed - counted.failed,
            total_s=period.total_s + totals.total_s - counted.total_s,
            longest_s=max(period.longest_s, stats.longest_s),
        )
        self._counted_totals[function] = totals
        stats.longest_s = 0.0
        self._has_unstored_counts = True


class LimitReporter:
    """Reports the limits of one member of a queue. `limits` are by function, or `WHOLE_QUEUE`."""

    def __init__(self, store: QueueStore, queue: str, member_id: str, limits: Mapping[str, Limit]) -> None:
        self._store = store
        self._queue = queue
        self._member_id = member_id
        self._limits = {name: limit for name, limit in limits.items() if limit != NO_LIMIT}
        self._wake_up = asyncio.Event()

    def describe(self) -> str:
        """Return the limits for the log: `max_running=8, rate=2/m of function report`."""
        descriptions = []
        for function, limit in self._limits.items():
            arguments = {"rate": limit.rate, "max_running": limit.running_max, "max_running_per_key": limit.per_key_max}
            description = " ".join(f"{name}={value}" for name, value in arguments.items() if value)
            descriptions.append(f"{description} of function {function}" if function else description)
        return ", ".join(descriptions)

    def wake(self) -> None:
        """Store the report now. Call it when the member has joined: Redis keeps no report without the group."""
        self._wake_up.set()

    async def run(self) -> None:
        """Store the report regularly, until cancelled."""
        rows = [(function, *limit) for function, limit in self._limits.items()]
        report = orjson.dumps(rows)
        store_report = partial(self._store.report, "limits", {self._member_id: report})
        name = f"Queue {self._queue}: the report of limits"
        await repeat(name, store_report, LIMITS_INTERVAL_S, first_s=0, wake_up=self._wake_up)


def build_job_key(job: LockedJob) -> str:
    """Return the key under which reports name a job: its topic id, partition and offset."""
    return build_record_key(*job.partition.share.topic_partition, job.record.offset)
