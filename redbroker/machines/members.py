"""What consumer groups (KIP-848) and streams groups (KIP-1071) do alike: they find members, and check deadlines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, Self, TypeVar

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

    def not_before(self, due_ms: int) -> Self: ...


M = TypeVar("M", bound=AnyMember)


def static_member(members: Mapping[str, M], instance_id: str | None) -> M | None:
    """The member with this group.instance.id."""
    if instance_id is None:
        return None
    return next((each for each in members.values() if each.instance_id == instance_id), None)


def find_member(members: Mapping[str, M], member_id: str, instance_id: str | None) -> M:
    """The member by its group.instance.id, if there is one, or else by its id."""
    if instance_id is None:
        if member := members.get(member_id):
            return member
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{member_id!r} is not a member of the group.")
    static = static_member(members, instance_id)
    if static is None:
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{instance_id!r} is not a static member of the group.")
    if static.id != member_id:
        raise KafkaError(ErrorCode.FENCED_INSTANCE_ID, f"{instance_id!r} belongs to member {static.id} now.")
    return static


def check_deadlines(members: Mapping[str, M], now_ms: int) -> tuple[set[str], dict[str, M]]:
    """Return the ids of members that missed a deadline, and members with a new one, because no worker checked it."""
    late = {each.id: now_ms - min(each.deadlines) for each in members.values() if each.deadlines}
    unchecked = [members[member_id] for member_id, late_ms in late.items() if late_ms > OVERDUE_MS]
    return (
        {member_id for member_id, late_ms in late.items() if 0 <= late_ms <= OVERDUE_MS},
        {each.id: each.not_before(now_ms + each.rebalance_timeout_ms) for each in unchecked},
    )
