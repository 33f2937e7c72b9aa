"""Sorts the members of groups by their process and their service, as far as they have labels."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.rules.reconciliation import Member, get_label

if TYPE_CHECKING:
    from redbroker.admin.reports.groups import MemberRow
    from redbroker.engine.rules.group import Group
    from redbroker.engine.rules.member_label import MemberLabel


class Process(NamedTuple):
    """The members that one process has in a group. A member without a label counts as a process without names."""

    service: str | None
    name: str | None
    """`host:pid`."""
    members: list[MemberRow]


def list_running_labels(group: Group) -> list[MemberLabel | None]:
    """Return the label of each member, or None where it has none. Static members that have stopped are left out."""
    labels = []
    for member in group.members.values():
        has_stopped = isinstance(member, Member) and member.is_away
        if not has_stopped:
            labels.append(get_label(member))
    return labels


def list_processes(members: Iterable[MemberRow]) -> list[Process]:
    """Return the processes of these members, sorted by service and name. Members without a label come last."""
    members_by_process: dict[tuple[str, str], list[MemberRow]] = {}
    unnamed = []
    for member in members:
        service = member["service"]
        process = member["process"]
        if service is None or process is None:
            unnamed.append(Process(service=None, name=None, members=[member]))
        else:
            members_by_process.setdefault((service, process), []).append(member)
    named = []
    for service, process in sorted(members_by_process):
        own_members = sorted(members_by_process[service, process], key=lambda member: member["handler"] or "")
        named.append(Process(service, process, own_members))
    return named + unnamed
