"""Between the messages of streams groups (KIP-1071) and their state machine: checks, topologies and tasks."""

from collections.abc import Iterable, Sequence
from typing import Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import find_id_problem
from redbroker.engine.rules.reconciliation import partitions_to_json
from redbroker.engine.rules.streams_groups.assignor import Task, Tasks
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.member import ENTRY_BYTES
from redbroker.engine.rules.streams_groups.topology import Copartition, InternalTopic, Subtopology, Topology
from redbroker.settings.config import Settings
from redbroker.wire.schema import Struct

TOPOLOGY_BYTES_MAX = 1 << 20
"""Enough for thousands of internal topics. The topology is written with each change of its group."""
ID_CHARACTERS_MAX = 200
"""Redis stores the id of a member with each of its partitions, and a space after it. Kafka Streams uses a UUID."""


def parse_topology(sent_topology: Any) -> Topology | None:
    """Return the topology of a heartbeat, or None. Raise STREAMS_INVALID_TOPOLOGY if it is too large to store."""
    if sent_topology is None:
        return None
    subtopologies = tuple(map(parse_subtopology, sent_topology.subtopologies))
    topology = Topology(sent_topology.epoch, subtopologies)
    if len(orjson.dumps(topology.to_json())) > TOPOLOGY_BYTES_MAX:
        message = f"The topology exceeds {TOPOLOGY_BYTES_MAX} bytes. Fix: split the application."
        raise KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, message)
    return topology


def parse_subtopology(subtopology: Any) -> Subtopology:
    """Convert a subtopology of a heartbeat to the class of the state machine."""
    return Subtopology(
        id=subtopology.subtopology_id,
        source_topics=tuple(subtopology.source_topics),
        source_patterns=tuple(subtopology.source_topic_regex),
        changelogs=tuple(map(parse_internal_topic, subtopology.state_changelog_topics)),
        repartition_sinks=tuple(subtopology.repartition_sink_topics),
        repartition_sources=tuple(map(parse_internal_topic, subtopology.repartition_source_topics)),
        copartitions=tuple(map(parse_copartition, subtopology.copartition_groups)),
    )


def parse_internal_topic(topic: Any) -> InternalTopic:
    """Convert a changelog or a repartition topic of a heartbeat to the class of the state machine."""
    configs = tuple((config.key, config.value) for config in topic.topic_configs)
    return InternalTopic(topic.name, topic.partitions, topic.replication_factor, configs)


def parse_copartition(group: Any) -> Copartition:
    """Convert a group of topics that need equal numbers of partitions to the class of the state machine."""
    return Copartition(
        source_topics=tuple(group.source_topics),
        source_patterns=tuple(group.source_topic_regex),
        repartition_sources=tuple(group.repartition_source_topics),
    )


def build_heartbeat_event(request: Any, topology: Topology | None, ctx: RequestContext) -> StreamsHeartbeat:
    """Return the event for the group's state machine. Raise INVALID_REQUEST if a field is invalid."""
    if message := find_id_problem(request) or find_field_problem(request, ctx.settings):
        raise KafkaError(ErrorCode.INVALID_REQUEST, message)
    task_lists = (request.active_tasks, request.standby_tasks, request.warmup_tasks)
    owned_tasks = None
    subtopology_ids: set[str] = set()
    if request.active_tasks is not None:  # then the other two lists are set, too
        owned_tasks = Tasks(*map(parse_tasks, task_lists))
        for entries in task_lists:
            subtopology_ids.update(entry.subtopology_id for entry in entries)
    endpoint = request.user_endpoint
    tags = request.client_tags
    return StreamsHeartbeat(
        member_id=request.member_id,
        member_epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        topology=topology,
        owned=owned_tasks,
        subtopologies=frozenset(subtopology_ids),
        process_id=request.process_id,
        endpoint=None if endpoint is None else (endpoint.host, endpoint.port),
        tags=None if tags is None else {tag.key: tag.value for tag in tags},
        offsets=parse_task_offsets(request.task_offsets),
        end_offsets=parse_task_offsets(request.task_end_offsets),
        shutdown=request.shutdown_application,
        endpoints_epoch=request.endpoint_information_epoch,
        client_id=ctx.client_id or "",
        client_host=ctx.session.host,
    )


def find_field_problem(request: Any, settings: Settings) -> str | None:
    """Return an error message if the fields do not fit the member epoch or each other, or if they are too large."""
    for field_name in ("group_id", "member_id", "instance_id", "rack_id"):
        value = getattr(request, field_name)
        if value is not None and not value.strip():
            return f"The {field_name.replace('_', ' ')} must not be empty or blank."
    if len(request.member_id) > ID_CHARACTERS_MAX or " " in request.member_id:
        return f"The member id must have at most {ID_CHARACTERS_MAX} characters, and no space."
    is_joining = request.member_epoch == 0
    task_lists = (request.active_tasks, request.standby_tasks, request.warmup_tasks)
    if is_joining and request.rebalance_timeout_ms == -1:  # Kafka's "not set"
        return "A member that joins must set the rebalance timeout."
    if is_joining and any(tasks is None or len(tasks) > 0 for tasks in task_lists):
        return "A member that joins must set its active, standby and warm-up tasks to empty lists."
    has_topology = request.topology is not None
    if is_joining != has_topology:
        return "A member must send its topology when it joins, and only then."
    are_null = [tasks is None for tasks in task_lists]
    if any(are_null) and not all(are_null):
        return "Active, standby and warm-up tasks must be set together, or all be null."
    if estimate_member_bytes(request) > settings.group_member_bytes_max:
        return "The process id, endpoint, tags and task offsets exceed group_member_bytes_max."
    return None


def estimate_member_bytes(request: Any) -> int:
    """Return the approximate stored size of the task offsets, tags, process id and endpoint in a heartbeat."""
    strings = [entry.subtopology_id for entry in request.task_offsets or ()]
    strings += [entry.subtopology_id for entry in request.task_end_offsets or ()]
    strings += [tag.key + tag.value for tag in request.client_tags or ()]
    strings.append(request.process_id or "")
    strings.append(request.user_endpoint.host if request.user_endpoint else "")
    return sum(map(len, strings)) + ENTRY_BYTES * len(strings)


def parse_tasks(entries: Iterable[Any]) -> frozenset[Task]:
    """Return the tasks in a field of a request, as pairs of a subtopology id and a partition."""
    tasks = []
    for entry in entries:
        tasks += [(entry.subtopology_id, partition) for partition in entry.partitions]
    return frozenset(tasks)


def parse_task_offsets(entries: Sequence[Any] | None) -> dict[Task, int] | None:
    """Return the offsets in a field of a request by task, or None. Raise INVALID_REQUEST if a task has two."""
    if entries is None:
        return None
    offsets = {(entry.subtopology_id, entry.partition): entry.offset for entry in entries}
    if len(offsets) < len(entries):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The task offsets must name each task only once.")
    return offsets


def build_task_fields(response_struct: Struct, tasks: Tasks, *, path_prefix: str = "") -> list[list[Any]]:
    """Return the values of the fields `active_tasks`, `standby_tasks` and `warmup_tasks` of a response, in this order.

    `path_prefix` is the path of the struct that has these fields, with a dot at its end.
    """
    fields = []
    for role, role_tasks in zip(Tasks._fields, tasks, strict=True):
        TaskIds = response_struct.struct(f"{path_prefix}{role}_tasks")
        partitions_by_id = partitions_to_json(role_tasks)
        fields.append([TaskIds(subtopology_id, partitions) for subtopology_id, partitions in partitions_by_id.items()])
    return fields
