"""Counts the attempts of a process by function, and reports them to operators: see `redbroker/jobs/activity.py`.

A job only adds to numbers in memory. While there are jobs, what has changed is stored every few seconds.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import os
import socket
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import KafkaError
from redbroker.jobs.activity import HOUR_MS, PERIOD_MS, Period, record_key

if TYPE_CHECKING:
    from redbroker.app.jobs.locked_partition import LockedJob
    from redbroker.client.clock import Clock
    from redbroker.jobs.store import QueueStore

log = logging.getLogger(__name__)

BOUNDS_S = (0.01, 0.05, 0.25, 1.0, 5.0, 30.0, 120.0, 600.0, 3600.0)
"""Of the histogram of durations."""
EVERY_S = 2.0
AGAIN_S = 60.0
"""How often changes are stored, and how often jobs that still run are stored again."""
RUNNING_MAX = 200
ERRORS_MAX = 1_000
ERROR_CHARACTERS = 300


class Attempts:
    """Those of one function that have ended in this process. `longest_s` is since the last report."""

    __slots__ = ("durations", "failed", "longest_s", "total_s")

    def __init__(self) -> None:
        self.durations = [0] * (len(BOUNDS_S) + 1)
        self.failed = 0
        self.total_s = 0.0
        self.longest_s = 0.0

    def add(self, seconds: float, *, failed: bool = False) -> None:
        """Count one."""
        self.durations[bisect_left(BOUNDS_S, seconds)] += 1
        self.failed += failed
        self.total_s += seconds
        if seconds > self.longest_s:
            self.longest_s = seconds

    @property
    def totals(self) -> tuple[int, int, float]:
        """How many have succeeded and failed, and their time."""
        return sum(self.durations) - self.failed, self.failed, self.total_s


class Reporter:
    """Reports on one queue. `running` are the jobs that run, and `is_busy` says whether the process has locked any."""

    def __init__(
        self,
        store: QueueStore,
        clock: Clock,
        queue: str,
        member: str,
        functions: Iterable[str],
        running: Collection[LockedJob],
        is_busy: Callable[[], bool],
    ) -> None:
        self._store = store
        self._clock = clock
        self._queue = queue
        self._member = member
        self._running = running
        self._is_busy = is_busy
        self.attempts = {name: Attempts() for name in functions}
        self.locked = asyncio.Event()
        """Set it when jobs were locked."""
        self._counted = {name: each.totals for name, each in self.attempts.items()}
        self._periods = dict[tuple[str, int], Period]()
        self._has_counts = False
        self._errors = dict[str, bytes]()
        self._reported = set[tuple[str, float]]()
        self._reported_s = 0.0
        self._since_ms = clock.now_ms()

    def health(self) -> list[dict[str, Any]]:
        """The attempts since the start. `durations` counts them by `BOUNDS_S`, and then the longer ones."""
        return [
            {"function": name, "durations": [*each.durations]}
            | dict(zip(("succeeded", "failed", "total_s"), each.totals, strict=True))
            for name, each in self.attempts.items()
        ]

    def note_error(self, job: LockedJob, error: str) -> None:
        """Say why a job is not finished; with an empty text, that it is finished now."""
        if len(self._errors) < ERRORS_MAX:
            self._errors[key_of(job)] = error[:ERROR_CHARACTERS].encode(errors="replace")

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            if not self.locked.is_set():
                await self.locked.wait()
                self._since_ms = self._clock.now_ms()
            await asyncio.sleep(EVERY_S)
            if not self._is_busy():
                self.locked.clear()
            if not await self.report():
                self.locked.set()

    async def report(self) -> bool:
        """Store what has changed. Returns False if that has failed."""
        try:
            await self._store_running()
            await self._store_functions()
            if errors := self._errors.copy():
                await self._store.report("errors", errors)
                self._errors = {key: text for key, text in self._errors.items() if errors.get(key) is not text}
        except KafkaError as error:
            log.debug("Queue %s: its activity will be stored later: %s", self._queue, error)
            return False
        return True

    async def _store_running(self) -> None:
        now_s = asyncio.get_running_loop().time()
        oldest = heapq.nsmallest(RUNNING_MAX, self._running, key=lambda each: each.since_s)
        report = {(key_of(each), each.since_s) for each in oldest}
        if report != self._reported or (report and now_s - self._reported_s > AGAIN_S):
            jobs = {key: round((now_s - since_s) * 1000) for key, since_s in report}
            text = orjson.dumps({"process": f"{socket.gethostname()}:{os.getpid()}", "jobs": jobs}) if report else b""
            await self._store.report("running", {self._member: text})
            self._reported = report
            self._reported_s = now_s

    async def _store_functions(self) -> None:
        now_ms = self._clock.now_ms()
        start_ms = now_ms - now_ms % PERIOD_MS
        for name, each in self.attempts.items():
            if (totals := each.totals) != (before := self._counted[name]):
                period = self._periods.get((name, start_ms)) or Period(name, start_ms, self._since_ms)
                self._periods[name, start_ms] = period._replace(
                    succeeded=period.succeeded + totals[0] - before[0],
                    failed=period.failed + totals[1] - before[1],
                    total_s=period.total_s + totals[2] - before[2],
                    longest_s=max(period.longest_s, each.longest_s),
                )
                self._counted[name] = totals
                each.longest_s = 0.0
                self._has_counts = True
        self._periods = {key: each for key, each in self._periods.items() if each.start_ms >= start_ms - HOUR_MS}
        if self._has_counts:
            text = orjson.dumps([*map(tuple, self._periods.values())])
            await self._store.report("functions", {self._member: text})
            self._has_counts = False


def key_of(job: LockedJob) -> str:
    """The name of a job in the activity."""
    return record_key(*job.partition.share.topic_partition, job.record.offset)
