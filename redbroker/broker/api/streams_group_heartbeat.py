"""StreamsGroupHeartbeat: Adds a member of Kafka Streams to its group, keeps it there, and returns its tasks (KIP-1071).

* Member epochs and unchanged fields are as in ConsumerGroupHeartbeat. A join contains the topology, and no tasks.
* The worker creates missing internal topics with the permissions of the client. If it cannot, the status says why.
* The response contains the member's tasks if it joins, or if they changed. Unlike Kafka, it also has them if the member
  reports other ones: a response may be lost with its worker, and the member would never learn of its tasks.
* Unlike in Kafka, a static member can repeat its join with the same member id.
* If the member waits for tasks, its heartbeat interval is shorter.
* v1 adds the status MISSING_CLIENT_TAGS. As in Kafka without a plugin, the description of a topology is never required.
"""

from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api, create_topics
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import require_topics
from redbroker.broker.requests.streams_groups import build_heartbeat_event, build_task_fields, parse_topology
from redbroker.engine.rules.streams_groups.group import StreamsGroup
from redbroker.engine.rules.streams_groups.heartbeat import StreamsResponse
from redbroker.engine.rules.streams_groups.internal_topics import Status
from redbroker.engine.rules.streams_groups.topology import InternalTopic, Topology, check_names, check_topology
from redbroker.security.permissions import Permission
from redbroker.settings.config import Settings

API = api(
    key=88,
    name="StreamsGroupHeartbeat",
    versions="0-1",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.DESCRIBE_TOPIC, Permission.CREATE_TOPIC),
    coordinator=True,
    request="""
        group_id                       str    0+
        member_id                      str    0+
        member_epoch                   i32    0+
        endpoint_information_epoch     i32    0+
        instance_id                    str    0+  ?0+  =null
        rack_id                        str    0+  ?0+  =null
        rebalance_timeout_ms           i32    0+  =-1
        topology                       {}     0+  ?0+  =null
            epoch                      i32    0+
            subtopologies              []     0+
                subtopology_id         str    0+
                source_topics          []str  0+
                source_topic_regex     []str  0+
                state_changelog_topics []     0+
                    name               str    0+
                    partitions         i32    0+
                    replication_factor i16    0+
                    topic_configs      []     0+
                        key            str    0+
                        value          str    0+
                repartition_sink_topics []str 0+
                repartition_source_topics []  0+
                    name               str    0+
                    partitions         i32    0+
                    replication_factor i16    0+
                    topic_configs      []     0+
                        key            str    0+
                        value          str    0+
                copartition_groups     []     0+
                    source_topics      []i16  0+
                    source_topic_regex []i16  0+
                    repartition_source_topics []i16 0+
        active_tasks                   []     0+  ?0+  =null
            subtopology_id             str    0+
            partitions                 []i32  0+
        standby_tasks                  []     0+  ?0+  =null
            subtopology_id             str    0+
            partitions                 []i32  0+
        warmup_tasks                   []     0+  ?0+  =null
            subtopology_id             str    0+
            partitions                 []i32  0+
        process_id                     str    0+  ?0+  =null
        user_endpoint                  {}     0+  ?0+  =null
            host                       str    0+
            port                       u16    0+
        client_tags                    []     0+  ?0+  =null
            key                        str    0+
            value                      str    0+
        task_offsets                   []     0+  ?0+  =null
            subtopology_id             str    0+
            partition                  i32    0+
            offset                     i64    0+
        task_end_offsets               []     0+  ?0+  =null
            subtopology_id             str    0+
            partition                  i32    0+
            offset                     i64    0+
        shutdown_application           bool   0+
    """,
    response="""
        throttle_time_ms               i32    0+
        error_code                     i16    0+
        error_message                  str    0+  ?0+  =null
        member_id                      str    0+
        member_epoch                   i32    0+
        heartbeat_interval_ms          i32    0+
        acceptable_recovery_lag_legacy i32    0
        task_offset_interval_ms        i32    0+
        acceptable_recovery_lag        i64    1+  =-1
        status                         []     0+  ?0+
            status_code                i8     0+
            status_detail              str    0+
        active_tasks                   []     0+  ?0+  =null
            subtopology_id             str    0+
            partitions                 []i32  0+
        standby_tasks                  []     0+  ?0+  =null
            subtopology_id             str    0+
            partitions                 []i32  0+
        warmup_tasks                   []     0+  ?0+  =null
            subtopology_id             str    0+
            partitions                 []i32  0+
        topology_description_required  bool   1+
        endpoint_information_epoch     i32    0+
        partitions_by_user_endpoint    []     0+  ?0+  =null
            user_endpoint              {}     0+
                host                   str    0+
                port                   u16    0+
            active_partitions          []     0+
                topic                  str    0+
                partitions             []i32  0+
            standby_partitions         []     0+
                topic                  str    0+
                partitions             []i32  0+
    """,
)
Response = API.Response
StatusEntry = API.response.struct("status")
EndpointEntry = API.response.struct("partitions_by_user_endpoint")
Endpoint = API.response.struct("partitions_by_user_endpoint.user_endpoint")
ActivePartitions = API.response.struct("partitions_by_user_endpoint.active_partitions")
StandbyPartitions = API.response.struct("partitions_by_user_endpoint.standby_partitions")
RequestedTopic = create_topics.API.request.struct("topics")
RequestedConfig = create_topics.API.request.struct("topics.configs")

TAGS_SINCE = 1
CREATED_MAX = 500
"""A heartbeat that has created so many partitions leaves the other topics to the next one, which follows soon."""
TASK_OFFSET_INTERVAL_MS = 60_000
"""How often members report the offsets of their tasks. This is Kafka's value."""
ACCEPTABLE_RECOVERY_LAG = 10_000
"""The lag at which a member reports the offsets of its tasks at once. This is Kafka's value."""


@API
async def streams_group_heartbeat(request: Any, ctx: RequestContext) -> Any:
    """Apply the heartbeat to the group, and create missing internal topics. Return the member's epoch and tasks."""
    topology = parse_topology(request.topology)
    if topology is not None:  # only a member that joins sends its topology
        await check_join(request.group_id, topology, ctx)
    groups = ctx.engine.groups
    event = build_heartbeat_event(request, topology, ctx)
    result = await groups.streams_heartbeat(request.group_id, event)
    response = Response(member_id=request.member_id, member_epoch=result.member_epoch)
    if result.member_epoch < 0:  # the member has left
        return response
    statuses = dict(result.statuses)
    if failure := await create_internal_topics(result.missing, ctx):
        statuses[Status.MISSING_INTERNAL_TOPICS] += f" {failure}"
    if ctx.version < TAGS_SINCE:
        statuses.pop(Status.MISSING_CLIENT_TAGS, None)
    response.status = [StatusEntry(code, detail) for code, detail in statuses.items()]
    has_created_topics = result.missing and not failure
    wait_ms = 0 if has_created_topics else result.wait_ms  # with the new topics, tasks can be assigned at once
    response.heartbeat_interval_ms = choose_interval_ms(groups.settings_of(request.group_id), wait_ms)
    response.task_offset_interval_ms = TASK_OFFSET_INTERVAL_MS
    response.acceptable_recovery_lag = ACCEPTABLE_RECOVERY_LAG
    if result.assigned is not None:
        fields = build_task_fields(API.response, result.assigned)
        response.active_tasks, response.standby_tasks, response.warmup_tasks = fields
    response.endpoint_information_epoch = result.endpoints_epoch
    response.partitions_by_user_endpoint = build_endpoint_entries(result)
    return response


async def check_join(group_id: str, topology: Topology, ctx: RequestContext) -> None:
    """Raise an error if the topology is invalid, or if the client may not describe its topics.

    If the group exists, the client must also be allowed to describe the topics of the topology that the group has now.
    A member that joins with an older topology gets tasks of the topology of the group.
    """
    check_names(topology)
    for name in sorted(topology.all_topic_names):
        ctx.require(Permission.DESCRIBE_TOPIC, name)
    check_topology(topology)
    [group] = await ctx.engine.groups.describe([group_id])  # an error is ignored here; the heartbeat will report it
    if isinstance(group, StreamsGroup):
        require_topics(group.topology.all_topic_names, ctx)


async def create_internal_topics(missing: Sequence[InternalTopic], ctx: RequestContext) -> str | None:
    """Create the missing topics as if the client had sent CreateTopics.

    Return None on success. At the first failure, stop and return a message that says why. After `CREATED_MAX`
    partitions, the remaining topics are left to the next heartbeat.
    """
    partition_count = 0
    for topic in missing:
        if partition_count >= CREATED_MAX:
            break
        partition_count += topic.partitions
        requested_topic = RequestedTopic(
            name=topic.name,
            num_partitions=topic.partitions,
            replication_factor=topic.replication_factor or create_topics.USE_DEFAULT,
            configs=[RequestedConfig(name, value) for name, value in topic.configs],
        )
        try:
            await create_topics.create_topic(requested_topic, ctx, validate_only=False, rejects_over_quota=True)
        except KafkaError as error:
            # An existing topic is no failure: the heartbeat of another member has just created it.
            if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS:
                return f"{topic.name} could not be created: {error.message[:500]}"
    return None


def choose_interval_ms(settings: Settings, wait_ms: int | None) -> int:
    """Return the time until a member's next heartbeat.

    `wait_ms` is the time after which the member can get new tasks, or None if it is not waiting for any. The result is
    at least the short interval that is used during a rebalance, and at most the usual interval.
    """
    usual_ms = settings.group_streams_heartbeat_interval_ms
    if wait_ms is None:
        return usual_ms
    return min(max(wait_ms, settings.group_consumer_settle_interval_ms), usual_ms)


def build_endpoint_entries(result: StreamsResponse) -> list[Any] | None:
    """Return each member's endpoint for interactive queries, with its active and standby partitions.

    Return None if the client already has the current list.
    """
    if result.endpoints is None:
        return None
    entries = []
    for served in result.endpoints:
        active = [ActivePartitions(topic, partitions) for topic, partitions in served.active.items()]
        standby = [StandbyPartitions(topic, partitions) for topic, partitions in served.standby.items()]
        entries.append(EndpointEntry(Endpoint(*served.endpoint), active, standby))
    return entries
