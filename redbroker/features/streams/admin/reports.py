"""The state of a stream application, for `redbroker streams describe` and the console. It is only read over Redis."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple, NotRequired, TypedDict

from redbroker.base.errors import value_or_raise
from redbroker.base.types import split_into_chunks

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.state.description import Application, SubtopologyDescription

TASKS_AT_ONCE = 500
FIELDS_ONLY_FOR_DEPLOYS = {"named", "place", "code", "arguments"}
"""The fields of an operation's description that a snapshot leaves out."""

DroppedCounts = Counter[tuple[str, str]]
"""The number of dropped records by the name of the operation and the reason: `late`, `skipped` or `dead`."""


class InputRow(TypedDict):
    """A topic that a task reads."""

    topic: str
    lag: int | None
    """The number of records that the task has not processed. None if the topic was deleted."""


class TaskRow(TypedDict):
    """One partition of a subtopology."""

    subtopology: str
    partition: int
    owner: str | None
    lag: int
    inputs: list[InputRow]
    stream_time: str | None
    stream_time_ms: int | None
    waits_for: str | None
    """The slowest partition for which its stream time waits, as `topic:partition`."""
    # The numbers of dropped records. They are None if the task is stored without them.
    late: int | None
    skipped: int | None
    dead: int | None
    bytes: NotRequired[int]
    """The size of its stores. Only `redbroker streams describe` measures and adds it."""


class DroppedRow(TypedDict):
    """The records that one operation has dropped, over all tasks."""

    operation: str
    late: int
    skipped: int
    dead: int


class UnmatchedRow(TypedDict):
    """The records of one join that have found no row, over all tasks."""

    join: str
    unmatched: int


class ApplicationSnapshot(TypedDict):
    """The current state of a stream application."""

    application: str
    members: int
    lag: int
    # The numbers of dropped records. They are None if a task is stored without them.
    late: int | None
    skipped: int | None
    dead: int | None
    is_counted_from_start: bool
    """False if more records may have been dropped, at a time when a task did not count them."""
    missing_topics: list[str]
    subtopologies: list[dict[str, Any]]
    """Each `SubtopologyDescription` as JSON, without the `FIELDS_ONLY_FOR_DEPLOYS` of its operations."""
    tasks: list[TaskRow]
    dropped: list[DroppedRow]
    unmatched: int
    """How many records have found no row in a join with a table."""
    joins: list[UnmatchedRow]


class _StoredTask(NamedTuple):
    """What Redis stores about one task of a stream application, and its lag in each of its source topics."""

    partition: int
    fields: dict[str, Any]
    """Fields of the task's hash in Redis, as bytes or None."""
    inputs: list[InputRow]

    @property
    def is_counting(self) -> bool:
        """Whether the task's latest owner has stored the numbers of dropped records.

        Each new owner increases `epoch`. An owner that counts also copies it to `counting` (`take_task.lua`).
        """
        return bool(self.fields["counting"] == self.fields["epoch"])


async def snapshot(engine: Engine, application: Application) -> ApplicationSnapshot:
    """Load the current state of a stream application. The cost does not depend on the size of its stores."""
    from redbroker.engine.groups.group_types import find_partition_owners
    from redbroker.features.streams.run.counts import read_dropped, read_unmatched

    group = await engine.groups.get(application.id)
    owners = find_partition_owners(group) if group else {}
    task_rows = []
    dropped = DroppedCounts()
    unmatched = Counter[str]()
    # The counts are unknown if a task is stored without them. They are incomplete if it once was, which the field
    # `uncounted` shows.
    knows_dropped = True
    is_counted_from_start = True
    for subtopology in application.parts:
        for task in await _load_tasks(engine, application, subtopology):
            dropped_by_task = read_dropped(task.fields["dropped"])
            dropped += dropped_by_task
            unmatched += read_unmatched(task.fields["unmatched"])
            task_rows.append(_build_task_row(subtopology, task, dropped_by_task, owners))
            if subtopology.operations and not task.is_counting:
                knows_dropped = False
            if task.fields["uncounted"] or not task.is_counting:
                is_counted_from_start = False
    hidden_fields = {"operations": {"__all__": FIELDS_ONLY_FOR_DEPLOYS}}
    return {
        "application": application.id,
        "members": len(group.members) if group else 0,
        "lag": sum(row["lag"] for row in task_rows),
        "late": _sum_dropped(dropped, "late") if knows_dropped else None,
        "skipped": _sum_dropped(dropped, "skipped") if knows_dropped else None,
        "dead": _sum_dropped(dropped, "dead") if knows_dropped else None,
        "is_counted_from_start": is_counted_from_start,
        "missing_topics": _list_missing_topics(engine, application),
        "subtopologies": [subtopology.model_dump(exclude=hidden_fields) for subtopology in application.parts],
        "tasks": task_rows,
        "dropped": _build_dropped_rows(dropped) if knows_dropped else [],
        "unmatched": unmatched.total(),
        "joins": [{"join": join, "unmatched": count} for join, count in sorted(unmatched.items())],
    }


def _build_task_row(
    subtopology: SubtopologyDescription, task: _StoredTask, dropped: DroppedCounts, owners: Mapping[str, str]
) -> TaskRow:
    """Return the row of a task. `owners` has the partitions that the group has assigned now, as `topic:partition`."""
    # A task keeps the name of its last owner, also after that process has left.
    is_assigned = any(f"{topic}:{task.partition}" in owners for topic in subtopology.topics)
    last_owner = task.fields["owner"]
    # The field `seen` has the stream time. It is missing or negative before the first record.
    stream_time_ms = int(task.fields["seen"] or -1)
    awaited = task.fields["awaits"]
    has_stream_time = stream_time_ms >= 0
    return {
        "subtopology": subtopology.name,
        "partition": task.partition,
        "owner": last_owner.decode() if last_owner and is_assigned else None,
        "lag": sum(row["lag"] or 0 for row in task.inputs),
        "inputs": task.inputs,
        "stream_time": _format_utc_time(stream_time_ms) if has_stream_time else None,
        "stream_time_ms": stream_time_ms if has_stream_time else None,
        "waits_for": awaited.decode() if awaited and is_assigned else None,
        "late": _sum_dropped(dropped, "late") if task.is_counting else None,
        "skipped": _sum_dropped(dropped, "skipped") if task.is_counting else None,
        "dead": _sum_dropped(dropped, "dead") if task.is_counting else None,
    }


def _build_dropped_rows(dropped: DroppedCounts) -> list[DroppedRow]:
    """Return a row for each operation that has dropped records, sorted by name."""
    operations = sorted({operation for operation, _ in dropped})
    return [
        {
            "operation": operation,
            "late": dropped[operation, "late"],
            "skipped": dropped[operation, "skipped"],
            "dead": dropped[operation, "dead"],
        }
        for operation in operations
    ]


def _list_missing_topics(engine: Engine, application: Application) -> list[str]:
    """Return the topics that the operations of an application name, but that do not exist."""
    names: set[str] = set()
    for subtopology in application.parts:
        names.update(operation.topic for operation in subtopology.operations if operation.topic)
    return sorted(name for name in names if engine.topics.get(name) is None)


async def _load_tasks(
    engine: Engine, application: Application, subtopology: SubtopologyDescription
) -> list[_StoredTask]:
    """Load the stored fields of each task of a subtopology, and count its lag in each source topic."""
    from redbroker.features.streams.storage.keys import TaskKeys

    sources = [operation for operation in subtopology.operations if operation.operation == "source"]
    topics = sorted(source.topic for source in sources if source.topic)
    field_names = ["owner", "seen", "epoch", "counting", "uncounted", "dropped", "unmatched", "awaits"]
    field_names += [f"in {topic}" for topic in topics]  # the next offset in each topic
    prefix = engine.settings.key_prefix
    tasks = []
    for partitions in split_into_chunks(range(subtopology.partitions), TASKS_AT_ONCE):
        keys = [TaskKeys(prefix, application.id, subtopology.name, partition).task for partition in partitions]
        replies = await asyncio.gather(*(engine.storage.call(key, "HMGET", key, *field_names) for key in keys))
        fields_by_partition = {}
        for partition, reply in zip(partitions, replies, strict=True):
            fields_by_partition[partition] = dict(zip(field_names, reply, strict=True))
        lags = {}
        for topic in topics:
            start_offsets = application.starts.get(topic, [])
            lags[topic] = await _count_unprocessed(engine, topic, fields_by_partition, start_offsets)
        for partition, fields in fields_by_partition.items():
            inputs: list[InputRow] = [{"topic": topic, "lag": lags[topic].get(partition)} for topic in topics]
            tasks.append(_StoredTask(partition, fields, inputs))
    return tasks


async def _count_unprocessed(
    engine: Engine, topic_name: str, fields_by_partition: dict[int, dict[str, Any]], start_offsets: list[int]
) -> dict[int, int]:
    """Return the number of records that the tasks have not processed, for each partition of a topic that exists.

    `fields_by_partition` has the stored fields of the tasks. A task without a stored offset begins at its item of
    `start_offsets`, which a reset of the application has set, or else at the log start.
    """
    topic = engine.topics.get(topic_name)
    partitions = [(topic, partition) for partition in fields_by_partition if topic and partition < topic.partitions]
    results = await engine.log.bounds(partitions)
    ranges = []
    for (topic, partition), result in zip(partitions, results, strict=True):
        bounds = value_or_raise(result)
        start_offset = start_offsets[partition] if partition < len(start_offsets) else 0
        offset = int(fields_by_partition[partition][f"in {topic_name}"] or start_offset)
        if not bounds.log_start_offset <= offset <= bounds.log_end_offset:  # the records, or the topic, were deleted
            offset = bounds.log_start_offset
        ranges.append((topic, partition, offset, bounds.high_watermark))
    counts = await engine.status.count_or_bound_records(ranges)
    return {partition: count for (_, partition), count in zip(partitions, counts, strict=True)}


def _sum_dropped(dropped: DroppedCounts, reason: str) -> int:
    """Add up the records that all operations have dropped for one reason."""
    return sum(count for (_, counted_reason), count in dropped.items() if counted_reason == reason)


def _format_utc_time(time_ms: int) -> str:
    """Format milliseconds since 1970 as `2026-01-31 12:00:00Z`."""
    moment = datetime.fromtimestamp(time_ms / 1_000, UTC)
    return moment.isoformat(" ", "seconds").replace("+00:00", "Z")
