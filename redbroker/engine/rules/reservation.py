"""Reserves a topic in the former name of a group, so that a process that still has that name gets no partitions.

Each process of the new name puts a placeholder into the old group: a member that has all partitions, and never revokes
them. Every client waits for partitions that another member has, so this also holds back those that know nothing of
renames. The placeholders of one new name have the same partitions. They leave and expire as other members do.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.assigned_group import AssignedGroup, update_topics, with_member
from redbroker.engine.rules.group import GroupContext, Step, TypedEvent
from redbroker.engine.rules.reconciliation import JOIN, Member

if TYPE_CHECKING:
    from redbroker.engine.rules.assignors import Partitions

PLACEHOLDER_PREFIX = "placeholder-"
"""Begins the member id of a placeholder."""


@dataclass(frozen=True, slots=True)
class Reserve(TypedEvent):
    """The event that adds or renews a placeholder. The response is its member epoch, or NON_EMPTY_GROUP.

    `topics` are a topic, and the old group's retry topics for it. `partitions` are all of theirs.
    """

    group_type = "consumer"

    member_id: str
    new_name: str
    host: str
    topics: tuple[str, ...]
    partitions: Partitions
    session_timeout_ms: int
    member_epoch: ClassVar[int] = JOIN  # like a join, it converts a classic group

    @property
    def client_id(self) -> str:
        """Says to a person what the placeholder is for, and to other placeholders whose it is."""
        return f"renamed-to-{self.new_name}"


def is_placeholder(member_id: str) -> bool:
    """Return whether a member only reserves partitions for the new name of its group."""
    return member_id.startswith(PLACEHOLDER_PREFIX)


def reserve(group: AssignedGroup, event: Reserve, context: GroupContext) -> Step:
    """Add or renew a placeholder in the old group of a rename. Raises NON_EMPTY_GROUP while that reads the topic.

    A placeholder is a member that has all partitions of the topic and never revokes them, so that a process with the
    old name gets none. It follows the epoch of the group at once, which is the response. Its session is renewed.
    """
    _require_free(group, event)
    known = group.members.get(event.member_id)
    placeholder = replace(
        known or Member(event.member_id, client_id=event.client_id, client_host=event.host),
        topics=event.topics,
        assigned=event.partitions,
        session_timeout_ms=event.session_timeout_ms,
    )
    if placeholder != known:
        group = update_topics(with_member(group, placeholder), context, bump_epoch=True)
    if placeholder.epoch != group.epoch:
        group = with_member(group, replace(placeholder, epoch=group.epoch, since=placeholder.since or group.epoch))
    return Step(group, group.epoch, touched=frozenset({event.member_id}))


def _require_free(group: AssignedGroup, event: Reserve) -> None:
    """Raise NON_EMPTY_GROUP unless the new name of a renamed group may reserve these partitions in the old group.

    It may not if another member has one of them. A member that only subscribes to their topics prevents the first
    reservation, but not later ones. The members that reserve for the same new name (placeholders with this client id)
    share the partitions.
    """
    is_reserved = False
    is_awaited = False
    is_owned = False
    for member in group.members.values():
        has_partitions = not member.held.isdisjoint(event.partitions)
        if is_placeholder(member.id) and member.client_id == event.client_id:
            is_reserved |= has_partitions
        else:
            is_owned |= has_partitions
            is_awaited |= not group.subscribed_names(member).isdisjoint(event.topics)
    if is_owned or (is_awaited and not is_reserved):
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, "The group has members that read the topic.")
