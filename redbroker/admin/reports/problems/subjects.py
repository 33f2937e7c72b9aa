"""What a group is to its operator, how to retire it, and how long a dismissal of its lag lasts."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.admin.wording import list_names
from redbroker.base.command_lines import format_command

if TYPE_CHECKING:
    from redbroker.admin.reports.problem_rows import Subject
    from redbroker.admin.reports.service_facts import GroupFacts, ServiceFacts

DAY_MS = 86_400_000


def get_subject(facts: ServiceFacts, group: str) -> Subject:
    """Return whether a group is a queue or any other group."""
    return "queue" if group in facts.queues else "group"


def is_application(facts: ServiceFacts, group: str) -> bool:
    """Return whether a group is that of a stream application of the SDK."""
    return group in facts.groups and facts.groups[group].type == "application"


def has_members(facts: ServiceFacts, group: str) -> bool:
    """Return whether a group has living members."""
    return group in facts.groups and bool(facts.groups[group].members)


def format_describe_command(facts: ServiceFacts, group: str) -> str:
    """Return the command that describes a group, a queue or a stream application."""
    if is_application(facts, group):
        return format_command("streams describe", group)
    if group in facts.queues:
        return format_command("queue describe", group)
    return format_command("group describe", group)


def advise_retiring(facts: ServiceFacts, readers: Iterable[tuple[str, str]]) -> str:
    """Return a space and a sentence about how to end the wait for these groups, each in a topic that it does not read.

    It drops work, so it is never the `fix` of a problem. A group that still has members must not be deleted: they would
    lose their place in other topics.
    """
    commands = set()
    for group, topic in readers:
        if not has_members(facts, group):
            commands.add(_format_deletion(facts, group))
        elif facts.groups[group].type in ("classic", "consumer"):
            commands.add(format_command("group forget-topic", group, topic))
    if not commands:
        return ""
    quoted_commands = [f"`{command}`" for command in sorted(commands)]
    return f" If it is no longer needed, drop what waits for it with {list_names(quoted_commands)}."


def _format_deletion(facts: ServiceFacts, group: str) -> str:
    """Return the command that deletes a group, a queue or a stream application."""
    if group in facts.queues:
        return format_command("queue delete", group)
    if is_application(facts, group):
        return format_command("streams delete", group)
    return format_command("group delete", group)


def fingerprint_today(facts: ServiceFacts) -> str:
    """Return the fingerprint of a lag whose group may run.

    Nothing shows when it had caught up, so a dismissal lasts a day.
    """
    return f"day {facts.now_ms // DAY_MS}"


def fingerprint_groups(facts: ServiceFacts, names: Iterable[str]) -> str | None:
    """Return a value that changes when these groups run again, so that their next stop is a new problem.

    The epoch alone would not do: it is always 0 with `assign()`, and begins again after the deletion of a group.
    """
    fingerprints = [_fingerprint_group(facts.groups[name]) for name in names if name in facts.groups]
    return ",".join(fingerprints) or None


def _fingerprint_group(group: GroupFacts) -> str:
    return str(group.epoch) if group.members else f"{group.epoch}@{group.last_commit_ms}"
