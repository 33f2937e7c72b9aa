"""OffsetCommit: Stores the committed offsets of a consumer group.

* One script checks the member and writes the offsets. They are as durable as records with acks=all.
* Errors of the group apply to all partitions, as in Kafka: UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION, FENCED_INSTANCE_ID,
  REBALANCE_IN_PROGRESS, STALE_MEMBER_EPOCH (KIP-848), and GROUP_ID_NOT_FOUND (before v9 ILLEGAL_GENERATION).
* A consumer that is not a member sends the generation -1. It can commit if the group has no members.
* Each partition has its own error. An unknown partition is UNKNOWN_TOPIC_OR_PARTITION, an unknown topic id
  UNKNOWN_TOPIC_ID, and too much metadata OFFSET_METADATA_TOO_LARGE.
* v3 adds throttle_time_ms, v6 the leader epoch, v7 group.instance.id, v8 is flexible, v9 adds member epochs, v10
  replaces topic names by ids (KIP-848). The retention time of v2-4 has no effect: offsets.retention.minutes applies
  (KIP-211).
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.commits import build_commit_response, store_offsets
from redbroker.engine.audit.changes import format_offsets
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import gather_results
from redbroker.security.permissions import Permission

API = api(
    key=8,
    name="OffsetCommit",
    versions="2-10",
    flexible="8+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.READ_TOPIC,),
    request="""
        group_id                       str
        generation_id_or_member_epoch  i32   1+   =-1
        member_id                      str   1+
        group_instance_id              str   7+   ?7+  =null
        retention_time_ms              i64   2-4  =-1
        topics                         []
            name                       str   0-9
            topic_id                   uuid  10+
            partitions                 []
                partition_index        i32
                committed_offset       i64
                committed_leader_epoch i32   6+   =-1
                committed_metadata     str   0+   ?0+
    """,
    response="""
        throttle_time_ms               i32   3+
        topics                         []
            name                       str   0-9
            topic_id                   uuid  10+
            partitions                 []
                partition_index        i32
                error_code             i16
    """,
)

IDS_SINCE = 10


@API
async def offset_commit(request: Any, ctx: RequestContext) -> Any:
    """Store the offsets of a group, and return the error of each partition."""
    check_group_id(request.group_id)
    commit_offsets = partial(
        ctx.engine.offsets.commit,
        request.group_id,
        member_id=request.member_id,
        epoch=request.generation_id_or_member_epoch,
        instance_id=request.group_instance_id,
        version=ctx.version,
    )

    async def store(commits: list[Commit]) -> Sequence[KafkaError | None]:
        """Commit the offsets, and return an error or None for each. The commit of an admin goes to the audit log."""
        if request.member_id or not await is_admin_commit(request.group_id, commits, ctx):
            return await commit_offsets(commits)
        offsets = {TopicPartition(commit.topic, commit.partition): commit.offset for commit in commits}
        async with ctx.audit_block("move offsets", group=request.group_id, offsets=format_offsets(offsets)):
            return await commit_offsets(commits)

    return await store_offsets(
        request,
        API.response,
        ctx,
        store=store,
        translate_error=to_coordinator_error_code,
        by_id=ctx.version >= IDS_SINCE,
    )


async def is_admin_commit(group_id: str, commits: list[Commit], ctx: RequestContext) -> bool:
    """Return True if a commit without a member id seems to come from an admin client, and so belongs in the audit log.

    Consumers that assign their partitions themselves also commit without a member id, and do so all the time. A commit
    counts as that of an admin in three cases: it creates the group (an admin may prepare it), the group has had
    members, or it moves an offset back, which a consumer does not do.
    """
    offsets = {TopicPartition(commit.topic, commit.partition): commit.offset for commit in commits}
    group, previous_commits = await gather_results(
        [ctx.engine.groups.get(group_id), ctx.engine.offsets.fetch(group_id, list(offsets))]
    )
    if value_or_raise(group) is None:  # this commit creates the group
        return True
    if group.protocol_type:  # the group has had members
        return True
    return any(offset < value_or_raise(previous_commits)[partition].offset for partition, offset in offsets.items())


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return build_commit_response(request, API.response, to_coordinator_error_code(error))
