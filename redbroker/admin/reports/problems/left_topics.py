"""Topics that a group no longer reads, but in which it still has offsets."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.base.command_lines import format_command
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.admin.reports.service_facts import ServiceFacts


def find_left_topics(facts: ServiceFacts) -> Iterator[Problem]:
    """Yield a harmless problem for each such topic that has got records since."""
    for name, group in facts.groups.items():
        for topic, row in group.lags.items():
            if row["not_due"] == "left" and row["lag"]:
                messages = format_count(row["lag"], "message")
                yield build_problem(
                    "left_topic",
                    "info",
                    "group",
                    name,
                    detail=topic,
                    sentence=f"Group {name} no longer reads {topic}",
                    effect=f"Its lag still counts {messages} there, until retention deletes them.",
                    remedy="If that is intended, let the group forget the topic.",
                    fix=format_command("group forget-topic", name, topic),
                    since_ms=facts.now_ms - round((row["lag_s"] or 0.0) * 1000),
                    count=row["lag"],
                    readers=[(name, topic)],
                    fingerprint="left",
                )
