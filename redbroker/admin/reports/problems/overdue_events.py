"""Delayed events whose time has long passed, or that are kept back. Those that are not due yet are no problem."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.reports.problems.symptoms import STOPPED_S
from redbroker.admin.wording import format_duration
from redbroker.base.command_lines import format_command
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.admin.reports.service_facts import ServiceFacts


def find_overdue_events(facts: ServiceFacts) -> Iterator[Problem]:
    """Yield a problem for each topic with such events. They are no lag, so no other problem shows them."""
    for topic, row in facts.delayed_events.items():
        if row["undecided"]:
            yield _build_undecided_problem(topic, row["undecided"])
        due_ms = row["next_due_ms"]
        if due_ms is None or facts.now_ms - due_ms < STOPPED_S * 1000:
            continue
        duration = format_duration((facts.now_ms - due_ms) / 1000)
        yield build_problem(
            "stalled",
            "warning",
            "topic",
            topic,
            detail="delayed_events",
            sentence=f"Topic {topic} has {format_count(row['overdue'], 'overdue event')}",
            effect=f"The oldest delayed event has been due for {duration}, but no process has appended it.",
            remedy="Start a worker, or a service that reads the topic. If one runs, read its log."
            " See which partitions have them.",
            fix=format_command("topic describe", topic),
            since_ms=due_ms,
            count=row["overdue"],
            fingerprint=str(due_ms),
        )


def _build_undecided_problem(topic: str, count: int) -> Problem:
    return build_problem(
        "stalled",
        "warning",
        "topic",
        topic,
        detail="undecided_events",
        sentence=f"Topic {topic} has {format_count(count, 'undecided event')}",
        effect="These delayed events are kept back, because nothing shows whether their transaction has committed.",
        remedy="Deliver them with `--outcome commit` if their handler copes with a needless event, or delete them with"
        " `--outcome abort`.",
        fix=format_command("transaction settle", topic, options=["--outcome", "commit"]),
        count=count,
    )
