"""StreamsGroupDescribe: Returns the state, the topology, the members and the tasks of streams groups (KIP-1071).

* Errors and permissions are those of ConsumerGroupDescribe.
* The topology has the numbers of partitions of its internal topics as soon as all topics exist.
* v1 adds the assignor and the description of the topology. As in Kafka without a plugin, none is stored.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import (
    build_describe_error_response,
    build_describe_response,
    require_group,
    require_topics,
)
from redbroker.broker.requests.streams_groups import build_task_fields
from redbroker.engine.rules.streams_groups.assignor import Task, Tasks
from redbroker.engine.rules.streams_groups.group import StreamsGroup
from redbroker.engine.rules.streams_groups.member import Member
from redbroker.engine.rules.streams_groups.topology import InternalTopic
from redbroker.security.permissions import Permission

TOPIC_FIELDS = """
                        name               str    0+
                        partitions         i32    0+
                        replication_factor i16    0+
                        topic_configs      []     0+
                            key            str    0+
                            value          str    0+"""
OFFSET_FIELDS = """
                    subtopology_id         str    0+
                    partition              i32    0+
                    offset                 i64    0+"""
ASSIGNMENT_FIELDS = "".join(
    f"""
                    {role}_tasks           []     0+
                        subtopology_id     str    0+
                        partitions         []i32  0+"""
    for role in Tasks._fields
)

API = api(
    key=89,
    name="StreamsGroupDescribe",
    versions="0-1",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_GROUP, Permission.DESCRIBE_TOPIC),
    request="""
        group_ids                          []str  0+
        include_authorized_operations      bool   0+
        include_topology_description       bool   1+
    """,
    response=f"""
        throttle_time_ms                   i32    0+
        groups                             []     0+
            error_code                     i16    0+
            error_message                  str    0+  ?0+  =null
            group_id                       str    0+
            group_state                    str    0+
            group_epoch                    i32    0+
            assignment_epoch               i32    0+
            topology                       {{}}   0+  ?0+  =null
                epoch                      i32    0+
                subtopologies              []     0+  ?0+  =null
                    subtopology_id         str    0+
                    source_topics          []str  0+
                    repartition_sink_topics []str 0+
                    state_changelog_topics []     0+{TOPIC_FIELDS}
                    repartition_source_topics []  0+{TOPIC_FIELDS}
            members                        []     0+
                member_id                  str    0+
                member_epoch               i32    0+
                instance_id                str    0+  ?0+  =null
                rack_id                    str    0+  ?0+  =null
                client_id                  str    0+
                client_host                str    0+
                topology_epoch             i32    0+
                process_id                 str    0+
                user_endpoint              {{}}   0+  ?0+  =null
                    host                   str    0+
                    port                   u16    0+
                client_tags                []     0+
                    key                    str    0+
                    value                  str    0+
                task_offsets               []     0+{OFFSET_FIELDS}
                task_end_offsets           []     0+{OFFSET_FIELDS}
                assignment                 {{}}   0+{ASSIGNMENT_FIELDS}
                target_assignment          {{}}   0+{ASSIGNMENT_FIELDS}
                is_classic                 bool   0+
            authorized_operations          i32    0+  =-2147483648
            topology_description           {{}}   1+  ?1+  =null  -- always null, so most of its fields are left out
                subtopologies              []     1+
                    subtopology_id         str    1+
            topology_description_status    i8     1+
            assignor_name                  str    1+  ?1+  =null
    """,
)
Response = API.Response
get_struct_class = API.response.struct
GroupEntry = get_struct_class("groups")

NOT_STORED = 1
"""The status of a description that was requested."""


@API
async def streams_group_describe(request: Any, ctx: RequestContext) -> Any:
    """Return the entry of each group. If the client asks for descriptions of topologies, say that none is stored."""
    response = await build_describe_response(request, API.response, ctx, describe_group, measure_bytes)
    for entry in response.groups:
        if request.include_topology_description and not entry.error_code:
            entry.topology_description_status = NOT_STORED
    return response


API.on_error(partial(build_describe_error_response, API.response))


def describe_group(name: str, group: StreamsGroup, ctx: RequestContext) -> Any:
    """Return the entry of a group. Raise KafkaError if it is no streams group, or the client may not see a topic."""
    require_group(name, group, "streams", ctx)
    require_topics(group.topology.all_topic_names, ctx)
    return GroupEntry(
        group_id=name,
        group_state=group.state,
        group_epoch=group.epoch,
        assignment_epoch=group.target_epoch,
        topology=describe_topology(group),
        members=[describe_member(member, group.target.get(member.id, Tasks())) for member in group.members.values()],
        assignor_name=group.assignor,
    )


def describe_topology(group: StreamsGroup) -> Any:
    """Return the topology of a group for the response, sorted by subtopology id.

    As soon as all topics exist, the subtopologies come from `group.configured`, where the partition counts of the
    internal topics are filled in. Until then, they are those that a member has sent.
    """
    TopologyEntry = get_struct_class("groups.topology")
    SubtopologyEntry = get_struct_class("groups.topology.subtopologies")
    subtopologies = group.topology.subtopologies
    if group.configured.ready and group.configured.subtopologies:
        subtopologies = group.configured.subtopologies
    entries = [
        SubtopologyEntry(
            subtopology_id=subtopology.id,
            source_topics=sorted(subtopology.source_topics),
            repartition_sink_topics=sorted(subtopology.repartition_sinks),
            state_changelog_topics=describe_internal_topics("state_changelog_topics", subtopology.changelogs),
            repartition_source_topics=describe_internal_topics(
                "repartition_source_topics", subtopology.repartition_sources
            ),
        )
        for subtopology in sorted(subtopologies, key=lambda subtopology: subtopology.id)
    ]
    return TopologyEntry(group.topology.epoch, entries)


def describe_internal_topics(field: str, topics: Iterable[InternalTopic]) -> list[Any]:
    """Return the entries of internal topics, sorted by name. `field` names the field of a subtopology they are for."""
    TopicEntry = get_struct_class(f"groups.topology.subtopologies.{field}")
    ConfigEntry = get_struct_class(f"groups.topology.subtopologies.{field}.topic_configs")
    entries = []
    for topic in sorted(topics, key=lambda topic: topic.name):
        configs = [ConfigEntry(key, value) for key, value in topic.configs]
        entries.append(TopicEntry(topic.name, topic.partitions, topic.replication_factor, configs))
    return entries


def describe_member(member: Member, target: Tasks) -> Any:
    """Return the entry of a member. `target` are the tasks that it will have after the rebalance."""
    MemberEntry = get_struct_class("groups.members")
    Endpoint = get_struct_class("groups.members.user_endpoint")
    Tag = get_struct_class("groups.members.client_tags")
    client = member.client
    return MemberEntry(
        member_id=member.id,
        member_epoch=member.epoch,
        instance_id=client.instance_id,
        rack_id=client.rack_id,
        client_id=client.id,
        client_host=f"/{client.host}",
        topology_epoch=client.topology_epoch,
        process_id=client.process_id,
        user_endpoint=Endpoint(*client.endpoint) if client.endpoint else None,
        client_tags=[Tag(key, value) for key, value in client.tags.items()],
        task_offsets=describe_task_offsets("task_offsets", member.offsets),
        task_end_offsets=describe_task_offsets("task_end_offsets", member.end_offsets),
        assignment=describe_assignment("assignment", member.assigned),
        target_assignment=describe_assignment("target_assignment", target),
    )


def describe_task_offsets(field: str, offsets: Mapping[Task, int]) -> list[Any]:
    """Return the entries of task offsets, sorted by task. `field` names the field of a member that they are for."""
    OffsetEntry = get_struct_class(f"groups.members.{field}")
    return [
        OffsetEntry(subtopology_id, partition, offset)
        for (subtopology_id, partition), offset in sorted(offsets.items())
    ]


def describe_assignment(field: str, tasks: Tasks) -> Any:
    """Return a struct of active, standby and warm-up tasks. `field` names the field of a member that it is for."""
    path = f"groups.members.{field}"
    Assignment = get_struct_class(path)
    active, standby, warmup = build_task_fields(API.response, tasks, path_prefix=f"{path}.")
    return Assignment(active, standby, warmup)


def measure_bytes(entry: Any) -> int:
    """Return the size of a group in the response, by encoding a response with only this entry."""
    parts: list[bytes] = []
    API.get_codec(API.high).encode(Response(groups=[entry]), parts.append)
    return sum(map(len, parts))
