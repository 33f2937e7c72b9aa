"""Turns the counters of a process into its reports for the map of services: when they change, and otherwise rarely."""

import asyncio
import contextlib
import logging
import math
import secrets
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Literal, NamedTuple

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.base.troubles import LASTING_S, Troubles
from redbroker.engine.reports.service_reports import (
    QUIET_REFRESH_S,
    REFRESH_S,
    FailureShare,
    Flow,
    OutboxState,
    Rest,
    Run,
    ServiceReport,
)

log = logging.getLogger(__name__)

FIRST_LOOK_S = 1.0
"""A program that ends sooner reports nothing, unless it has a `Run`."""
LOOK_S = 5.0
RATE_WINDOW_S = 30.0
RATE_TOLERANCE = 0.1
"""A rate is news if it has changed by more than this share."""
LAST_REPORT_S = 0.2
"""How long a process that stops waits for its last report."""
RUN_REPORT_S = 1.0
"""How long a `Run` waits for its first and its last report. Without the last one, its stop looks like a crash."""


class Counters(NamedTuple):
    """What a process has done so far. `records` has totals, which begin at 0 again if a runner restarts."""

    service: str
    kind: Literal["sdk", "kafka"]
    process: str
    records: Mapping[Flow, int]
    outbox: OutboxState | None = None
    run: Run | None = None
    failures: tuple[FailureShare, ...] = ()
    version: str | None = None


class ReportSchedule:
    """Measures the rates of one process or client, and decides when it has something to report. It does no I/O."""

    def __init__(self, now_s: float) -> None:
        self._totals: Mapping[Flow, int] = {}
        self._looked_s = now_s
        self._intervals: deque[tuple[float, Counter[Flow]]] = deque()  # when each has begun, and its records
        self._stored: ServiceReport | None = None
        self._stored_s = -math.inf
        self._worked_s = now_s  # the last look that has found finished work
        self._last_healthy_per_s = 0.0  # at that look

    def measure(self, counters: Counters, now_s: float) -> ServiceReport:
        """Note the counters, and return a report with the rates of the last `RATE_WINDOW_S`.

        The counters are totals of records. One that has decreased has begun at 0 again, so all of it is new.
        """
        new_records = Counter[Flow]()
        for flow, total in counters.records.items():
            previous_total = self._totals.get(flow, 0)
            if total != previous_total:
                new_records[flow] = total - previous_total if total > previous_total else total
        self._intervals.append((self._looked_s, new_records))
        self._totals = dict(counters.records)
        self._looked_s = now_s
        while len(self._intervals) > 1 and now_s - self._intervals[1][0] >= RATE_WINDOW_S:
            self._intervals.popleft()

        window_s = max(now_s - self._intervals[0][0], FIRST_LOOK_S)  # one record in a moment is no high rate
        records = sum((interval_records for _, interval_records in self._intervals), Counter[Flow]())
        rates = {flow: round(records[flow] / window_s, 2) for flow in counters.records}
        report = ServiceReport(
            counters.service,
            counters.kind,
            counters.process,
            rates,
            counters.outbox,
            run=counters.run,
            failures=counters.failures,
            version=counters.version,
        )
        if any(flow.group for flow in new_records):
            self._worked_s = now_s
            self._last_healthy_per_s = round(report.healthy_per_s, 2)
        elif self._last_healthy_per_s:
            return report._replace(rest=Rest(round(now_s - self._worked_s, 1), self._last_healthy_per_s))
        return report

    def is_due(self, report: ServiceReport, now_s: float) -> bool:
        """Return whether a report differs enough from the stored one, or that one must be refreshed.

        Operators take a process without a recent report for dead, so it is refreshed even without news: less often if
        nothing flows or fails, and more often in the first seconds of an app's run.
        """
        stored = self._stored
        has_outbox_problem = any(_describe_outbox(report.outbox) or ())
        is_quiet = not (any(report.rates.values()) or has_outbox_problem)
        refresh_s = QUIET_REFRESH_S if is_quiet and not (report.troubles or report.failures) else REFRESH_S
        refresh_s -= LOOK_S / 2  # this is called every `LOOK_S`, and a call can be a little early
        if stored is not None and stored.run is not None:  # so the end of a short run is known more exactly
            refresh_s = min(refresh_s, stored.run.age_s)
        if stored is None or now_s - self._stored_s >= refresh_s or report.rates.keys() != stored.rates.keys():
            return True
        if _describe_outbox(report.outbox) != _describe_outbox(stored.outbox):
            return True
        if _identify_problems(report) != _identify_problems(stored) or report.version != stored.version:
            return True
        return not all(
            math.isclose(rate, stored.rates[flow], rel_tol=RATE_TOLERANCE) for flow, rate in report.rates.items()
        )

    def note_stored(self, report: ServiceReport, now_s: float) -> None:
        """Note that a report is stored."""
        self._stored = report
        self._stored_s = now_s


def find_longest_silence_s(run: Run) -> float:
    """Return the time within which a run that still lives sends its next report."""
    return min(run.age_s + LOOK_S, QUIET_REFRESH_S)


def _identify_problems(report: ServiceReport) -> set[Hashable]:
    """Return the troubles, and the functions in which most work fails. Their numbers can wait for the next refresh."""
    troubles = {(trouble.owner, trouble.cause, trouble.state, trouble.function) for trouble in report.troubles}
    functions = {(share.group, share.function) for share in report.failures if share.most_s >= LASTING_S}
    return {*troubles, *functions}


def _describe_outbox(outbox: OutboxState | None) -> tuple[int, int, bool] | None:
    """Return what is news about an outbox. The rows that pass through a healthy one are not."""
    if outbox is None:
        return None
    has_outage = outbox.outage_s > 0
    return (outbox.waiting, outbox.failed, has_outage) if outbox.is_stuck else (0, 0, has_outage)


class ServiceReporter:
    """Reports about this process in the background, from `start` until `stop`. A failure is harmless, and silent.

    store           stores a report under an id, and may raise KafkaError
    read_counters   returns None while there is nothing to report
    """

    def __init__(
        self,
        store: Callable[[str, ServiceReport], Awaitable[None]],
        read_counters: Callable[[], Counters | None],
        troubles: Troubles | None = None,
    ) -> None:
        self._troubles = troubles or Troubles()
        self.read_counters = read_counters
        self._store = store
        self._id = secrets.token_hex(12)  # no reader learns it, so no other client can replace the report
        self._loop = asyncio.get_running_loop()
        self._schedule = ReportSchedule(self._loop.time())
        self._task: asyncio.Task[None] | None = None
        self._is_on_map = False

    def start(self) -> None:
        """Begin to report."""
        self._task = start_own_task(self._run())

    async def report_start(self) -> None:
        """Report now, because the process may be killed before the first look. It does nothing without `start`."""
        if self._task is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RUN_REPORT_S):
                    await self._report_if_due()

    async def stop(self) -> None:
        """End the regular reports, and store a last one which says that this process has stopped, not crashed.

        That is needed if operators can see an earlier report, and always for an app with work (`counters.run`).
        """
        await cancel_and_wait(self._task)
        counters = None if self._task is None else self.read_counters()
        if counters is None or not (counters.run or self._is_on_map):
            return
        report = self._build_report(counters, self._loop.time())
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(RUN_REPORT_S if counters.run else LAST_REPORT_S):
                await self._store(self._id, report._replace(has_stopped=True))

    async def _run(self) -> None:
        await repeat("The report for the map of services", self._report_if_due, LOOK_S, first_s=FIRST_LOOK_S)

    def _build_report(self, counters: Counters, now_s: float) -> ServiceReport:
        return self._schedule.measure(counters, now_s)._replace(troubles=tuple(self._troubles.list_lasting()))

    async def _store_what_fits(self, report: ServiceReport) -> None:
        """Store a report. A nearly full Redis takes only a small one, and without any, the process seems dead."""
        try:
            await self._store(self._id, report)
        except KafkaError:
            if len(report.troubles) <= 1 and not report.failures:
                raise
            await self._store(self._id, report._replace(troubles=report.troubles[:1], failures=()))

    async def _report_if_due(self) -> None:
        """Store a report for the map of services if it has news or needs a refresh. The next call retries."""
        counters = self.read_counters()
        if counters is None:
            return
        now_s = self._loop.time()
        report = self._build_report(counters, now_s)
        if not self._schedule.is_due(report, now_s):
            return
        self._is_on_map = True  # so `stop` reports the end, also if it cancels the call
        try:
            await self._store_what_fits(report)
        except KafkaError as error:
            self._is_on_map = False
            log.debug("This process is not reported for the map of services: %s", error)
        else:
            self._schedule.note_stored(report, now_s)
