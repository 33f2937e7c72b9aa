"""ConsumerGroupHeartbeat: Adds a member to a KIP-848 group, keeps it there, and returns its partitions.

* If nothing has changed, a heartbeat is one small script, which does not load the group. Otherwise the group's state
  machine runs.
* Member epochs: 0 joins, -1 leaves, -2 leaves temporarily (static members). Others are the epoch in the last response.
* A join contains all fields and no partitions. In other heartbeats, null and -1 mean that a field has not changed.
  Invalid fields are INVALID_REQUEST.
* An empty SubscribedTopicRegex is no pattern, because librdkafka always sends it. RE2 matches patterns against whole
  names.
* The response contains the member's partitions if they changed or if the request contains all fields. If the member
  waits for partitions of other members, its heartbeat interval is shorter (group_consumer_settle_interval_ms).
* The next heartbeat after a topic was created, grown or deleted updates the group's assignment.
* For an unknown group, a heartbeat with an epoch above 0 is UNKNOWN_MEMBER_ID, so that clients join again. After
  Kafka's GROUP_ID_NOT_FOUND, they would give up.
* v1 adds SubscribedTopicRegex, and the client creates the member id. In v0, the coordinator does.
"""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import assignment_of
from redbroker.broker.requests.groups import invalid_ids
from redbroker.machines.assignors import Partitions
from redbroker.machines.consumer_group import ConsumerHeartbeat
from redbroker.security.permissions import Permission
from redbroker.settings.config import Settings

API = api(
    key=68,
    name="ConsumerGroupHeartbeat",
    versions="0-1",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.DESCRIBE_TOPIC,),
    coordinator=True,
    request="""
        group_id                 str    0+
        member_id                str    0+
        member_epoch             i32    0+
        instance_id              str    0+  ?0+  =null
        rack_id                  str    0+  ?0+  =null
        rebalance_timeout_ms     i32    0+  =-1
        subscribed_topic_names   []str  0+  ?0+  =null
        subscribed_topic_regex   str    1+  ?1+  =null
        server_assignor          str    0+  ?0+  =null
        topic_partitions         []     0+  ?0+  =null
            topic_id             uuid   0+
            partitions           []i32  0+
    """,
    response="""
        throttle_time_ms         i32    0+
        error_code               i16    0+
        error_message            str    0+  ?0+  =null
        member_id                str    0+  ?0+  =null
        member_epoch             i32    0+
        heartbeat_interval_ms    i32    0+
        assignment               {}     0+  ?0+  =null
            topic_partitions     []     0+
                topic_id         uuid   0+
                partitions       []i32  0+
    """,
)
Response = API.Response

CLIENT_CREATES_ID_SINCE = 1


@API
async def consumer_group_heartbeat(request: Any, ctx: RequestContext) -> Any:
    for name in request.subscribed_topic_names or ():
        ctx.require(Permission.DESCRIBE_TOPIC, name)
    if message := invalid_field(request, ctx.version, ctx.settings):
        raise KafkaError(ErrorCode.INVALID_REQUEST, message)
    result = await ctx.engine.groups.consumer_heartbeat(request.group_id, event_of(request, ctx))
    return Response(
        member_id=response_member_id(result.member_id, result.member_epoch, ctx.version),
        member_epoch=result.member_epoch,
        heartbeat_interval_ms=interval_ms(ctx.engine.groups.settings_of(request.group_id), result.reconciled),
        assignment=None if result.assigned is None else assignment_of(API.response, "assignment", result.assigned),
    )


def invalid_field(request: Any, version: int, settings: Settings) -> str | None:
    """Return an error message if a field of the request is invalid."""
    epoch = request.member_epoch
    if message := invalid_ids(request):
        return message
    if not request.member_id and (version >= CLIENT_CREATES_ID_SINCE or epoch != 0):
        return "The member id is missing."
    if sum(map(len, request.subscribed_topic_names or ())) > settings.group_member_bytes_max:
        return "The topic names exceed group_member_bytes_max."
    return invalid_join(request) if epoch == 0 else None


def invalid_join(request: Any) -> str | None:
    """Return an error message if the request of a new member is incomplete."""
    if request.rebalance_timeout_ms < 0:
        return "A member that joins must set the rebalance timeout."
    if request.topic_partitions is None or request.topic_partitions:
        return "A member that joins must set its partitions to an empty list."
    if request.subscribed_topic_names is None and request.subscribed_topic_regex is None:
        return "A member that joins must set the names of its topics, or a pattern."
    return None


def event_of(request: Any, ctx: RequestContext) -> ConsumerHeartbeat:
    """Return the event for the group's state machine."""
    names = request.subscribed_topic_names
    owned = request.topic_partitions
    return ConsumerHeartbeat(
        member_id=request.member_id or str(uuid4()),
        member_epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        topics=None if names is None else tuple(names),
        pattern=request.subscribed_topic_regex,
        assignor=request.server_assignor,
        owned=None if owned is None else owned_partitions(owned),
        client_id=ctx.client_id or "",
        client_host=ctx.session.host,
        principal=ctx.session.principal if ctx.broker.authorizer.rules is not None else "",
    )


def owned_partitions(topic_partitions: Any) -> Partitions:
    return frozenset((each.topic_id.hex, number) for each in topic_partitions for number in each.partitions)


def response_member_id(member_id: str, epoch: int, version: int) -> str | None:
    """Return the member's id, or None if the client created it and librdkafka would read it wrongly.

    librdkafka (at least until 2.16) reads the id up to the next zero byte, which should be the first byte of the epoch.
    In groups that were classic before, this byte may not be zero.
    """
    return member_id if version < CLIENT_CREATES_ID_SINCE or 0 <= epoch < 1 << 24 else None


def interval_ms(settings: Settings, reconciled: bool) -> int:
    """Return the time until the member's next heartbeat."""
    if reconciled:
        return settings.group_consumer_heartbeat_interval_ms
    return min(settings.group_consumer_settle_interval_ms, settings.group_consumer_heartbeat_interval_ms)
