"""Find the topics that a request names, if the client may use them.

A client may learn of a topic from one worker and then send a request to another, which does not know the topic yet.
Some clients give up if a topic is unknown. Therefore the worker asks Redis before it reports this error.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.security.permissions import Permission


UNKNOWN_TOPIC_ERRORS = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID)


def find_cached_topic(ctx: RequestContext, permission: Permission | None, key: str | UUID) -> Topic | ErrorCode:
    """Return the topic of this name or id, or the error code that rejects it.

    `permission` is None if the client has a permission that includes all topics.
    This does not ask Redis. A client without the permission gets the same error whether the name exists or not.
    """
    topics = ctx.engine.topics
    if isinstance(key, str):
        if permission is not None and not ctx.allows(permission, key):
            return ErrorCode.TOPIC_AUTHORIZATION_FAILED
        return topics.get(key) or ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    topic = topics.by_id(key)
    if topic is None:
        return ErrorCode.UNKNOWN_TOPIC_ID
    if permission is not None and not ctx.allows(permission, topic.name):
        return ErrorCode.TOPIC_AUTHORIZATION_FAILED
    return topic


async def find_topics(
    ctx: RequestContext, permission: Permission | None, keys: Sequence[str | UUID]
) -> list[Topic | ErrorCode]:
    """Return for each name or id its topic, or the error code that rejects it. `permission` is checked unless None.

    If a topic is not in the cache, reload the topics from Redis. If that fails, the unknown topics have its error code.
    A request may contain a million unknown topics. Therefore the worker asks Redis only once for all of them.
    """
    topics = [find_cached_topic(ctx, permission, key) for key in keys]
    if not any(topic in UNKNOWN_TOPIC_ERRORS for topic in topics if isinstance(topic, ErrorCode)):
        return topics
    try:
        await ctx.engine.topics.reload()
    except KafkaError as error:
        return [error.code if topic in UNKNOWN_TOPIC_ERRORS else topic for topic in topics]
    return [
        find_cached_topic(ctx, permission, key) if topic in UNKNOWN_TOPIC_ERRORS else topic
        for key, topic in zip(keys, topics, strict=True)
    ]


def check_partition(topic: Topic | ErrorCode, partition_index: int) -> Topic | ErrorCode:
    """Return the topic if it has this partition, or else the error code that rejects the partition.

    If `topic` is already an error code, as `find_topics` may return, it is passed on.
    """
    if isinstance(topic, ErrorCode) or 0 <= partition_index < topic.partitions:
        return topic
    return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def translate_outdated_topic(error: KafkaError, topics: Topics, by_id: bool = False) -> KafkaError:
    """Return the error for the client, given an error of the log. Only UNKNOWN_TOPIC_ID is handled specially.

    From the log, that error means that the topic was deleted and created again, and this worker still has the old one
    in its cache. So the cache is marked as outdated.

    A client that has sent topic ids (`by_id`) gets the error unchanged. A client that has sent names would drop its
    batch after it. It gets NOT_LEADER_OR_FOLLOWER instead, which makes all clients refresh their metadata and try
    again.
    """
    if error.code != ErrorCode.UNKNOWN_TOPIC_ID:
        return error
    topics.changed()
    if by_id:
        return error
    return KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The topic was deleted and created again. Try again.")
