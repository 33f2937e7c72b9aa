"""ConsumerGroupDescribe: Returns the state, the members and the assignments of KIP-848 groups.

* An unknown group and a group of another type are GROUP_ID_NOT_FOUND. DescribeGroups describes classic groups.
* The assignment of a member contains the partitions that it may read now. The target assignment contains those that it
  will read after the rebalance. Deleted topics are omitted.
* If the client may not describe a topic of a group, the group is TOPIC_AUTHORIZATION_FAILED, as in Kafka.
* Java writes a slash before the address of a client. `client_host` does the same.
* v1 adds the member type: 0 for the classic protocol (while a group is upgraded), 1 for the consumer protocol.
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
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.consumer_group import ConsumerGroup
from redbroker.security.permissions import Permission

API = api(
    key=69,
    name="ConsumerGroupDescribe",
    versions="0-1",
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
                instance_id            str    0+  ?0+  =null
                rack_id                str    0+  ?0+  =null
                member_epoch           i32    0+
                client_id              str    0+
                client_host            str    0+
                subscribed_topic_names []str  0+
                subscribed_topic_regex str    0+  ?0+  =null
                assignment             {}     0+
                    topic_partitions   []     0+
                        topic_id       uuid   0+
                        topic_name     str    0+
                        partitions     []i32  0+
                target_assignment      {}     0+
                    topic_partitions   []     0+
                        topic_id       uuid   0+
                        topic_name     str    0+
                        partitions     []i32  0+
                member_type            i8     1+  =-1
            authorized_operations      i32    0+  =-2147483648
    """,
)
GroupEntry = API.response.struct("groups")
Member = API.response.struct("groups.members")

CLASSIC_MEMBER = 0
CONSUMER_MEMBER = 1


@API
async def consumer_group_describe(request: Any, ctx: RequestContext) -> Any:
    return await build_describe_response(request, API.response, ctx, describe_group, estimate_bytes)


API.on_error(partial(build_describe_error_response, API.response))


def describe_group(name: str, group: ConsumerGroup, ctx: RequestContext) -> Any:
    """Return the entry of a group. Raise KafkaError if it is no consumer group, or the client may not see a topic."""
    require_group(name, group, "consumer", ctx)
    topic_names = {topic.id: topic_name for topic_name, topic in group.topics.items()}
    members = []
    for member in group.members.values():
        target = group.target.get(member.id, NO_PARTITIONS)
        member_entry = Member(
            member_id=member.id,
            instance_id=member.instance_id,
            rack_id=member.rack_id,
            member_epoch=member.epoch,
            client_id=member.client_id,
            client_host=f"/{member.client_host}",
            subscribed_topic_names=list(member.topics),
            subscribed_topic_regex=member.pattern or None,
            assignment=build_assignment(API.response, "groups.members.assignment", member.assigned, topic_names),
            target_assignment=build_assignment(API.response, "groups.members.target_assignment", target, topic_names),
            member_type=CLASSIC_MEMBER if member.classic else CONSUMER_MEMBER,
        )
        members.append(member_entry)
    return GroupEntry(
        group_id=name,
        group_state=group.state,
        group_epoch=group.epoch,
        assignment_epoch=group.target_epoch,
        assignor_name=group.assignor,
        members=members,
    )


def estimate_bytes(entry: Any) -> int:
    """Return the approximate size of a group in the response.

    The numbers are rough sizes in bytes: 100 per group, 200 per member, 10 per subscribed topic besides its name, 30
    per assigned topic, and 4 per partition.
    """
    total_bytes = 100
    for member in entry.members:
        total_bytes += 200 + sum(10 + len(name) for name in member.subscribed_topic_names)
        for assignment in (member.assignment, member.target_assignment):
            total_bytes += sum(30 + 4 * len(topic.partitions) for topic in assignment.topic_partitions)
    return total_bytes
