"""Turns the troubles that processes report (`base/troubles.py`) into problems: one for each owner and state.

If another problem says already that this work is held up, it gets the reason instead.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.reports.problems.subjects import format_describe_command, get_subject
from redbroker.admin.reports.problems.waiting_work import OUTBOX_COMMAND
from redbroker.admin.wording import format_duration, join_names
from redbroker.base.command_lines import format_command
from redbroker.base.troubles import (
    EXPIRED,
    FAILED_REQUESTS,
    LATE_REPLIES,
    LONG_CALL,
    LOST_JOBS,
    NEW_CLUSTER,
    OLD_TABLES,
    OLDER_LOSS,
    RESENT,
    RESTORED,
    RETRIES,
    UNREADABLE_REPLIES,
    Owner,
)
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.admin.reports.problem_rows import Kind, Severity
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.base.troubles import State, Trouble
    from redbroker.engine.reports.service_reports import SeenReport

KINDS: dict[State, Kind] = {"stopped": "stalled", "failing": "failing", "skipped": "dropped"}
PREDICATES: dict[State, str] = {
    "stopped": "has work that stands still",
    "failing": "has work that keeps failing",
    "skipped": "drops work",
}
HARMLESS_PREDICATES = {
    EXPIRED: "drops work",
    LONG_CALL: "has a call that takes long",
    RESTORED: "has gone back with its database",
}
"""By cause: what a correct program has, too. Each is a problem of its own, with the severity `info`."""
OWN_PROBLEMS: dict[str, tuple[Severity, str]] = {
    NEW_CLUSTER: ("critical", "sends nothing, because Redis has a new cluster id"),
    RESENT: ("info", "has repaired a loss of Redis"),
    OLDER_LOSS: ("warning", "cannot repair all that Redis may have lost"),
    LOST_JOBS: ("warning", "has finished jobs that must run again"),
    OLD_TABLES: ("warning", "needs a migration of its database"),
    FAILED_REQUESTS: ("warning", "has requests that fail"),
    LATE_REPLIES: ("warning", "has requests that get no reply in time"),
    UNREADABLE_REPLIES: ("warning", "has replies that their callers cannot read"),
}
"""By cause: the severity and the predicate of repaired losses, and of requests. Each is a problem of its own."""
REQUEST_CAUSES = (FAILED_REQUESTS, LATE_REPLIES, UNREADABLE_REPLIES)
EXPLAINING_KINDS: dict[State, tuple[Kind, ...]] = {
    "stopped": ("outage", "crash_loop", "outbox", "stuck"),
    "failing": ("outage", "crash_loop", "outbox", "waiting_keys", "failing"),
    "skipped": ("deleted_unread", "skipped_records", "late_records", "unexpected_events"),
}
SERVICE_KINDS: tuple[Kind, ...] = ("outage", "crash_loop", "outbox")
"""Of these, the ones that can cover what a service sends. The others are about what it reads."""
REASONS_MAX = 3
SENTENCE_GAP = re.compile(r"(?<=\.) (?=[A-Z])")


class SeenTrouble(NamedTuple):
    """A trouble of a process of `service`."""

    service: str
    since_ms: int
    trouble: Trouble


def add_troubles(facts: ServiceFacts, problems: list[Problem]) -> None:
    """Add the troubles of all processes to a list of problems.

    A trouble is what a process reports about work that stands still, keeps failing or is dropped. If a listed problem
    covers it, that gets its reason. The others become one new problem for each owner and state.
    """
    troubles_by_subject = defaultdict[tuple[str, str, bool, str, str], list[SeenTrouble]](list)
    for seen in _drop_outbox_sends(sorted(_list_current(facts), key=lambda seen: seen.since_ms)):
        owner = seen.trouble.owner
        service = "" if owner.group else seen.service
        own_cause = seen.trouble.cause if seen.trouble.cause in (*HARMLESS_PREDICATES, *OWN_PROBLEMS) else ""
        troubles_by_subject[owner.group, service, owner.is_outbox, seen.trouble.state, own_cause].append(seen)
    known_problems = list(problems)
    for troubles in troubles_by_subject.values():
        unexplained = []
        explained = defaultdict[int, list[SeenTrouble]](list)
        for seen in troubles:
            index = next((index for index, known in enumerate(known_problems) if _explains(known, seen)), None)
            if index is None:
                unexplained.append(seen)
            else:
                explained[index].append(seen)
        for index, own_troubles in explained.items():
            _add_reasons(known_problems[index], own_troubles)
            _add_retrying_jobs(facts, known_problems[index], own_troubles)
        if unexplained:
            problem = _describe(facts, unexplained)
            _add_retrying_jobs(facts, problem, unexplained)
            problems.append(problem)


def find_repairs(facts: ServiceFacts) -> dict[str, int]:
    """Return by service when its outbox has last sent lost events again. It is empty if one cannot send them all."""
    repaired_ms: dict[str, int] = {}
    for seen in _list_current(facts):
        trouble = seen.trouble
        if trouble.cause == OLDER_LOSS:
            return {}
        if trouble.cause == RESENT and trouble.reason_age_s is not None:
            noted_ms = seen.since_ms + round((trouble.age_s - trouble.reason_age_s) * 1000)
            repaired_ms[seen.service] = max(noted_ms, repaired_ms.get(seen.service, 0))
    return repaired_ms


def _list_current(facts: ServiceFacts) -> Iterator[SeenTrouble]:
    """Yield each trouble that goes on, once. Several clients of one process can report it."""
    identities = set()
    for seen in facts.processes:
        report = seen.report
        for trouble in report.troubles:
            identity = (report.service, report.process, trouble.owner, trouble.cause, trouble.state, trouble.function)
            if identity not in identities and _goes_on(facts, seen, trouble):
                identities.add(identity)
                yield SeenTrouble(report.service, seen.time_ms - round(trouble.age_s * 1000), trouble)


def _drop_outbox_sends(troubles: Sequence[SeenTrouble]) -> list[SeenTrouble]:
    """Return the troubles without those of a producer that the outbox of its service reports, too."""
    of_outboxes = {(seen.service, seen.trouble.cause) for seen in troubles if seen.trouble.owner.is_outbox}
    return [
        seen
        for seen in troubles
        if seen.trouble.owner != Owner() or (seen.service, seen.trouble.cause) not in of_outboxes
    ]


def _goes_on(facts: ServiceFacts, seen: SeenReport, trouble: Trouble) -> bool:
    """Return whether a reported trouble lasts. One with `ends_in_s` outlasts its process until then."""
    if not trouble.ends_in_s:
        return facts.is_running(seen)
    group = facts.groups.get(trouble.owner.group)
    if trouble.state != "skipped" and group is not None and all(row["lag"] == 0 for row in group.lags.values()):
        return False  # another process has finished it
    return facts.is_running(seen) or facts.now_ms < seen.time_ms + trouble.ends_in_s * 1000


def _explains(problem: Problem, seen: SeenTrouble) -> bool:
    """Return whether a problem already says that the work of a trouble is held up or dropped."""
    owner = seen.trouble.owner
    if problem["kind"] not in EXPLAINING_KINDS[seen.trouble.state] or problem["severity"] == "info":
        return False
    if seen.trouble.cause == EXPIRED:  # the program has planned these drops, so no problem causes them
        return False
    if seen.trouble.cause in OWN_PROBLEMS:
        return False
    if not owner.group:  # the trouble is about what the service sends
        return problem["kind"] in SERVICE_KINDS and seen.service in problem["services"]
    return any(row["group"] == owner.group and owner.topic in ("", row["topic"]) for row in problem["readers"])


def _add_reasons(problem: Problem, troubles: Sequence[SeenTrouble]) -> None:
    """Add what a problem does not say yet. An outage has its reason from the same process."""
    news = [seen for seen in troubles if seen.trouble.cause != "outage"]
    problem["effect"] = " ".join([problem["effect"], *_list_reasons(news)])
    remedies = [remedy for remedy in _list_remedies(news) if remedy not in problem["remedy"]]
    problem["remedy"] = _join_advice([*remedies, problem["remedy"]])  # its last sentence belongs to its command


def _join_advice(remedies: Sequence[str]) -> str:
    """Return these remedies as one, in which no sentence is repeated."""
    sentences: dict[str, str] = {}
    for sentence in SENTENCE_GAP.split(" ".join(remedies)):
        sentences.setdefault(sentence.replace(" its ", " the "), sentence)
    return " ".join(sentences.values())


def _add_retrying_jobs(facts: ServiceFacts, problem: Problem, troubles: Sequence[SeenTrouble]) -> None:
    """If the troubles of one owner are retries of jobs, add how many jobs are left, and how to end their delays."""
    queue = troubles[0].trouble.owner.group
    if queue not in facts.queues or not any(seen.trouble.cause == RETRIES for seen in troubles):
        return
    lag_rows = facts.groups[queue].lags.values() if queue in facts.groups else ()
    if job_count := sum(row["lag"] or 0 for row in lag_rows):
        jobs = format_count(job_count, "unfinished job")
        age = format_duration(max(row["lag_s"] or 0.0 for row in lag_rows))
        problem["effect"] += f" Queue {queue} has {jobs}, the oldest sent {age} ago."
    command = format_command("queue run", queue, options=["--all"])
    problem["remedy"] += f" After a fix, `{command}` tries the retrying jobs at once."


def _describe(facts: ServiceFacts, troubles: Sequence[SeenTrouble]) -> Problem:
    """Return the problem of troubles with one subject and state, the oldest first."""
    first = troubles[0]
    owner = first.trouble.owner
    state = first.trouble.state
    services = sorted({seen.service for seen in troubles})
    subject = get_subject(facts, owner.group) if owner.group else "service"
    name = owner.group or first.service
    title = f"{subject.capitalize()} {name}"
    fix = ""
    if owner.group:
        fix = format_describe_command(facts, owner.group)
    elif owner.is_outbox and first.trouble.cause != OLD_TABLES:  # that may be about an inbox
        title = f"The outbox of service {name}"
        if first.trouble.cause not in (RESENT, OLDER_LOSS):  # these events do not wait in the table
            fix = OUTBOX_COMMAND
    count = sum(seen.trouble.amount for seen in troubles)
    effects = _list_reasons(troubles)
    if first.trouble.cause in REQUEST_CAUSES:
        effects.append(f"That has happened to {format_count(count, 'request')}.")
    elif state == "skipped" and count:
        effects.append(f"It has dropped {format_count(count, 'job' if subject == 'queue' else 'message')}.")
    if first.trouble.cause == UNREADABLE_REPLIES:  # the caller gets the error, and logs nothing
        effects.append(f"They came from {join_names('service', services)}.")
    elif owner.group:
        effects.append(f"See the log of {join_names('service', services)}.")
    cause = first.trouble.cause
    is_harmless = cause in HARMLESS_PREDICATES
    detail = "outbox" if owner.is_outbox else subject
    severity: Severity = "info" if is_harmless else "warning"
    predicate = HARMLESS_PREDICATES.get(cause, PREDICATES[state])
    severity, predicate = OWN_PROBLEMS.get(cause, (severity, predicate))
    return build_problem(
        KINDS[state],
        severity,
        subject,
        name,
        detail=cause if is_harmless or cause in OWN_PROBLEMS else detail,
        sentence=f"{title} {predicate}",
        effect=" ".join(effects),
        remedy=_join_advice(_list_remedies(troubles)) or "Read its log.",
        fix=fix,
        since_ms=first.since_ms,
        count=count,
        services=services,
        readers=_list_readers(facts, troubles),
        fingerprint=str(count) if state == "skipped" else None,
    )


def _list_readers(facts: ServiceFacts, troubles: Sequence[SeenTrouble]) -> list[tuple[str, str]]:
    """Return each (group, topic) that these troubles affect. One without a topic affects all of its group."""
    readers = []
    for group, topic, _ in {seen.trouble.owner for seen in troubles}:
        if group:
            all_topics = list(facts.groups[group].lags) if group in facts.groups else []
            readers += [(group, name) for name in ([topic] if topic else all_topics or [""])]
    return readers


def _list_reasons(troubles: Sequence[SeenTrouble]) -> list[str]:
    """Return a sentence for each of the first causes."""
    sentences: dict[tuple[str, str], str] = {}
    for _, _, trouble in troubles:
        reason = " ".join(trouble.reason.split()).rstrip(".")
        if reason:
            beginning = f"In {trouble.function}" if trouble.function else "Reason"
            sentences.setdefault((trouble.cause, trouble.function), f"{beginning}: {reason}.")
    return list(sentences.values())[:REASONS_MAX]


def _list_remedies(troubles: Sequence[SeenTrouble]) -> list[str]:
    remedies = dict.fromkeys(seen.trouble.remedy for seen in troubles if seen.trouble.remedy)
    return list(remedies)[:REASONS_MAX]
