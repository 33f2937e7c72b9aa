"""ShareGroupDescribe: Returns the state, the members and the assignments of share groups (KIP-932).

* An unknown group and a group of another type are GROUP_ID_NOT_FOUND.
* The assignment of a member contains the partitions that its last heartbeat returned. Deleted topics are omitted.
* If the client may not describe a topic of a group, the group is TOPIC_AUTHORIZATION_FAILED, as in Kafka.
* Java writes a slash before the address of a client. `client_host` does the same.
"""

from functools import partial
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import (
    build_assignment,
    build_describe_error_response,
    build_describe_response,
    require_group,
)
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.security.permissions import Permission

API = api(
    key=77,
    name="ShareGroupDescribe",
    versions="1",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_GROUP, Permission.DESCRIBE_TOPIC),
    request="""
        group_ids                      []str  0+
        include_authorized_operations  bool   0+
    """,
    response="""
        throttle_time_ms               i32    0+
        groups                         []     0+
            error_code                 i16    0+
            error_message              str    0+  ?0+  =null
            group_id                   str    0+
            group_state                str    0+
            group_epoch                i32    0+
            assignment_epoch           i32    0+
            assignor_name              str    0+
            members                    []     0+
                member_id              str    0+
                rack_id                str    0+  ?0+  =null
                member_epoch           i32    0+
                client_id              str    0+
                client_host            str    0+
                subscribed_topic_names []str  0+
                assignment             {}     0+
                    topic_partitions   []     0+
                        topic_id       uuid   0+
                        topic_name     str    0+
                        partitions     []i32  0+
            authorized_operations      i32    0+  =-2147483648
    """,
)
GroupEntry = API.response.struct("groups")
Member = API.response.struct("groups.members")


@API
async def share_group_describe(request: Any, ctx: RequestContext) -> Any:
    return await build_describe_response(request, API.response, ctx, describe_group, estimate_bytes)


API.on_error(partial(build_describe_error_response, API.response))


def describe_group(name: str, group: ShareGroup, ctx: RequestContext) -> Any:
    """Return the entry of a group. Raise KafkaError if it is no share group, or the client may not see a topic."""
    require_group(name, group, "share", ctx)
    topic_names = {topic.id: topic_name for topic_name, topic in group.topics.items()}
    return GroupEntry(
        group_id=name,
        group_state=group.state,
        group_epoch=group.epoch,
        assignment_epoch=group.target_epoch,
        assignor_name=group.assignor,
        members=[
            Member(
                member_id=member.id,
                rack_id=member.rack_id,
                member_epoch=member.epoch,
                client_id=member.client_id,
                client_host=f"/{member.client_host}",
                subscribed_topic_names=list(member.topics),
                assignment=build_assignment(API.response, "groups.members.assignment", member.assigned, topic_names),
            )
            for member in group.members.values()
        ],
    )


def estimate_bytes(entry: Any) -> int:
    """Return the approximate size of a group in the response.

    The numbers are rough sizes in bytes: 100 per group, 200 per member, 10 per subscribed topic besides its name, 30
    per assigned topic, and 4 per partition.
    """
    total_bytes = 100
    for member in entry.members:
        total_bytes += 200 + sum(10 + len(name) for name in member.subscribed_topic_names)
        total_bytes += sum(30 + 4 * len(topic.partitions) for topic in member.assignment.topic_partitions)
    return total_bytes
