"""The group types, with one declaration each.

`Groups` loads, changes and stores groups of every type in the same way. `docs/internals/design.md` lists the steps.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.machines import classic_group, consumer_group, later_group, migration, share_group
from redbroker.machines.classic_group import ClassicGroup, Heartbeat, JoinGroup, LeaveGroup, Member, SyncGroup
from redbroker.machines.consumer_group import ConsumerGroup
from redbroker.machines.group import CONSUMER_PROTOCOL, Group, LaterValue, Refresh, Step
from redbroker.machines.later_group import LaterGroup
from redbroker.machines.reconciliation import member_to_json
from redbroker.machines.share_group import ShareGroup
from redbroker.wire.consumer_protocol import read_assignment, read_topics
from redbroker.wire.schema import MalformedMessage

if TYPE_CHECKING:
    from redbroker.machines.group import GroupContext
    from redbroker.settings.config import Settings


PackedMembers = dict[str, tuple[Any, orjson.Fragment]]
"""By member id: a member, and its stored value."""


class GroupType(NamedTuple):
    """What the engine must know about one group type.

    `step` applies an event: (group, event, now_ms, settings, context) -> Step.
    `from_json` reads the stored value, and `member_to_json` returns that of a member.
    `owners` returns `topic:partition` -> `member id epoch client host`.
    `subscribed` returns whether a member reads a topic.
    `events` names the classes that create a group of this type. `converts` are the types of groups that they change to
    this type; groups of others reject them.
    """

    step: Callable[[Any, Any, int, Settings, GroupContext], Step]
    from_json: Callable[[Mapping[str, Any]], Group]
    member_to_json: Callable[[Any], Any]
    owners: Callable[[Any], Mapping[str, str]]
    subscribed: Callable[[Any, str], bool]
    events: tuple[str, ...] = ()
    converts: tuple[str, ...] = ()


def step(group: Group | None, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a group of any type, or to None if there is none. That is a classic group."""
    if isinstance(group, LaterGroup):
        return later_group.step(group, event)
    current = "classic" if group is None else group.type
    wanted = TYPE_BY_EVENT.get(type(event).__name__, current)
    if group is not None and current not in (wanted, *GROUP_TYPES[wanted].converts):
        return Step(group, wrong_type(wanted))
    result = GROUP_TYPES[wanted].step(group, event, now_ms, settings, context)
    if outgrows(group, result.group, settings.group_bytes_max):
        message = "The members of the group would exceed group_bytes_max. Fix: use fewer, or raise this setting."
        return Step(group, KafkaError(ErrorCode.GROUP_MAX_SIZE_REACHED, message))
    return result


def outgrows(before: Group | None, after: Group | None, bytes_max: int) -> bool:
    """Whether the members have grown, to more than `bytes_max`. A classic group checks this itself."""
    if after is None or after is before or after.type == "classic":
        return False
    old = before.members if before and before.type == after.type else {}
    new = after.members
    added = sum(each.nbytes for name, each in new.items() if old.get(name) is not each)
    grown = added > 0 and added > sum(each.nbytes for name, each in old.items() if new.get(name) is not each)
    return bool(grown and sum(each.nbytes for each in new.values()) > bytes_max)


def wrong_type(wanted: str) -> KafkaError:
    """The error if a group has another type than a request needs."""
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"There is a group with this name, but it is not a {wanted} group.")


def pack(group: Group | None, packed: PackedMembers) -> bytes:
    """The stored value of a group; empty if there is none.

    `packed` has the members as they were stored last. Most events change one of them, and groups can have thousands.
    """
    if group is None:
        return b""
    group_type = GROUP_TYPES[group.type]
    without_members = replace(cast(Any, group), members={})
    for member_id in packed.keys() - group.members.keys():
        del packed[member_id]
    for member_id, member in group.members.items():
        known = packed.get(member_id)
        if known is None or known[0] is not member:
            packed[member_id] = member, orjson.Fragment(orjson.dumps(group_type.member_to_json(member)))
    members = {member_id: packed[member_id][1] for member_id in group.members}
    return orjson.dumps(without_members.to_json() | {"members": members})


def unpack(stored: bytes | None) -> Group | None:
    """The group that `pack` stored. It is a `LaterGroup` if only a later version can read it."""
    if not stored:
        return None
    try:
        value = orjson.loads(stored)
        if value["type"] not in GROUP_TYPES:
            return later_group.of_type(value["type"])
        return GROUP_TYPES[value["type"]].from_json(value)
    except LaterValue as unknown:
        return LaterGroup(value["type"], str(unknown), other_type=False)
    except (AttributeError, KeyError, TypeError, ValueError):
        return LaterGroup("unknown", "an unknown form", other_type=False)


def owners_of(group: Group) -> Mapping[str, str]:
    """`topic:partition` -> `member id epoch client host`, as in the `assignment` hash."""
    return GROUP_TYPES[group.type].owners(group)


def is_subscribed(group: Group, topic: str) -> bool:
    """Whether a member reads this topic."""
    return GROUP_TYPES[group.type].subscribed(group, topic)


# --- classic groups: the members' metadata and assignments are bytes that clients wrote ----------------------------


def classic_step(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Classic groups do not depend on the topics."""
    return Step(group) if isinstance(event, Refresh) else classic_group.step(group, event, now_ms, settings)


def classic_owners(group: ClassicGroup) -> Mapping[str, str]:
    """The owners according to the members' assignments; none if the members are not consumers."""
    if group.protocol_type != CONSUMER_PROTOCOL:
        return {}
    return {
        f"{topic}:{partition}": f"{member.id} {group.generation} {member.client_id} {member.client_host}"
        for member in group.members.values()
        for topic, partition in assigned_partitions(member.assignment)
    }


def classic_subscribed(group: ClassicGroup, topic: str) -> bool:
    """True also if a member's subscription is unreadable: it may contain any topic."""
    if group.protocol_type != CONSUMER_PROTOCOL:
        return False
    subscriptions = [subscribed_topics(member.metadata(group.protocol)) for member in group.members.values()]
    return any(topics is None or topic in topics for topics in subscriptions)


@lru_cache(4_096)
def assigned_partitions(assignment: bytes) -> tuple[TopicPartition, ...]:
    """The partitions of a member's assignment; none if it is unreadable."""
    with contextlib.suppress(MalformedMessage):
        return read_assignment(assignment)
    return ()


@lru_cache(4_096)
def subscribed_topics(metadata: bytes) -> frozenset[str] | None:
    """The topics of a member's subscription; None if it is unreadable."""
    with contextlib.suppress(MalformedMessage):
        return frozenset(read_topics(metadata))
    return None


# --- share groups: several members can read a partition, so it has no owner ----------------------------------------


def share_step(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """A share group has no members of the classic protocol, and accepts none."""
    return not_classic(group, event, now_ms, settings) or share_group.step(group, event, now_ms, settings, context)


def not_classic(group: Any, event: Any, now_ms: int, settings: Settings) -> Step | None:
    """Reject a request of the classic protocol. Returns None for other events."""
    if isinstance(event, JoinGroup):
        return Step(group, KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL, f"The group is a {group.type} group."))
    if isinstance(event, SyncGroup | Heartbeat | LeaveGroup):
        return replace(classic_group.step(None, event, now_ms, settings), group=group)
    return None


# --- streams groups: without members, they can become classic groups, and back. The offsets stay -------------------


def streams_step(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a streams group, or its heartbeat to a classic group."""
    from redbroker.machines.streams import heartbeat  # few processes need it, and each command would load it

    if isinstance(group, ClassicGroup):
        if group.members or event.member_epoch != 0:
            return Step(group, wrong_type("streams"))
        result = heartbeat.step(None, event, now_ms, settings, context)
    elif isinstance(event, JoinGroup) and not group.members:
        result = classic_group.step(None, event, now_ms, settings)
    else:
        rejected = not_classic(group, event, now_ms, settings)
        return rejected or heartbeat.step(group, event, now_ms, settings, context)
    return result if result.group else replace(result, group=group)


def streams_from_json(value: Mapping[str, Any]) -> Group:
    """Read a stored streams group."""
    from redbroker.machines.streams.group import from_json

    return from_json(value)


# --- the table ---------------------------------------------------------------------------------------------------

GROUP_TYPES = {
    "classic": GroupType(classic_step, ClassicGroup.from_json, Member.to_json, classic_owners, classic_subscribed),
    "consumer": GroupType(
        migration.step,
        consumer_group.from_json,
        member_to_json,
        ConsumerGroup.owners,
        ConsumerGroup.subscribed,
        events=("ConsumerHeartbeat",),
        converts=("classic",),
    ),
    "share": GroupType(
        share_step,
        share_group.from_json,
        member_to_json,
        lambda group: {},
        ShareGroup.subscribed,
        events=("ShareHeartbeat", "ChangeOffsets"),
    ),
    "streams": GroupType(
        streams_step,
        streams_from_json,
        lambda member: member.to_json(),
        lambda group: group.owners(),
        lambda group, topic: group.subscribed(topic),
        events=("StreamsHeartbeat",),
        converts=("classic",),
    ),
}
TYPE_BY_EVENT = {event: name for name, each in GROUP_TYPES.items() for event in each.events}
