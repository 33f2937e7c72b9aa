"""The format of subscriptions and assignments in classic consumer groups.

The broker does not need them to run a group. It reads them to show the topics of a group and the partitions of its
members, and to convert a classic group to KIP-848. Each version only adds fields at the end.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from redbroker.base.types import TopicPartition
from redbroker.wire.schema import MalformedMessage, Struct, get_decoder, get_encoder, parse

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
NEWEST_VERSION = 3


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
    version, message = _decode_versioned(SUBSCRIPTION, data)
    return Subscription(
        version=version,
        topics=tuple(message.topics),
        owned=_flatten_partitions(message.owned_partitions),
        generation=message.generation_id,
        rack=message.rack_id,
        user_data=bytes(message.user_data or b""),
    )


def read_topics(data: bytes) -> tuple[str, ...]:
    """Decode only the topics of a subscription, as Kafka does to find the groups that read a topic.

    It reads every subscription as version 0. So it also works for clients that state version 1, but leave out the
    fields which that version has added.
    """
    _, message = _decode_versioned(SUBSCRIPTION, data, max_version=0)
    return tuple(message.topics)


def read_assignment(data: bytes) -> tuple[TopicPartition, ...]:
    """Decode an assignment. Empty bytes mean no partitions. Raises `MalformedMessage`."""
    if not data:
        return ()
    _, message = _decode_versioned(ASSIGNMENT, data)
    return _flatten_partitions(message.assigned_partitions)


def write_assignment(partitions: Any, version: int = 0) -> bytes:
    """Encode an assignment of `TopicPartition`s, as the leader of a classic group does."""
    indexes_by_topic: dict[str, list[int]] = {}
    for topic, index in partitions:
        indexes_by_topic.setdefault(topic, []).append(index)
    topics = [AssignedTopic(topic=topic, partitions=indexes) for topic, indexes in indexes_by_topic.items()]
    message = ASSIGNMENT.cls(assigned_partitions=topics)
    parts: list[bytes] = [version.to_bytes(2, "big")]
    encode = get_encoder(ASSIGNMENT, min(version, NEWEST_VERSION), flexible=False)
    encode(message, parts.append)
    return b"".join(parts)


def _flatten_partitions(topics: Iterable[Any]) -> tuple[TopicPartition, ...]:
    """Convert decoded structs with a `topic` and its `partitions` to one `TopicPartition` for each partition."""
    partitions = []
    for entry in topics:
        partitions += [TopicPartition(entry.topic, index) for index in entry.partitions]
    return tuple(partitions)


def _decode_versioned(definition: Struct, data: bytes, max_version: int = NEWEST_VERSION) -> tuple[int, Any]:
    """Decode a message that begins with its version, and return both. Raises `MalformedMessage`.

    Fields that were added after `max_version` are not read.
    """
    if len(data) < 2:
        raise MalformedMessage("the version is missing")
    version = int.from_bytes(data[:2], "big", signed=True)
    if version < 0:
        raise MalformedMessage(f"{version} is not a version")
    decode = get_decoder(definition, min(version, max_version), flexible=False)
    message, _ = decode(data, 2)  # from position 2, after the version
    return version, message
