"""ShareGroupHeartbeat: Adds a member to a share group (KIP-932), keeps it there, and returns its partitions.

* It works like ConsumerGroupHeartbeat, but the member gets its new partitions at once: others may still read them.
* Member epochs: 0 joins, -1 leaves. Others are the epoch in the last response, or the one before.
* The client creates the member id. It has at most 36 characters, as in Kafka.
* The response contains the member's partitions if they changed, or if the request contains topics.
* A group of another type with the same name is GROUP_ID_NOT_FOUND, even if it is empty.
* For an unknown group, a heartbeat with an epoch above 0 is UNKNOWN_MEMBER_ID, so that clients join again. After
  Kafka's GROUP_ID_NOT_FOUND, they would give up.
* `label` is RedBroker's own field: see engine/rules/member_label.py. Brokers that do not know its tag skip it.
* v0 was a preview of Kafka 4.0, which no later version supports.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import build_assignment
from redbroker.broker.requests.groups import parse_label
from redbroker.engine.rules.reconciliation import LEAVE
from redbroker.engine.rules.share_group import JOIN, ShareHeartbeat
from redbroker.security.permissions import Permission
from redbroker.settings.config import Settings

API = api(
    key=76,
    name="ShareGroupHeartbeat",
    versions="1",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.DESCRIBE_TOPIC,),
    coordinator=True,
    request="""
        group_id                 str    0+
        member_id                str    0+
        member_epoch             i32    0+
        rack_id                  str    0+  ?0+  =null
        subscribed_topic_names   []str  0+  ?0+  =null
        label                    {}     0+  ?0+  =null  #21058
            service              str    0+
            host                 str    0+
            pid                  i32    0+
            handler              str    0+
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

MEMBER_ID_CHARACTERS_MAX = 36
RACK_ID_CHARACTERS_MAX = 4_096


@API
async def share_group_heartbeat(request: Any, ctx: RequestContext) -> Any:
    """Check the heartbeat and apply it to the group. Return the member's epoch, and its partitions if it needs them."""
    for name in request.subscribed_topic_names or ():
        ctx.require(Permission.DESCRIBE_TOPIC, name)
    if message := find_field_problem(request, ctx.settings):
        raise KafkaError(ErrorCode.INVALID_REQUEST, message)
    topic_names = request.subscribed_topic_names
    heartbeat = ShareHeartbeat(
        member_id=request.member_id,
        member_epoch=request.member_epoch,
        rack_id=request.rack_id,
        topics=None if topic_names is None else tuple(topic_names),
        client_id=ctx.client_id or "",
        client_host=ctx.session.host,
        label=parse_label(request),
    )
    result = await ctx.engine.groups.share_heartbeat(request.group_id, heartbeat)
    return Response(
        member_id=result.member_id,
        member_epoch=result.member_epoch,
        heartbeat_interval_ms=ctx.engine.groups.settings_of(request.group_id).group_share_heartbeat_interval_ms,
        assignment=None if result.assigned is None else build_assignment(API.response, "assignment", result.assigned),
    )


def find_field_problem(request: Any, settings: Settings) -> str | None:
    """Return an error message if a field of the request is invalid."""
    try:
        check_group_id(request.group_id)
    except KafkaError as error:
        return error.message
    if not 0 < len(request.member_id) <= MEMBER_ID_CHARACTERS_MAX or "\0" in request.member_id:
        return f"The member id must have 1 to {MEMBER_ID_CHARACTERS_MAX} characters, and no NUL."
    if request.rack_id is not None and not 0 < len(request.rack_id) <= RACK_ID_CHARACTERS_MAX:
        return f"The rack id must be null, or have 1 to {RACK_ID_CHARACTERS_MAX} characters."
    if sum(map(len, request.subscribed_topic_names or ())) > settings.group_member_bytes_max:
        return "The topic names exceed group_member_bytes_max."
    if request.member_epoch == JOIN and not request.subscribed_topic_names:
        return "A member that joins must set the names of its topics."
    if request.member_epoch < LEAVE:
        return f"{request.member_epoch} is not a member epoch."
    return None
