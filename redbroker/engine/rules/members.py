"""What consumer groups (KIP-848) and streams groups (KIP-1071) do alike: they find members, and check deadlines."""

from collections.abc import Mapping, Sequence
from typing import Protocol, Self

from redbroker.base.errors import ErrorCode, KafkaError

OVERDUE_MS = 5_000
"""If a deadline is overdue by more than this, Redis or all workers were down: it begins again."""


class AnyMember(Protocol):
    """A member of either group."""

    @property
    def id(self) -> str: ...

    @property
    def instance_id(self) -> str | None: ...

    @property
    def rebalance_timeout_ms(self) -> int: ...

    @property
    def deadlines(self) -> Sequence[int]: ...

    def postpone_deadlines(self, due_ms: int) -> Self: ...


def find_static_member[M: AnyMember](members: Mapping[str, M], instance_id: str | None) -> M | None:
    """Return the member with this group.instance.id, or None if there is none or `instance_id` is None."""
    if instance_id is None:
        return None
    for member in members.values():
        if member.instance_id == instance_id:
            return member
    return None


def find_member[M: AnyMember](members: Mapping[str, M], member_id: str, instance_id: str | None) -> M:
    """Return the member with this group.instance.id or, if `instance_id` is None, with this member id.

    Raises UNKNOWN_MEMBER_ID if there is none, and FENCED_INSTANCE_ID if the static member has another member id now.
    """
    if instance_id is None:
        if member := members.get(member_id):
            return member
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{member_id!r} is not a member of the group.")
    static_member = find_static_member(members, instance_id)
    if static_member is None:
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{instance_id!r} is not a static member of the group.")
    if static_member.id != member_id:
        raise KafkaError(ErrorCode.FENCED_INSTANCE_ID, f"{instance_id!r} belongs to member {static_member.id} now.")
    return static_member


def has_deadline_before[M: AnyMember](members: Mapping[str, M], time_ms: int) -> bool:
    """Return whether any member has a deadline before this time."""
    for member in members.values():
        for deadline_ms in member.deadlines:
            if deadline_ms < time_ms:
                return True
    return False


def check_deadlines[M: AnyMember](members: Mapping[str, M], now_ms: int) -> tuple[set[str], dict[str, M]]:
    """Check the members' deadlines, and return `(missed_ids, postponed_members)`.

    `missed_ids` are the ids of the members that have missed a deadline. But if a deadline is overdue by more than
    `OVERDUE_MS`, Redis or all workers were down, so the member could not meet it. Such a member is in
    `postponed_members` instead, by id, with a whole rebalance timeout from now on.
    """
    missed_ids: set[str] = set()
    postponed_members: dict[str, M] = {}
    for member in members.values():
        if not member.deadlines:
            continue
        overdue_ms = now_ms - min(member.deadlines)
        if overdue_ms > OVERDUE_MS:
            postponed_members[member.id] = member.postpone_deadlines(now_ms + member.rebalance_timeout_ms)
        elif overdue_ms >= 0:
            missed_ids.add(member.id)
    return missed_ids, postponed_members
