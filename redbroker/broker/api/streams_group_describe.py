"""StreamsGroupDescribe: Returns the state, the topology, the members and the tasks of streams groups (KIP-1071).

* Errors and permissions are those of ConsumerGroupDescribe.
* The topology has the numbers of partitions of its internal topics as soon as all topics exist.
* v1 adds the assignor and the description of the topology. As in Kafka without a plugin, none is stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.group_descriptions import error_response, groups_response, require_group, require_topics
from redbroker.broker.requests.streams_groups import task_ids
from redbroker.machines.streams.assignor import Task, Tasks
from redbroker.machines.streams.group import StreamsGroup
from redbroker.machines.streams.member import Member
from redbroker.machines.streams.topology import InternalTopic
from redbroker.security.permissions import Permission

TOPIC = """
                        name               str    0+
                        partitions         i32    0+
                        replication_factor i16    0+
                        topic_configs      []     0+
                            key            str    0+
                            value          str    0+"""
OFFSET = """
                    subtopology_id         str    0+
                    partition              i32    0+
                    offset                 i64    0+"""
ASSIGNMENT = "".join(
    f"""
                    {kind}_tasks           []     0+
                        subtopology_id     str    0+
                        partitions         []i32  0+"""
    for kind in Tasks._fields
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
                    state_changelog_topics []     0+{TOPIC}
                    repartition_source_topics []  0+{TOPIC}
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
                task_offsets               []     0+{OFFSET}
                task_end_offsets           []     0+{OFFSET}
                assignment                 {{}}   0+{ASSIGNMENT}
                target_assignment          {{}}   0+{ASSIGNMENT}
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
struct = API.response.struct
Described = struct("groups")

NOT_STORED = 1
"""The status of a description that was requested."""


@API
async def streams_group_describe(request: Any, ctx: RequestContext) -> Any:
    response = await groups_response(request, API.response, ctx, described_group, nbytes)
    for each in response.groups:
        if request.include_topology_description and not each.error_code:
            each.topology_description_status = NOT_STORED
    return response


API.on_error(partial(error_response, API.response))


def described_group(name: str, group: StreamsGroup, ctx: RequestContext) -> Any:
    require_group(name, group, "streams", ctx)
    require_topics(group.topology.names, ctx)
    return Described(
        group_id=name,
        group_state=group.state,
        group_epoch=group.epoch,
        assignment_epoch=group.target_epoch,
        topology=described_topology(group),
        members=[described_member(each, group.target.get(each.id, Tasks())) for each in group.members.values()],
        assignor_name=group.assignor,
    )


def described_topology(group: StreamsGroup) -> Any:
    def topics(field: str, internal: Iterable[InternalTopic]) -> list[Any]:
        Topic = struct(f"{path}.{field}")
        Config = struct(f"{path}.{field}.topic_configs")
        return [
            Topic(each.name, each.partitions, each.replication_factor, [Config(*config) for config in each.configs])
            for each in sorted(internal, key=lambda each: each.name)
        ]

    path = "groups.topology.subtopologies"
    subtopologies = (group.configured.ready and group.configured.subtopologies) or group.topology.subtopologies
    return struct("groups.topology")(
        group.topology.epoch,
        [
            struct(path)(
                each.id,
                sorted(each.source_topics),
                sorted(each.repartition_sinks),
                topics("state_changelog_topics", each.changelogs),
                topics("repartition_source_topics", each.repartition_sources),
            )
            for each in sorted(subtopologies, key=lambda each: each.id)
        ],
    )


def described_member(member: Member, target: Tasks) -> Any:
    def offsets(field: str, by_task: Mapping[Task, int]) -> list[Any]:
        Offset = struct(f"groups.members.{field}")
        return [Offset(*task, offset) for task, offset in sorted(by_task.items())]

    def assignment(field: str, tasks: Tasks) -> Any:
        return struct(f"groups.members.{field}")(*task_ids(API.response, f"groups.members.{field}.", tasks))

    client = member.client
    return struct("groups.members")(
        member_id=member.id,
        member_epoch=member.epoch,
        instance_id=client.instance_id,
        rack_id=client.rack_id,
        client_id=client.id,
        client_host=f"/{client.host}",
        topology_epoch=client.topology_epoch,
        process_id=client.process_id,
        user_endpoint=client.endpoint and struct("groups.members.user_endpoint")(*client.endpoint),
        client_tags=[struct("groups.members.client_tags")(*tag) for tag in client.tags.items()],
        task_offsets=offsets("task_offsets", member.offsets),
        task_end_offsets=offsets("task_end_offsets", member.end_offsets),
        assignment=assignment("assignment", member.assigned),
        target_assignment=assignment("target_assignment", target),
    )


def nbytes(described: Any) -> int:
    """Return the size of a group in the response."""
    parts: list[bytes] = []
    API.codec(API.high).encode(Response(groups=[described]), parts.append)
    return sum(map(len, parts))
