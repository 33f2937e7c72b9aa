"""The list of problems as one user may see it, with the colour, the short name and the page of each problem.

Pages have no rules of their own about what is wrong: see redbroker/admin/reports/problems.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, get_args
from urllib.parse import quote

from redbroker.admin.reports.dead_letters import DeadLetterRow, load_open_dead_letters
from redbroker.admin.reports.dismissals import load_dismissals
from redbroker.admin.reports.problem_rows import Kind, Problem, Severity, select_pressing
from redbroker.admin.reports.problems.selection import has_reader, select_for_group
from redbroker.admin.reports.problems.storage_state import Master, StorageState, load_storage_state
from redbroker.admin.reports.service_facts import NO_FACTS, ServiceFacts, load_service_facts
from redbroker.admin.reports.services import build_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.console.context import get_console, get_user

if TYPE_CHECKING:
    from starlette.requests import Request

    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.service_rows import MapPart, ServiceMap
    from redbroker.console.history import History


WAIT_S = 1.0
PATIENT_WAIT_S = 15.0
TONES: Mapping[Severity, str] = {"critical": "bad", "warning": "warn", "unknown": "unknown"}
WORDS: Mapping[Kind, str] = {
    "outbox": "outbox behind",
    "dropped": "drops work",
    "deleted_unread": "missed messages",
    "deleted_soon": "messages expire",
    "unknown": "lag unknown",
}
"""The kinds whose names do not explain themselves."""


class ProblemReport(NamedTuple):
    """The map of services with its problems. `has_services` is False if it is empty because they could not be read."""

    service_map: ServiceMap
    storage: StorageState
    has_services: bool = True
    dead_letters: Sequence[DeadLetterRow] = ()

    @property
    def problems(self) -> list[Problem]:
        """All problems, the worst first."""
        return self.service_map["problems"]

    def find_worst(self, subject: str, name: str) -> Problem | None:
        """Return the worst pressing problem of a Redis server, a worker or a topic."""
        for problem in select_pressing(self.problems):
            if (problem["subject"], problem["name"]) == (subject, name):
                return problem
        return None

    def find_worst_of_kind(self, kind: Kind) -> Problem | None:
        """Return the worst pressing problem of a kind."""
        return next((problem for problem in select_pressing(self.problems) if problem["kind"] == kind), None)

    def find_worst_of_group(self, group: str, topic: str | None = None) -> Problem | None:
        """Return the worst pressing problem of a group, a queue or a stream application, in one topic or in any."""
        return next((problem for problem in select_pressing(self.problems) if has_reader(problem, group, topic)), None)

    def select_for_group(self, group: str) -> list[Problem]:
        """Return the problems for the page of a group, a queue or a stream application."""
        return select_for_group(self.problems, group)


async def load_problem_report(request: Request, *, is_patient: bool = False, service: str = "") -> ProblemReport:
    """Return the report from the facts that all pages share. What Redis does not return in time is a problem in it.

    With `is_patient`, wait longer for a Redis that is only slow. The map has `service` even if it has stopped long ago.
    """
    console = get_console(request)
    storage_load = load_storage_state(console.engine, ADMIN_EXTENSIONS, through_worker=console.access.through_worker)
    return await _load_problem_report(request, storage_load, is_patient=is_patient, service=service)


async def load_work_problem_report(request: Request) -> ProblemReport:
    """Return a report for a list that shows only the problems of groups and topics. It waits for no voter."""

    async def load_rejections() -> StorageState:
        rejections = await get_console(request).engine.storage.rejections(WAIT_S)
        masters = [Master(address, replies=True, rejects=cause) for address, cause in rejections.items()]
        return StorageState(masters=masters)

    return await _load_problem_report(request, load_rejections(), is_patient=False)


async def _load_problem_report(
    request: Request, storage_load: Awaitable[StorageState], *, is_patient: bool, service: str = ""
) -> ProblemReport:
    console = get_console(request)
    engine = console.engine
    report_request = get_user(request).build_report_request()
    storage, (facts, dead_letters), dismissals = await asyncio.gather(
        storage_load,
        _load_shared_work(console.history, report_request),
        _read_within(WAIT_S, load_dismissals(engine)),  # those of the shared facts can be from before a click
    )
    if is_patient and not storage.stops_reports:
        if facts is None or not facts.is_complete:
            facts = await _read_within(PATIENT_WAIT_S, load_service_facts(engine, ADMIN_EXTENSIONS))
        if facts is not None and dead_letters is None:
            dead_letters = await _read_within(PATIENT_WAIT_S, load_open_dead_letters(engine, report_request))
    has_services = facts is not None and not storage.stops_reports
    facts = facts or NO_FACTS
    if dismissals is not None:
        facts = facts._replace(dismissals=dismissals)
    service_map = build_service_map(
        facts, dead_letters, report_request, storage, is_wanted=lambda name: name == service
    )
    return ProblemReport(service_map, storage, has_services, dead_letters or ())


async def _load_shared_work(
    history: History, request: ReportRequest
) -> tuple[ServiceFacts | None, list[DeadLetterRow] | None]:
    """Take a new sample if it is time, and return its facts and the open dead letters; each is None after an error."""
    await history.refresh()
    facts, dead_letters = await asyncio.gather(
        history.load_service_facts(), _read_within(WAIT_S, history.load_dead_letters(request))
    )
    if facts is not None and not history.is_current:
        facts = facts._replace(is_complete=False)
    return facts, dead_letters


async def _read_within[T](wait_s: float, reading: Awaitable[T]) -> T | None:
    with contextlib.suppress(KafkaError, TimeoutError):
        async with asyncio.timeout(wait_s):
            return await reading
    return None


def get_tone(subject: Problem | MapPart | None) -> str:
    """Return the CSS class with the colour of a problem, or of a part of the map. It is empty if nothing presses."""
    severity = subject["severity"] if subject else None
    return TONES.get(severity, "") if severity else ""


def describe_kind(kind: Kind) -> str:
    """Return the name of a kind of problem, for a badge or a box."""
    return WORDS.get(kind, kind.replace("_", " "))


def rank_part(part: MapPart) -> tuple[int, int]:
    """Return a key that sorts the parts of the map as their problems are sorted. Those without one come last."""
    severities = (*get_args(Severity), None)
    kinds = (*get_args(Kind), None)
    return severities.index(part["severity"]), kinds.index(part["problem"])


def build_problem_url(problem: Problem) -> str:
    """Return the page that says most about a problem, or an empty string if there is none."""
    name = quote(problem["name"])
    urls_by_kind = {
        "dead_letters": f"/dead-letters/{name}",
        "late_records": f"/stream?name={name}",
        "memory_high": "/memory",
        "records_lost": "/#losses",
        "voters": "/#voters",
    }
    urls_by_subject = {
        "redis": "/#redis",
        "worker": "/#workers",
        "service": f"/services?service={name}",
        "group": f"/group?name={name}",
        "queue": f"/queues/{name}",
        "topic": f"/topics/{name}",
    }
    return urls_by_kind.get(problem["kind"]) or urls_by_subject.get(problem["subject"], "")
