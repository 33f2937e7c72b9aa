"""The format of subscriptions and assignments in classic consumer groups.

The broker does not need them to run a group. It reads them to show the topics of a group and the partitions of its
members, and to convert a classic group to KIP-848. Each version only adds fields at the end.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from redbroker.base.types import TopicPartition
from redbroker.wire.schema import MalformedMessage, decoder, encoder, parse

SUBSCRIPTION = parse(
    """
    topics              []str
    user_data           bytes   ?0+     =null
    owned_partitions    []      1+
        topic           str
        partitions      []i32
    generation_id       i32     2+      =-1
    rack_id             str     3+      ?3+  =null
    """,
    "ConsumerProtocolSubscription",
)
ASSIGNMENT = parse(
    """
    assigned_partitions []
        topic           str
        partitions      []i32
    user_data           bytes   ?0+     =null
    """,
    "ConsumerProtocolAssignment",
)
AssignedTopic = ASSIGNMENT.struct("assigned_partitions")
NEWEST = 3


class Subscription(NamedTuple):
    """The topics that a member subscribes to, and the partitions that it owns. `generation` is -1 before version 2."""

    version: int
    topics: tuple[str, ...]
    owned: tuple[TopicPartition, ...] = ()
    generation: int = -1
    rack: str | None = None
    user_data: bytes = b""


def read_subscription(data: bytes) -> Subscription:
    """Decode the metadata of a member. Raises `MalformedMessage` if it is not a subscription."""
    version, value = _read(SUBSCRIPTION, data)
    owned = tuple(TopicPartition(one.topic, index) for one in value.owned_partitions for index in one.partitions)
    return Subscription(
        version, tuple(value.topics), owned, value.generation_id, value.rack_id, bytes(value.user_data or b"")
    )


def read_topics(data: bytes) -> tuple[str, ...]:
    """Decode only the topics of a subscription, as Kafka does to find the groups that read a topic.

    This also works for clients that send version 1 without its new fields.
    """
    _, value = _read(SUBSCRIPTION, data, newest=0)
    return tuple(value.topics)


def read_assignment(data: bytes) -> tuple[TopicPartition, ...]:
    """Decode an assignment. Empty bytes mean no partitions. Raises `MalformedMessage`."""
    if not data:
        return ()
    _, value = _read(ASSIGNMENT, data)
    return tuple(TopicPartition(one.topic, index) for one in value.assigned_partitions for index in one.partitions)


def write_assignment(partitions: Any, version: int = 0) -> bytes:
    """Encode an assignment of `TopicPartition`s, as the leader of a classic group does."""
    topics: dict[str, list[int]] = {}
    for topic, index in partitions:
        topics.setdefault(topic, []).append(index)
    value = ASSIGNMENT.cls(
        assigned_partitions=[AssignedTopic(topic=topic, partitions=indexes) for topic, indexes in topics.items()],
    )
    parts: list[bytes] = [version.to_bytes(2, "big")]
    encoder(ASSIGNMENT, min(version, NEWEST), False)(value, parts.append)
    return b"".join(parts)


def _read(message: Any, data: bytes, newest: int = NEWEST) -> tuple[int, Any]:
    """The version, and the message, decoded in that version but not above `newest`."""
    if len(data) < 2:
        raise MalformedMessage("the version is missing")
    version = int.from_bytes(data[:2], "big", signed=True)
    if version < 0:
        raise MalformedMessage(f"{version} is not a version")
    value, _ = decoder(message, min(version, newest), False)(data, 2)
    return version, value
