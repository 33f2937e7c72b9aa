"""Between the messages of streams groups (KIP-1071) and their state machine: checks, topologies and tasks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import invalid_ids
from redbroker.machines.reconciliation import partitions_to_json
from redbroker.machines.streams.assignor import Task, Tasks
from redbroker.machines.streams.heartbeat import StreamsHeartbeat
from redbroker.machines.streams.member import ENTRY_BYTES
from redbroker.machines.streams.topology import Copartition, InternalTopic, Subtopology, Topology
from redbroker.settings.config import Settings
from redbroker.wire.schema import Struct

TOPOLOGY_BYTES_MAX = 1 << 20
"""Enough for thousands of internal topics. The topology is written with each change of its group."""
ID_CHARACTERS_MAX = 200
"""Redis stores the id of a member with each of its partitions, and a space after it. Kafka Streams uses a UUID."""


def topology_of(sent: Any) -> Topology | None:
    """Return the topology of a heartbeat. Raises STREAMS_INVALID_TOPOLOGY if it is too large to store."""

    def internal(topics: Iterable[Any]) -> tuple[InternalTopic, ...]:
        return tuple(
            InternalTopic(
                each.name,
                each.partitions,
                each.replication_factor,
                tuple((config.key, config.value) for config in each.topic_configs),
            )
            for each in topics
        )

    def copartition(each: Any) -> Copartition:
        return Copartition(
            tuple(each.source_topics), tuple(each.source_topic_regex), tuple(each.repartition_source_topics)
        )

    if sent is None:
        return None
    subtopologies = (
        Subtopology(
            each.subtopology_id,
            tuple(each.source_topics),
            tuple(each.source_topic_regex),
            internal(each.state_changelog_topics),
            tuple(each.repartition_sink_topics),
            internal(each.repartition_source_topics),
            tuple(map(copartition, each.copartition_groups)),
        )
        for each in sent.subtopologies
    )
    topology = Topology(sent.epoch, tuple(subtopologies))
    if len(orjson.dumps(topology.to_json())) > TOPOLOGY_BYTES_MAX:
        message = f"The topology exceeds {TOPOLOGY_BYTES_MAX} bytes. Fix: split the application."
        raise KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, message)
    return topology


def event_of(request: Any, topology: Topology | None, ctx: RequestContext) -> StreamsHeartbeat:
    """Return the event for the group's state machine. Raises INVALID_REQUEST if a field is invalid."""
    if message := invalid_ids(request) or invalid_field(request, ctx.settings):
        raise KafkaError(ErrorCode.INVALID_REQUEST, message)
    owned = request.active_tasks, request.standby_tasks, request.warmup_tasks
    endpoint = request.user_endpoint
    tags = request.client_tags
    return StreamsHeartbeat(
        member_id=request.member_id,
        member_epoch=request.member_epoch,
        instance_id=request.instance_id,
        rack_id=request.rack_id,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        topology=topology,
        owned=None if request.active_tasks is None else Tasks(*map(tasks_of, owned)),
        subtopologies=frozenset(each.subtopology_id for entries in owned for each in entries or ()),
        process_id=request.process_id,
        endpoint=None if endpoint is None else (endpoint.host, endpoint.port),
        tags=None if tags is None else {each.key: each.value for each in tags},
        offsets=offsets_of(request.task_offsets),
        end_offsets=offsets_of(request.task_end_offsets),
        shutdown=request.shutdown_application,
        endpoints_epoch=request.endpoint_information_epoch,
        client_id=ctx.client_id or "",
        client_host=ctx.session.host,
    )


def invalid_field(request: Any, settings: Settings) -> str | None:
    """Return an error message if the fields do not fit the member epoch or each other, or if they are too large."""
    owned = request.active_tasks, request.standby_tasks, request.warmup_tasks
    for name in ("group_id", "member_id", "instance_id", "rack_id"):
        if (text := getattr(request, name)) is not None and not text.strip():
            return f"The {name.replace('_', ' ')} must not be empty or blank."
    if len(request.member_id) > ID_CHARACTERS_MAX or " " in request.member_id:
        return f"The member id must have at most {ID_CHARACTERS_MAX} characters, and no space."
    if request.member_epoch == 0 and request.rebalance_timeout_ms == -1:
        return "A member that joins must set the rebalance timeout."
    if request.member_epoch == 0 and any(each is None or each for each in owned):
        return "A member that joins must set its active, standby and warm-up tasks to empty lists."
    if (request.member_epoch == 0) != (request.topology is not None):
        return "A member must send its topology when it joins, and only then."
    if len({each is None for each in owned}) > 1:
        return "Active, standby and warm-up tasks must be set together, or all be null."
    texts = [each.subtopology_id for each in (*(request.task_offsets or ()), *(request.task_end_offsets or ()))]
    texts += [each.key + each.value for each in request.client_tags or ()]
    texts += [request.process_id or "", request.user_endpoint.host if request.user_endpoint else ""]
    if sum(map(len, texts)) + ENTRY_BYTES * len(texts) > settings.group_member_bytes_max:
        return "The process id, endpoint, tags and task offsets exceed group_member_bytes_max."
    return None


def tasks_of(entries: Iterable[Any]) -> frozenset[Task]:
    """Return the tasks in a field of a request."""
    return frozenset((each.subtopology_id, number) for each in entries for number in each.partitions)


def offsets_of(entries: Sequence[Any] | None) -> dict[Task, int] | None:
    """Return the offsets in a field of a request. Raises INVALID_REQUEST if a task has two."""
    if entries is None:
        return None
    offsets = {(each.subtopology_id, each.partition): each.offset for each in entries}
    if len(offsets) < len(entries):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The task offsets must name each task only once.")
    return offsets


def task_ids(response: Struct, path: str, tasks: Tasks) -> list[list[Any]]:
    """Return the fields of a response for active, standby and warm-up tasks. Their names begin with `path`."""
    return [
        [response.struct(f"{path}{kind}_tasks")(*entry) for entry in partitions_to_json(each).items()]
        for kind, each in zip(Tasks._fields, tasks, strict=True)
    ]
