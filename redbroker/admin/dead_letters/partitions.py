"""Chooses the partition for a resent dead letter, so that it stays with the other records of its key."""

import zlib
from typing import TYPE_CHECKING

from redbroker.base.retry_topics import RESUME_PARTITION_HEADER
from redbroker.client.values.windowed_key import get_partitioning_bytes
from redbroker.wire.partitioner import choose_partition

if TYPE_CHECKING:
    from redbroker.admin.dead_letters.letters import DeadLetter
    from redbroker.engine.metadata.topic import Topic


def choose_resend_partition(dead_letter: DeadLetter, topic: Topic) -> int | None:
    """Return the partition of `topic` to resend a dead letter to, or None to let the producer choose one.

    A record goes back to its old partition if a known hash of its key still gives that one. If `topic` is not its
    origin, it is an internal topic of a stream application, in which only a part of the record has failed.
    """
    is_part = not dead_letter.get_failure_header("origin").startswith(f"{topic.name}/")
    if is_part:
        return _find_partition_of_part(dead_letter, topic)
    return dead_letter.history.partition if _is_placed_by_key(dead_letter, topic) else None


def explain_other_partition(dead_letter: DeadLetter, topic: Topic | None) -> str:
    """Return a warning if a record with a key is resent to another partition than it came from, or nothing."""
    if topic is None or topic.name != dead_letter.history.topic:  # the latter is a part, which keeps its partition
        return ""
    if not dead_letter.record.key or _is_placed_by_key(dead_letter, topic):
        return ""
    return (
        f"Some records go to another partition of {topic.name} than they came from: the topic has got more partitions,"
        " or their producer does not choose them as Java or librdkafka do. A stream application keeps a separate state"
        " for a key in each partition."
    )


def _is_placed_by_key(dead_letter: DeadLetter, topic: Topic) -> bool:
    """Return whether the hash of Java and RedBroker, of librdkafka, or of streams gives the original partition."""
    key = dead_letter.record.key
    if not key:
        return False
    hashed_partitions = (
        choose_partition(key, topic.partitions),
        zlib.crc32(key) % topic.partitions,
        _hash_as_internal_topics_do(key, topic),
    )
    return dead_letter.history.partition in hashed_partitions


def _find_partition_of_part(part: DeadLetter, topic: Topic) -> int | None:
    """Return the partition of an internal topic in which a part of a record has failed, or None if it is unknown."""
    named = bytes(dict(part.record.headers).get(RESUME_PARTITION_HEADER) or b"")
    if named.isdigit() and len(named) < 10 and int(named) < topic.partitions:
        return int(named)
    # A dead letter without that header has only its key to go by.
    return _hash_as_internal_topics_do(part.record.key, topic) if part.record.key else None


def _hash_as_internal_topics_do(key: bytes, topic: Topic) -> int | None:
    """Return the partition of a key without the name of its type. None if it only begins like such a key."""
    try:
        return choose_partition(get_partitioning_bytes(bytes(key)), topic.partitions)
    except ValueError:
        return None
