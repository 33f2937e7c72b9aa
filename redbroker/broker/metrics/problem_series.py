"""The list of problems as a metric, which the controller exports.

The problems of the storage are read in a task of their own, so that they are fresh while the rest of a scrape hangs.
Those of the work (services, groups and topics) stay until a later read shows that they have ended.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dismissals import Dismissals, is_dismissed, load_dismissals
from redbroker.admin.reports.problem_list import load_work
from redbroker.admin.reports.problem_rows import QUIET, Problem, sort_problems
from redbroker.admin.reports.problems.storage import find_storage_problems
from redbroker.admin.reports.problems.storage_state import StorageState, load_storage_state, update_storage_state
from redbroker.admin.reports.service_facts import NO_FACTS
from redbroker.admin.reports.services import build_service_map
from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.log.survey import LogSurvey

log = logging.getLogger(__name__)

SERIES_MAX = 2_000
DISMISSALS_WAIT_S = 1.0
LATE_S = 60.0
"""If a read of the work takes longer, the list says that it is not known."""
OFFSETS_PER_S = 2_000
"""The list reads no more on average. A group costs as much as `OFFSETS_PER_GROUP`."""
OFFSETS_PER_GROUP = 10
DELAY_MIN_S = 5.0
"""A shorter delay between two reads is left to `metrics_age_ms`."""
DELAY_MAX_S = 120.0


class ProblemSeries:
    """What one worker knows of the list. It is empty unless the worker is the controller."""

    def __init__(self, engine: Engine, extensions: ReportExtensions) -> None:
        self._engine = engine
        self._extensions = extensions
        self._storage_task: asyncio.Task[None] | None = None
        self._forget()

    def _forget(self) -> None:
        """Drop all known problems, of Redis (the storage) and of services, groups and topics (the work)."""
        self._storage: StorageState | None = None
        self._dismissals: Dismissals | None = None
        self._storage_problems: list[Problem] = []
        self._work_problems: list[Problem] = []
        self._read_s: float | None = None  # when the work was last read
        self._due_s = float("-inf")  # when the work is to be read again
        self._work_known_until_s = float("-inf")  # from then on, `render` reports that the work is unknown

    def close(self) -> None:
        """Cancel a read from Redis."""
        if self._storage_task is not None:
            self._storage_task.cancel()

    def begin_storage_read(self) -> asyncio.Task[None]:
        """Begin to read the state of the storage, or join the read that runs. Return its task, which never fails."""
        if self._storage_task is None or self._storage_task.done():
            self._storage_task = start_own_task(self._refresh_storage())
        return self._storage_task

    async def _refresh_storage(self) -> None:
        """Read the problems of Redis, and which problems operators have dismissed. Only the controller does this.

        If this scrape also reads the problems of services, groups and topics (the work), that read gets `LATE_S`: if it
        has not ended by then, `render` reports them as unknown.
        """
        if not self._engine.workers.is_controller():
            self._forget()
            return
        if self.is_work_due():
            self._work_known_until_s = min(self._work_known_until_s, time.monotonic() + LATE_S)
        try:
            state, _ = await asyncio.gather(
                load_storage_state(self._engine, self._extensions), self._refresh_dismissals()
            )
            self._replace_storage_problems(state)
        except Exception:
            self._storage = None
            log.exception("The problems of Redis could not be read.")

    def _replace_storage_problems(self, state: StorageState) -> None:
        """Replace the problems of the storage, except those about which `state` knows nothing."""
        unread_kinds = set()
        if state.losses is None:
            unread_kinds |= {"records_lost", "redis_lost_data"}
        if state.missing_workers is None:
            unread_kinds.add("worker_ended")
        kept = [problem for problem in self._storage_problems if problem["kind"] in unread_kinds]
        self._storage_problems = _add_missing(find_storage_problems(state, ReportRequest()), kept)
        self._storage = state

    async def _refresh_dismissals(self) -> None:
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(DISMISSALS_WAIT_S):
                self._dismissals = await load_dismissals(self._engine)

    def is_work_due(self) -> bool:
        """Return whether this scrape should read the lags of all groups, and call `refresh_work`."""
        return self._engine.workers.is_controller() and time.monotonic() >= self._due_s

    async def refresh_work(self, group_lags: Mapping[str, GroupLag | KafkaError], survey: LogSurvey) -> None:
        """Read the problems of services, groups and topics (the work), and set when the next read is due.

        This first waits for the state of Redis, which shows whether services can report at all. After a failure,
        `render` reports the work as unknown. An error is only logged, so that it takes no other metric away.
        """
        if self._storage_task is not None:
            await asyncio.wait({self._storage_task})
        is_read = False
        try:
            await self._add_new_losses()
            is_read = await self._replace_work_problems(group_lags, survey)
        except Exception:
            log.exception("The problems of services and groups could not be read.")
        self._work_known_until_s = float("inf") if is_read else float("-inf")
        self._due_s = time.monotonic() + compute_delay_s(group_lags)

    async def _add_new_losses(self) -> None:
        """Add the losses that reading the lags has revealed."""
        state = self._storage
        if state is not None and not state.stops_reports:
            updated_state = await update_storage_state(self._engine, self._extensions, state)
            if self._storage is state:  # otherwise a later scrape has read a newer one
                self._replace_storage_problems(updated_state)

    async def _replace_work_problems(self, group_lags: Mapping[str, GroupLag | KafkaError], survey: LogSurvey) -> bool:
        """Read the problems of services, groups and topics, keep them for `render`, and return True.

        Return False and change nothing if the read is incomplete, or if Redis keeps services from reporting, so that
        they would seem to have stopped. An earlier problem stays if its group, or the dead letters, could not be read
        this time: it is not known to have ended.
        """
        if not self._can_services_report():
            return False
        facts, dead_letters = await load_work(self._engine, self._extensions, group_lags, survey)
        if not facts.is_complete or not self._can_services_report():
            return False
        problems = build_service_map(facts, dead_letters, ReportRequest())["problems"]
        unread_groups = set(facts.unreadable_groups)
        for problem in problems:
            if problem["kind"] == "unknown":  # it names the groups whose lag could not be read
                unread_groups.update(reader["group"] for reader in problem["readers"])
        kept = []
        for problem in self._work_problems:
            lacks_group = any(reader["group"] in unread_groups for reader in problem["readers"])
            lacks_letters = dead_letters is None and problem["kind"] == "dead_letters"
            if problem["kind"] != "unknown" and (lacks_group or lacks_letters):
                kept.append(problem)
        self._work_problems = _add_missing(problems, kept)
        self._read_s = time.monotonic()
        return True

    def _can_services_report(self) -> bool:
        return self._storage is not None and not self._storage.stops_reports

    def render(self) -> bytes:
        """Return the metrics of the last known problems. Only the controller exports them."""
        if not self._engine.workers.is_controller():
            return b""
        problems = [*self._list_storage_problems(), *self._work_problems]
        if not self._can_services_report() or time.monotonic() > self._work_known_until_s:
            # Without facts, the only problem is one of the kind "unknown": topics and groups could not be read.
            problems += build_service_map(NO_FACTS, None, ReportRequest())["problems"]
        text = Text()
        write_problems(text, sort_problems(problems))
        if self._read_s is not None:
            age_s = time.monotonic() - self._read_s
            text.gauge("redbroker_problems_age_seconds", "Age of the problems of services, groups and topics.", age_s)
        return text.encode()

    def _list_storage_problems(self) -> list[Problem]:
        """Return the problems of Redis, with the severity "dismissed" for those that an operator has accepted.

        Until the dismissals have been read, each problem that can be dismissed (it has a `mark`) is "unknown".
        """
        problems = [problem.copy() for problem in self._storage_problems]
        for problem in problems:
            if self._dismissals is None and problem["mark"] is not None:
                problem["severity"] = "unknown"
            elif is_dismissed(problem, self._dismissals or {}):
                problem["severity"] = "dismissed"
        return problems


def _add_missing(found: Sequence[Problem], kept: Sequence[Problem]) -> list[Problem]:
    found_ids = {problem["id"] for problem in found}
    return [*found, *(problem for problem in kept if problem["id"] not in found_ids)]


def compute_delay_s(group_lags: Mapping[str, GroupLag | KafkaError]) -> float:
    """Return how long the next read of all these groups must wait. It is 0 unless the cluster is very large."""
    offset_count = sum(len(lag.partitions) for lag in group_lags.values() if not isinstance(lag, KafkaError))
    delay_s = (offset_count + OFFSETS_PER_GROUP * len(group_lags)) / OFFSETS_PER_S
    return 0.0 if delay_s < DELAY_MIN_S else min(delay_s, DELAY_MAX_S)


def write_problems(text: Text, problems: Sequence[Problem]) -> None:
    """Append a series for each reader (a group and a topic) of these sorted problems, or one if a problem has none.

    Beyond `SERIES_MAX`, the kinds take turns, so that a flood of one kind cannot hide another kind.
    """
    counts: dict[str, int] = {}
    ranks: dict[str, tuple[bool, bool, int]] = {}  # by labels; the highest are left out first
    series_by_kind = Counter[str]()
    for problem in problems:
        own_topic = problem["name"] if problem["subject"] == "topic" else ""
        for index, reader in enumerate(problem["readers"] or [{"group": "", "topic": own_topic}]):
            labels = format_labels(
                id=problem["id"],
                kind=problem["kind"],
                severity=problem["severity"],
                subject=problem["subject"],
                name=problem["name"],
                group=reader["group"],
                topic=reader["topic"],
            )
            series_by_kind[problem["kind"]] += 1
            counts.setdefault(labels, max(1, problem["count"] or 0))
            is_minor = problem["severity"] in QUIET
            is_further_reader = index > 0
            ranks.setdefault(labels, (is_minor, is_further_reader, series_by_kind[problem["kind"]]))
    exported = set(sorted(ranks, key=lambda labels: ranks[labels])[:SERIES_MAX])
    text.gauge(
        "redbroker_problem",
        "A problem, once for each group and topic that has it. The value is its records, keys or crashes, at least 1.",
        [(labels, count) for labels, count in counts.items() if labels in exported],
    )
