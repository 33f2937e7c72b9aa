"""The JSON value of a problem, and the order of problems. The folder `problems` finds them."""

from collections.abc import Iterable
from typing import Literal, NotRequired, TypedDict, get_args

Severity = Literal["critical", "warning", "unknown", "info", "dismissed"]
"""The worst comes first.

critical    red: writes or a service fail now, or records are lost
warning     yellow: work is late or left behind, or a loss may follow
unknown     grey: something could not be read
info        harmless. It has no colour, no headline and no alert
dismissed   an operator has accepted it. It has none of these either
"""
QUIET: tuple[Severity, ...] = ("info", "dismissed")

Kind = Literal[
    "redis_down",
    "redis_rejects_writes",
    "replica_missing",
    "open_slot",
    "voters",
    "redis_lost_data",
    "memory_high",
    "worker_ended",
    "certificate",
    "cluster_fault",
    "outage",
    "crash_loop",
    "crashed",
    "outbox",
    "records_lost",
    "stalled",
    "failing",
    "stuck",
    "waiting_keys",
    "behind",
    "deleted_unread",
    "deleted_soon",
    "stopped",
    "dead_letters",
    "unexpected_events",
    "skipped_records",
    "late_records",
    "dropped",
    "left_topic",
    "unknown",
]
"""In the order in which problems of one severity are listed: a cause before what it can cause."""

Subject = Literal["cluster", "redis", "worker", "service", "group", "queue", "topic"]


class Reader(TypedDict):
    """A group or queue, and a topic that it reads."""

    group: str
    topic: str


class Problem(TypedDict):
    """One thing that is wrong."""

    id: str
    """Such as `stopped:billing`. It stays the same while the problem lasts."""
    kind: Kind
    severity: Severity
    subject: Subject
    name: str
    """That of the subject. Of several services, it is the first."""
    since_ms: int | None
    """When it began, if Redis shows that."""
    sentence: str
    """The headline, such as "Service billing has stopped"."""
    effect: str
    """What waits, fails or is lost, in whole sentences."""
    remedy: str
    """What to do, in whole sentences."""
    fix: str
    """The command for the last sentence of the remedy, if there is one."""
    count: int | None
    """The records, keys or crashes."""
    services: list[str]
    """The services that have it. If it is empty, all services of the `readers` have it."""
    readers: list[Reader]
    mark: str | None
    """A fingerprint that changes when more of the same happens, which ends a dismissal.

    None if the problem cannot be dismissed.
    """
    rejects: NotRequired[str]
    """For the kind "redis_rejects_writes", the reason: a key of `REJECTIONS`."""


def build_problem(
    kind: Kind,
    severity: Severity,
    subject: Subject,
    name: str,
    *,
    sentence: str,
    effect: str,
    remedy: str,
    fix: str = "",
    since_ms: int | None = None,
    count: int | None = None,
    services: Iterable[str] = (),
    readers: Iterable[tuple[str, str]] = (),
    fingerprint: str | None = None,
    detail: str = "",
) -> Problem:
    """Return a problem. `detail`, such as a topic, distinguishes the ids of those with the same kind and name."""
    return {
        "id": ":".join(filter(None, (kind, name, detail))),
        "kind": kind,
        "severity": severity,
        "subject": subject,
        "name": name,
        "since_ms": since_ms,
        "sentence": sentence,
        "effect": effect.strip(),
        "remedy": remedy,
        "fix": fix,
        "count": count,
        "services": sorted(set(services)),
        "readers": [{"group": group, "topic": topic} for group, topic in sorted(set(readers))],
        "mark": fingerprint,
    }


def sort_problems(problems: Iterable[Problem]) -> list[Problem]:
    """Return the problems with the worst first. Within a kind, the newest comes first: the others are known."""
    severities = get_args(Severity)
    kinds = get_args(Kind)

    def rank(problem: Problem) -> tuple[int, int, int, str]:
        since_minute = (problem["since_ms"] or 0) // 60_000  # so that all views, each at its own time, have one order
        return severities.index(problem["severity"]), kinds.index(problem["kind"]), -since_minute, problem["id"]

    return sorted(problems, key=rank)


def select_pressing(problems: Iterable[Problem]) -> list[Problem]:
    """Return the problems that need a person."""
    return [problem for problem in problems if problem["severity"] not in QUIET]
