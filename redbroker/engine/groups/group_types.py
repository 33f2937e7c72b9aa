"""The group types, with one declaration each.

`Groups` loads, changes and stores groups of every type in the same way. `docs/internals/design.md` lists the steps.
"""

import contextlib
import zlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import orjson

from redbroker.base.client_names import name_kafka_client
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.rules import classic_group, consumer_group, later_group, migration, share_group
from redbroker.engine.rules.classic_types import CLASSIC_REQUESTS
from redbroker.engine.rules.group import CONSUMER_PROTOCOL, Expire, Group, LaterValue, Refresh, Step, TypedEvent
from redbroker.engine.rules.later_group import LaterGroup
from redbroker.engine.rules.reconciliation import Member, get_label, member_to_json
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.engine.rules.topic_readers import TopicReader, add_reader, remove_reader, select_replaced
from redbroker.wire import consumer_protocol, schema

if TYPE_CHECKING:
    from redbroker.engine.rules.classic_group import ClassicGroup
    from redbroker.engine.rules.group import GroupContext
    from redbroker.settings.config import Settings


NAME_OF_QUEUE = (
    "There is a group with this name, but it is not a consumer group: it is a queue or share group. Groups, queues and"
    " stream applications share one set of names. Fix: use another name for the one that is new."
)
PackedMembers = dict[str, tuple[Any, orjson.Fragment]]
"""A cache by member id: a member, and its JSON."""


class GroupType(NamedTuple):
    """What the engine must know about one group type.

    `step` applies an event: (group, event, now_ms, settings, context) -> Step.

    `from_json` decodes a stored group, and `member_to_json` encodes one member.

    `owners` maps each `topic:partition` to `member id epoch client host`. `subscribed` returns whether a member reads a
    topic.

    A `TypedEvent` of this type may convert a group that has one of the types in `converts`. A group of any other type
    rejects it.
    """

    step: Callable[[Any, Any, int, Settings, GroupContext], Step]
    from_json: Callable[[Mapping[str, Any]], Group]
    member_to_json: Callable[[Any], Any]
    owners: Callable[[Any], Mapping[str, str]]
    subscribed: Callable[[Any, str], bool]
    converts: tuple[str, ...] = ()


def step(group: Group | None, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a group of any type, with the state machine that the event needs.

    `group` is None if there is none; that counts as a classic group. If the group has the wrong type for the event, or
    would become too large, it stays unchanged and the response is an error.
    """
    if isinstance(group, LaterGroup):
        return later_group.step(group, event)
    current_type = "classic" if group is None else group.type
    required_type = event.group_type if isinstance(event, TypedEvent) else current_type
    group_type = GROUP_TYPES[required_type]
    if current_type == "share" and required_type == "consumer":
        return Step(group, KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, NAME_OF_QUEUE))
    if group is not None and current_type not in (required_type, *group_type.converts):
        return Step(group, wrong_type_error(required_type))
    result = group_type.step(group, event, now_ms, settings, context)
    if grows_beyond_limit(group, result.group, settings.group_bytes_max):
        message = "The members of the group would exceed group_bytes_max. Fix: use fewer, or raise this setting."
        return Step(group, KafkaError(ErrorCode.GROUP_MAX_SIZE_REACHED, message))
    # Keep track of which process reads which topics, to notice when the group leaves one.
    return remember_readers(group, event, result, now_ms)


def grows_beyond_limit(before: Group | None, after: Group | None, bytes_max: int) -> bool:
    """Return whether a change has made the members of a group larger in total, and larger than `bytes_max`.

    It is always False for a classic group, whose state machine checks the limit itself. Members are immutable, so one
    that is not the same object as before has changed.
    """
    if after is None or after is before or after.type == "classic":
        return False
    old_members = before.members if before and before.type == after.type else {}
    new_members = after.members
    added_bytes = sum(member.nbytes for name, member in new_members.items() if old_members.get(name) is not member)
    if added_bytes <= 0:
        return False
    removed_bytes = sum(member.nbytes for name, member in old_members.items() if new_members.get(name) is not member)
    if added_bytes <= removed_bytes:
        return False
    total_bytes: int = sum(member.nbytes for member in new_members.values())
    return total_bytes > bytes_max


def wrong_type_error(required_type: str) -> KafkaError:
    """Return the error for a request that needs a group of another type."""
    return KafkaError(
        ErrorCode.GROUP_ID_NOT_FOUND, f"There is a group with this name, but it is not a {required_type} group."
    )


def pack(group: Group | None, packed: PackedMembers) -> bytes:
    """Encode a group as its stored value. Return b"" if there is no group.

    `packed` caches each member with its JSON, and is updated here. Only changed members are encoded again, because most
    events change one member, and groups can have thousands.
    """
    if group is None:
        return b""
    group_type = GROUP_TYPES[group.type]
    without_members = replace(cast(Any, group), members={})
    for member_id in packed.keys() - group.members.keys():
        del packed[member_id]
    for member_id, member in group.members.items():
        cached = packed.get(member_id)  # the member as it was last encoded, and that JSON
        if cached is None or cached[0] is not member:
            member_json = orjson.dumps(group_type.member_to_json(member))
            packed[member_id] = member, orjson.Fragment(member_json)
    members = {member_id: packed[member_id][1] for member_id in group.members}
    return orjson.dumps(without_members.to_json() | {"members": members})


def unpack(stored: bytes | None) -> Group | None:
    """Decode a group that `pack` has encoded, or return None if nothing is stored.

    If only a later version of RedBroker can read the value, return a `LaterGroup`, a placeholder with the reason.
    """
    if not stored:
        return None
    try:
        value = orjson.loads(stored)
        if value["type"] not in GROUP_TYPES:
            return later_group.build_unknown_type_group(value["type"])
        return GROUP_TYPES[value["type"]].from_json(value)
    except LaterValue as unknown:
        return LaterGroup(value["type"], str(unknown), other_type=False)
    except AttributeError, KeyError, TypeError, ValueError:
        return LaterGroup("unknown", "an unknown form", other_type=False)


def find_partition_owners(group: Group) -> Mapping[str, str]:
    """Return the owner of each assigned partition, as the `assignment` hash in Redis has it.

    Keys are `<topic>:<partition>`, and values are `<member id> <epoch> <client id> <host>`.
    """
    return GROUP_TYPES[group.type].owners(group)


def is_subscribed(group: Group, topic: str) -> bool:
    """Return whether a member of the group reads this topic."""
    return GROUP_TYPES[group.type].subscribed(group, topic)


def get_owed_topics(group: Group | None) -> frozenset[str]:
    """Return the topics that handlers or streams of a group have subscribed to. It may have left some since."""
    return group.owed_topics if isinstance(group, consumer_group.ConsumerGroup) else frozenset()


# --- topics that a group has left: see engine/rules/topic_readers.py --------------------------------------------------

WITH_READERS = (classic_group.ClassicGroup, consumer_group.ConsumerGroup)


def remember_readers(before: Group | None, event: Any, result: Step, now_ms: int) -> Step:
    """Return the result of an event, with the `readers` of the group updated for members that go or subscribe.

    `readers` has the last process that has subscribed to each topic. From them, `find_left_topics` concludes that a new
    version of a service no longer reads a topic. Only groups of consumers have them.
    """
    group = result.group
    if group is before or not isinstance(group, WITH_READERS) or group.protocol_type != CONSUMER_PROTOCOL:
        return result
    readers = before.readers if isinstance(before, WITH_READERS) else {}
    old_members = before.members if before else {}
    is_subscribing = isinstance(event, consumer_group.ConsumerHeartbeat) and event.subscribes
    if readers and (gone_ids := old_members.keys() - group.members.keys()):
        topics = {topic for member_id in gone_ids for topic in _list_named_topics(old_members[member_id])}
        readers = remove_reader(readers, topics, now_ms, has_expired=isinstance(event, Expire))
    if is_subscribing or isinstance(event, classic_group.JoinGroup):
        new_ids = group.members.keys() - old_members.keys()  # the request of a new member may have no id
        for member_id in new_ids or (group.members.keys() & {event.member_id}):
            member = group.members[member_id]
            old_member = old_members.get(member_id)
            if old_member is None or _list_named_topics(old_member) != _list_named_topics(member):
                readers = add_reader(readers, *_describe_process(group, member), now_ms)
    return result if readers == group.readers else replace(result, group=replace(group, readers=readers))


def find_left_topics(group: Group | None, now_ms: int) -> set[str]:
    """Return the topics that a group has left: a new version of its service no longer subscribes to them.

    That is so if the last process that read the topic was replaced by one without it, its service still has a member in
    the group, and no member subscribes to the topic.
    """
    if not isinstance(group, WITH_READERS):
        return set()
    replaced = select_replaced(group.readers, now_ms)
    services = set(map(_name_service, group.members.values())) if replaced else set()
    return {
        topic for topic, reader in replaced.items() if reader.service in services and not is_subscribed(group, topic)
    }


def _describe_process(group: Group, member: Any) -> tuple[TopicReader, frozenset[str]]:
    """Return which process a member belongs to, and the topics that all members of this process subscribe to.

    Only members of the SDK name their process, in a label. For Kafka's clients, a checksum of the topics stands for it.
    """
    topics = _list_named_topics(member)
    label = get_label(member)
    if label is None:
        checksum = zlib.crc32(ascii(sorted(topics)).encode())
        return TopicReader(_name_service(member), f"{checksum:x}"), topics
    for other in group.members.values():
        other_label = get_label(other)
        if other_label and (other_label.service, other_label.process) == (label.service, label.process):
            topics |= _list_named_topics(other)
    return TopicReader(label.service, label.process), topics


def _name_service(member: Any) -> str:
    label = get_label(member)
    return label.service if label else name_kafka_client(member.client_id, fallback="")


def _list_named_topics(member: Any) -> frozenset[str]:
    """Return the topics that a member of a classic group or a consumer group subscribes to by name."""
    if isinstance(member, Member):
        return frozenset(member.topics)
    metadata = next((metadata for _, metadata in member.protocols), b"")
    return decode_subscribed_topics(metadata) or frozenset()


# --- classic groups: the members' metadata and assignments are bytes that clients wrote ----------------------------


def step_classic_group(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a classic group. Ignore `Refresh`, because these groups do not depend on the topics."""
    if isinstance(event, Refresh):
        return Step(group)
    return classic_group.step(group, event, now_ms, settings)


def find_classic_owners(group: ClassicGroup) -> Mapping[str, str]:
    """Return the owner of each partition in the members' assignments. It is empty if they are not consumers."""
    if group.protocol_type != CONSUMER_PROTOCOL:
        return {}
    owners = {}
    for member in group.members.values():
        owner = f"{member.id} {group.generation} {member.client_id} {member.client_host}"
        for topic, partition in decode_assigned_partitions(member.assignment):
            owners[f"{topic}:{partition}"] = owner
    return owners


def is_classic_subscribed(group: ClassicGroup, topic: str) -> bool:
    """Return whether any member of a classic group subscribes to a topic.

    A subscription that cannot be decoded (None) is assumed to contain the topic.
    """
    if group.protocol_type != CONSUMER_PROTOCOL:
        return False
    subscriptions = [decode_subscribed_topics(member.get_metadata(group.protocol)) for member in group.members.values()]
    return any(topics is None or topic in topics for topics in subscriptions)


@lru_cache(4_096)
def decode_assigned_partitions(assignment: bytes) -> tuple[TopicPartition, ...]:
    """Decode the partitions of a member's assignment. Return an empty tuple if it is unreadable."""
    with contextlib.suppress(schema.MalformedMessage):
        return consumer_protocol.read_assignment(assignment)
    return ()


@lru_cache(4_096)
def decode_subscribed_topics(metadata: bytes) -> frozenset[str] | None:
    """Decode the topics of a member's subscription. Return None if it is unreadable."""
    with contextlib.suppress(schema.MalformedMessage):
        return frozenset(consumer_protocol.read_topics(metadata))
    return None


# --- share groups: several members can read a partition, so it has no owner ----------------------------------------


def step_share_group(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a share group. Reject requests of the classic protocol, which share groups lack."""
    rejection = reject_classic_request(group, event, now_ms, settings)
    return rejection or share_group.step(group, event, now_ms, settings, context)


def reject_classic_request(group: Any, event: Any, now_ms: int, settings: Settings) -> Step | None:
    """Reject a request of the classic protocol, and leave the group unchanged. Return None for other events.

    SyncGroup, Heartbeat and LeaveGroup get the response that they would get if there were no group.
    """
    if not isinstance(event, CLASSIC_REQUESTS):
        return None
    if isinstance(event, classic_group.JoinGroup):
        return Step(group, KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL, f"The group is a {group.type} group."))
    return replace(classic_group.step(None, event, now_ms, settings), group=group)


# --- streams groups: without members, they can become classic groups, and back. The offsets stay -------------------


def step_streams_group(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a streams group, or a streams heartbeat to a classic group.

    A group without members changes its type when a member of the other type joins. If that member is rejected, the
    group stays as it was.
    """
    from redbroker.engine.rules.streams_groups import heartbeat  # few processes need it, and each command would load it

    if isinstance(group, classic_group.ClassicGroup):
        is_joining = event.member_epoch == 0
        if group.members or not is_joining:
            return Step(group, wrong_type_error("streams"))
        result = heartbeat.step(None, event, now_ms, settings, context)
    elif isinstance(event, classic_group.JoinGroup) and not group.members:
        result = classic_group.step(None, event, now_ms, settings)
    else:
        rejected = reject_classic_request(group, event, now_ms, settings)
        return rejected or heartbeat.step(group, event, now_ms, settings, context)
    # To change the type, the event was applied as if there were no group. If it has created none, keep the old one.
    return result if result.group else replace(result, group=group)


def streams_from_json(value: Mapping[str, Any]) -> Group:
    """Read a stored streams group."""
    from redbroker.engine.rules.streams_groups.group import from_json

    return from_json(value)


# --- the table ---------------------------------------------------------------------------------------------------

GROUP_TYPES = {
    "classic": GroupType(
        step=step_classic_group,
        from_json=classic_group.ClassicGroup.from_json,
        member_to_json=lambda member: member.to_json(),
        owners=find_classic_owners,
        subscribed=is_classic_subscribed,
    ),
    "consumer": GroupType(
        step=migration.step,
        from_json=consumer_group.from_json,
        member_to_json=member_to_json,
        owners=lambda group: group.describe_owners(),
        subscribed=lambda group, topic: group.is_subscribed(topic),
        converts=("classic",),
    ),
    "share": GroupType(
        step=step_share_group,
        from_json=share_group.from_json,
        member_to_json=member_to_json,
        owners=lambda group: {},
        subscribed=ShareGroup.is_subscribed,
    ),
    "streams": GroupType(
        step=step_streams_group,
        from_json=streams_from_json,
        member_to_json=lambda member: member.to_json(),
        owners=lambda group: group.describe_owners(),
        subscribed=lambda group, topic: group.is_subscribed(topic),
        converts=("classic",),
    ),
}
