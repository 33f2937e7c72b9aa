"""Which permissions the calls on a job queue need, and which topics a client can reach through them."""

from collections.abc import Sequence
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.configs import queue_of
from redbroker.engine.metadata.topic import NAME_LENGTH_MAX, Topic
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

SENDER_PERMISSIONS = (Permission.WRITE_TOPIC,)
READER_PERMISSIONS = (Permission.READ_TOPIC,)
MEMBER_PERMISSIONS = (Permission.READ_GROUP, Permission.READ_TOPIC)
CALL_PERMISSIONS: dict[str, Sequence[Permission]] = {
    "create": (Permission.DESCRIBE_TOPIC, Permission.DESCRIBE_CONFIGS_GROUP),
    **dict.fromkeys(("add", "add_many", "register", "register_many"), SENDER_PERMISSIONS),
    "has_delayed": SENDER_PERMISSIONS,
    "now_ms": READER_PERMISSIONS,  # a caller needs these for its reply, too
    # A schedule can replace another one, and its jobs use the quota of the members.
    "schedule": (*SENDER_PERMISSIONS, *MEMBER_PERMISSIONS),
    **dict.fromkeys(("read", "find", "read_unique", "scheduled"), READER_PERMISSIONS),
    **dict.fromkeys(
        ("cancel", "cancel_unique", "send_due", "begin_unique", "begin", "note", "end"), MEMBER_PERMISSIONS
    ),
    **dict.fromkeys(("acknowledge", "copied", "report", "swap_stamp", "release_awaited"), MEMBER_PERMISSIONS),
    **dict.fromkeys(("take_permits", "has_limits", "park", "wake"), MEMBER_PERMISSIONS),
    **dict.fromkeys(("take_key_permits", "parked_keys", "line_up", "advance_lines"), MEMBER_PERMISSIONS),
    # `add_members` and `read_unsent` also need those of a sender on the queue of each member: see queue_sets.py.
    **dict.fromkeys(("open_set", "add_members", "close_set", "read_unsent", "mark_sent"), SENDER_PERMISSIONS),
    **dict.fromkeys(("read_set", "read_members"), READER_PERMISSIONS),
    **dict.fromkeys(("cancel_set", "find_member", "end_member", "take_due_sets"), MEMBER_PERMISSIONS),
    "take_final_turn": MEMBER_PERMISSIONS,
    "send_requests": (*SENDER_PERMISSIONS, *READER_PERMISSIONS),
    "read_replies": READER_PERMISSIONS,
    **dict.fromkeys(("take_requests", "send_replies"), MEMBER_PERMISSIONS),
}


def require_queue_permissions(ctx: RequestContext, permissions: Sequence[Permission], queue: str) -> list[Topic]:
    """Return the topics of a queue. Raise KafkaError unless the client has the permissions on its group and topics.

    A queue with priorities has the topics `NAME`, `NAME.high` and `NAME.low`. Its group is `NAME`.
    """
    if not 0 < len(queue) <= NAME_LENGTH_MAX:
        message = f"The name of a queue has 1 to {NAME_LENGTH_MAX} characters."
        raise KafkaError(ErrorCode.INVALID_TOPIC_EXCEPTION, message)
    topics = QueueChanges(ctx.engine, queue).topics
    parent_queue = queue_of(queue)
    is_queue = ctx.engine.topics.configs.is_queue
    for permission in permissions:
        ctx.require(permission, queue)
        if permission is Permission.READ_GROUP:
            # A name such as `NAME.high` may only be a priority topic of the queue `NAME`. Its jobs belong to that
            # queue, so the client needs the permission on the group `NAME`, too.
            is_priority_of_parent = parent_queue != queue and is_queue(parent_queue) and not is_queue(queue)
            if is_priority_of_parent:
                ctx.require(permission, parent_queue)
        is_topic_permission = permission.error_code is ErrorCode.TOPIC_AUTHORIZATION_FAILED
        if is_topic_permission:
            for topic in topics:
                if topic.name != queue:
                    ctx.require(permission, topic.name)
    return topics


def find_queue_topic(queue_topics: Sequence[Topic], topic_id: UUID, partition: int) -> Topic | KafkaError:
    """Return the topic of a queue that has this id and partition, or else an UNKNOWN_TOPIC_ID error.

    Only `queue_topics` are searched, so a client cannot reach the topic of another queue through its id.
    """
    for topic in queue_topics:
        if topic.id == topic_id and 0 <= partition < topic.partitions:
            return topic
    return KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, "The queue has no such topic or partition.")


def build_no_topic_error() -> KafkaError:
    return KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "The queue has no topic.")


def may_run_jobs(queue: str, topic: Topic, ctx: RequestContext) -> bool:
    """Return whether the client may take the jobs in a topic of a queue. This is not audited."""
    may_read_topic = ctx.allows(Permission.READ_TOPIC, topic.name, quiet=True)
    return may_read_topic and ctx.allows(Permission.READ_GROUP, queue, quiet=True)


async def may_store(queue: str, ctx: RequestContext) -> bool:
    """Return True if the client may store job states and reports under the name `queue`.

    It may if the name is that of a job queue, or if it may write to the topic of this name. The permission to read an
    ordinary topic is not enough. The topics are reloaded before this returns False.
    """
    is_queue = ctx.engine.topics.configs.is_queue
    if is_queue(queue) or ctx.allows(Permission.WRITE_TOPIC, queue, quiet=True):
        return True
    await ctx.engine.topics.reload()  # an app may have just created the queue
    return is_queue(queue)
