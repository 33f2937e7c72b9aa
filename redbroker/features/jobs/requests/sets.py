"""Checks the jobs that a client stores in a job set.

Another process may send them later, with its own permissions. So the client must be able to send each of them now.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.shares.delayed import UNIQUE_KEY_BYTES_MAX
from redbroker.features.jobs.requests.arguments import rebuild_job_batch
from redbroker.features.jobs.requests.permissions import SENDER_PERMISSIONS, require_queue_permissions
from redbroker.features.jobs.rules.records import parse_function_name
from redbroker.features.jobs.storage.store import NewMember, join_members, split_members
from redbroker.security.permissions import Permission
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.storage.job_sets import SetMember


async def rebuild_members(
    set_topic: Topic, rows: Sequence[NewMember], data: bytes, ctx: RequestContext
) -> tuple[list[NewMember], bytes]:
    """Return the `members` and `data` of `Calls.add_members` with new batches. Raise ValueError or KafkaError."""
    topics = ctx.engine.topics
    members = split_members(rows, data)
    if not all(topics.get(member.topic) for member in members):
        await topics.reload()  # an app may have just created it
    require_sender_of(members, ctx)
    rebuilt_members = []
    for member in members:
        has_name_of_priority = member.topic in list_priority_topics(member.queue)
        if not (has_name_of_priority and topics.configs.is_priority_topic(member.topic, member.queue)):
            raise ValueError("The topic of a member is no topic of its queue.")
        # As with redis://, a member whose topic was deleted is stored, and its set then lists it as failed.
        topic = topics.get(member.topic) or set_topic
        rebuilt_members.append(member._replace(batch=rebuild_member_batch(topic, member.batch)))
    return join_members(rebuilt_members)


def require_sender_of(members: Sequence[SetMember], ctx: RequestContext) -> None:
    """Raise KafkaError unless the client may send each of these members to its queue."""
    for queue, topic_name in {(member.queue, member.topic) for member in members}:
        require_queue_permissions(ctx, SENDER_PERMISSIONS, queue)
        ctx.require(Permission.WRITE_TOPIC, topic_name)  # also if it does not exist yet


def rebuild_member_batch(topic: Topic, batch: bytes) -> bytes:
    """Return a new batch with the record of a member. Raise KafkaError unless it is a valid call of a function."""
    rebuilt_batch = rebuild_job_batch(topic, batch, due_ms=0)  # it gets its time when it is sent
    [record] = iter_records(rebuilt_batch)
    try:
        is_call = len(parse_function_name(record.value)) <= UNIQUE_KEY_BYTES_MAX  # the limit of `Calls.register`
    except ValueError:
        is_call = False
    if not is_call:
        raise KafkaError(ErrorCode.INVALID_RECORD, "A member of a job set is a call of a job function.")
    return rebuilt_batch
