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
* `label` is RedBroker's own field: see engine/rules/member_label.py. Brokers that do not know its tag skip it.
* So is `owes_topics`, which handlers and streams send: see engine/janitor/owed.py.
* So is `reconciling`: the member's assignment is not complete yet. Only a client that asks gets it, because some
  decoders raise on an unknown tag.
* v1 adds SubscribedTopicRegex, and the client creates the member id. In v0, the coordinator does.
"""

from typing import Any
from uuid import uuid4

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import build_assignment
from redbroker.broker.requests.groups import find_id_problem, parse_label
from redbroker.engine.rules.assignors import Partitions
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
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
        label                    {}     0+  ?0+  =null  #21058
            service              str    0+
            host                 str    0+
            pid                  i32    0+
            handler              str    0+
        asks_if_reconciling      bool   0+  #21059
        owes_topics              bool   0+  #21060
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
        reconciling              bool   0+  #21058
    """,
)
Response = API.Response

CLIENT_CREATES_ID_SINCE = 1


@API
async def consumer_group_heartbeat(request: Any, ctx: RequestContext) -> Any:
    """Check the heartbeat and apply it to the group. Return the member's epoch, and its partitions if it needs them."""
    for name in request.subscribed_topic_names or ():
        ctx.require(Permission.DESCRIBE_TOPIC, name)
    if message := find_field_problem(request, ctx.version, ctx.settings):
        raise KafkaError(ErrorCode.INVALID_REQUEST, message)
    event = build_heartbeat_event(request, ctx)
    result = await ctx.engine.groups.consumer_heartbeat(request.group_id, event)
    group_settings = ctx.engine.groups.settings_of(request.group_id)
    return Response(
        member_id=choose_response_member_id(result.member_id, result.member_epoch, ctx.version),
        member_epoch=result.member_epoch,
        heartbeat_interval_ms=choose_interval_ms(group_settings, result.reconciled),
        assignment=None if result.assigned is None else build_assignment(API.response, "assignment", result.assigned),
        reconciling=request.asks_if_reconciling and not result.reconciled,
    )


def find_field_problem(request: Any, version: int, settings: Settings) -> str | None:
    """Return an error message if a field of the request is invalid."""
    is_joining = request.member_epoch == 0
    if message := find_id_problem(request):
        return message
    if not request.member_id and (version >= CLIENT_CREATES_ID_SINCE or not is_joining):
        return "The member id is missing."
    if sum(map(len, request.subscribed_topic_names or ())) > settings.group_member_bytes_max:
        return "The topic names exceed group_member_bytes_max."
    return find_join_problem(request) if is_joining else None


def find_join_problem(request: Any) -> str | None:
    """Return an error message if the request of a new member is incomplete."""
    if request.rebalance_timeout_ms < 0:
        return "A member that joins must set the rebalance timeout."
    if request.topic_partitions is None or len(request.topic_partitions) > 0:
        return "A member that joins must set its partitions to an empty list."
    if request.subscribed_topic_names is None and request.subscribed_topic_regex is None:
        return "A member that joins must set the names of its topics, or a pattern."
    return None


def build_heartbeat_event(request: Any, ctx: RequestContext) -> ConsumerHeartbeat:
    """Return the event for the group's state machine. A field that is None has not changed since the last heartbeat.

    A member that joins without an id (v0) gets a new one. The principal is empty if ACLs are off.
    """
    topic_names = request.subscribed_topic_names
    owned_partitions = request.topic_partitions
    return ConsumerHeartbeat(
        member_id=request.member_id or str(uuid4()),
        member_epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        topics=None if topic_names is None else tuple(topic_names),
        pattern=request.subscribed_topic_regex,
        assignor=request.server_assignor,
        owned=None if owned_partitions is None else parse_owned_partitions(owned_partitions),
        client_id=ctx.client_id or "",
        client_host=ctx.session.host,
        principal=ctx.session.principal if ctx.broker.authorizer.rules is not None else "",
        label=parse_label(request),
        owes_topics=request.owes_topics,
    )


def parse_owned_partitions(topic_partitions: Any) -> Partitions:
    """Return the partitions that a member reports, as pairs of a topic id in hex and a partition index."""
    partitions = []
    for topic in topic_partitions:
        partitions += [(topic.topic_id.hex, index) for index in topic.partitions]
    return frozenset(partitions)


def choose_response_member_id(member_id: str, epoch: int, version: int) -> str | None:
    """Return the member id for the response, or None where librdkafka would read the id wrongly.

    librdkafka (at least until 2.16) reads the id up to the next zero byte. The epoch follows the id in the response, so
    this only works if the first byte of the epoch is zero. In groups that were classic before, it may not be. From v1
    on, the client has created its id itself, so the response can omit it.
    """
    epoch_begins_with_zero_byte = 0 <= epoch < 1 << 24
    if version < CLIENT_CREATES_ID_SINCE or epoch_begins_with_zero_byte:
        return member_id
    return None


def choose_interval_ms(settings: Settings, reconciled: bool) -> int:
    """Return the time until the member's next heartbeat.

    `reconciled` means that the member has all partitions that are assigned to it. Until then, the interval is shorter,
    so that it gets them soon after other members have released them.
    """
    if reconciled:
        return settings.group_consumer_heartbeat_interval_ms
    return min(settings.group_consumer_settle_interval_ms, settings.group_consumer_heartbeat_interval_ms)
