"""Types and functions that all layers use."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError

BROADCAST = "(broadcast)"
"""Stands in the place of a group for the handlers that have none: in `health()`, reports and stored declarations."""
GROUP_ID_BYTES_MAX = 32_767
"""The longest string in Kafka's protocol. Flexible versions could contain a longer one."""
AFTER_SET_HEADER = "rb-after-set"
"""The ids of the sets with a unique key whose final job this record is, or comes from. Each handler passes it on."""
TAGS = ("kind", "type", "event_type", "tag")
"""The fields in which a record usually names its type."""


class TopicPartition(NamedTuple):
    """One partition of one topic: the unit of ordering, storage and assignment."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}:{self.partition}"


class ConsumerRecord(NamedTuple):
    """One record that a consumer returns. Key and value are bytes, or the results of the consumer's deserializers."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    key: Any
    value: Any
    headers: Sequence[tuple[str, bytes | None]] = ()
    leader_epoch: int = -1


def check_group_id(group_id: str) -> None:
    """Raise INVALID_GROUP_ID if no group can have this id."""
    if not group_id or "\0" in group_id or len(group_id.encode()) > GROUP_ID_BYTES_MAX:
        raise KafkaError(ErrorCode.INVALID_GROUP_ID, "A group id is 1 to 32,767 bytes of UTF-8 without NUL.")


def format_record_position(topic: str, partition: int, offset: int) -> str:
    """Format the position of a record as logs, errors and commands show it: `orders:3:41`."""
    return f"{topic}:{partition}:{offset}"


def split_into_chunks[T](items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Split a sequence into parts of at most `size` items."""
    for start in range(0, len(items), size):
        yield items[start : start + size]
