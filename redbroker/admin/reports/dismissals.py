"""The problems that an operator has accepted.

A dismissed problem returns when more of the same happens. One that is dismissed for always returns only if its severity
rises. If Redis loses a dismissal, the problem returns, too, so a part of `engine.activity` is safe enough for them.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.admin.reports.problem_rows import Problem
    from redbroker.engine import Engine

ALWAYS = "*"
Dismissals = Mapping[str, Sequence[str]]
"""By the id of a problem: what was accepted, each as "<severity> <fingerprint>"."""


async def load_dismissals(engine: Engine) -> Dismissals:
    """Load all dismissals. Raises KafkaError."""
    reports = await engine.activity.read_cluster_reports("dismissed")
    return {field.partition(" ")[2]: report.text.decode().split("\n") for field, report in reports.items()}


async def store_dismissal(engine: Engine, problem_id: str, problems: Sequence[Problem], *, always: bool) -> None:
    """Dismiss the problems with this id. Without any, delete the dismissal. Raises KafkaError."""
    accepted = [f"{problem['severity']} {ALWAYS if always else problem['mark']}" for problem in problems]
    await engine.activity.store_cluster_report("dismissed", "", problem_id, "\n".join(accepted).encode())


def is_dismissed(problem: Problem, dismissals: Dismissals) -> bool:
    """Return whether an operator has accepted this problem as it is now.

    `mark` is the fingerprint of a problem, which changes when more of the same happens. It is None if the problem
    cannot be dismissed. A dismissal for `ALWAYS` ends only if the problem becomes critical.
    """
    if problem["mark"] is None:
        return False
    for accepted in dismissals.get(problem["id"], ()):
        severity, _, fingerprint = accepted.partition(" ")
        is_worse = problem["severity"] == "critical" and severity != "critical"
        if fingerprint == problem["mark"] or (fingerprint == ALWAYS and not is_worse):
            return True
    return False
