"""Finds what a stream application has read from a topic, but may not have finished. `redbroker trace` shows it.

    orders ─► task ─► its outbox ─► internal topic ─► task ─► its outbox ─► …

The offsets of the group speak only for the first task. So the later stages are read, in the order in which records pass
them: a record that moves on meanwhile is then found in the next stage.

Most operations keep the timestamp of a record, so the timestamps of the waiting records say what has caused them.
Otherwise, only an application that catches up with all that waited proves that nothing is left.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.engine.log.log import Read
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.admin.applications import Backlog
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.streams.state.description import Application, Operation, SubtopologyDescription

RECORDS_MAX = 50_000
"""So many waiting records are decoded for their timestamps."""
READ_BYTES = 1 << 20
OUTBOX_ENTRIES_MAX = 100
CATCH_UP_S = 5.0
"""How long a running application gets to process what waits, if timestamps cannot decide."""
POLL_S = 0.1
KEEP_TIMESTAMPS = {
    "source",
    "sink",
    "filter",
    "map",
    "flat_map",
    "map_async",
    "peek",
    "branch",
    "merge",
    "select_key",
    "table_lookup",
    "global_join",
}
"""Without a store, these operations give their results the timestamp of the record."""


class Stage(NamedTuple):
    """One step on the way of a record: the subtopologies that send, and the internal topics that they send to."""

    senders: list[SubtopologyDescription]
    topics: list[str]
    keeps_timestamps: bool


async def load_backlog(
    engine: Engine, application: Application, topic: str, times_ms: Collection[int], *, is_running: bool
) -> Backlog | None:
    """Return what may be left of the records that an application has read from a topic so far, or None if nothing is.

    This can wait up to `CATCH_UP_S`. Raises KafkaError.
    """
    stages = list_stages(application, topic)
    reader = _StageReader(engine, application)
    waiting = _WaitingRecords(is_exact=all(stage.keeps_timestamps for stage in stages))
    for stage in stages:
        await reader.add_waiting(stage, waiting)
    if not waiting.topics:
        return None
    if is_running and not waiting.is_exact and await reader.wait_for_catch_up(stages):
        return None
    return {
        "topics": sorted(waiting.topics),
        "times_ms": sorted(waiting.times_ms.intersection(times_ms)),
        "is_exact": waiting.is_exact,
    }


def list_stages(application: Application, topic: str) -> list[Stage]:
    """Return the stages behind a topic. An internal topic is in several if ways of different lengths lead to it."""
    internal_topics = {name for part in application.parts for name in part.internal}
    stages = []
    read_topics = {topic}
    for _ in internal_topics:  # no way passes a topic twice
        senders = []
        written_topics: set[str] = set()
        keeps_timestamps = read_topics.isdisjoint(application.tables)
        for part in application.parts:
            for sink, keeps_on_way in _find_reached(part.operations, read_topics):
                if sink.operation != "source" and sink.topic is not None and sink.topic in internal_topics:
                    written_topics.add(sink.topic)
                    keeps_timestamps = keeps_timestamps and keeps_on_way
                    if part not in senders:
                        senders.append(part)
        if not written_topics:
            break
        stages.append(Stage(senders, sorted(written_topics), keeps_timestamps))
        read_topics = written_topics
    return stages


def _find_reached(operations: Collection[Operation], topics: Collection[str]) -> list[tuple[Operation, bool]]:
    """Return the operations that the records of these topics reach, each with whether its way keeps timestamps."""
    sources = [operation for operation in operations if operation.operation == "source" and operation.topic in topics]
    unvisited = [(source, not source.arguments.get("timestamp")) for source in sources]
    visited: dict[tuple[str, bool], Operation] = {}
    while unvisited:
        operation, keeps_so_far = unvisited.pop()
        keeps_timestamps = keeps_so_far and operation.operation in KEEP_TIMESTAMPS and not operation.stores
        if (operation.name, keeps_timestamps) in visited:
            continue
        visited[operation.name, keeps_timestamps] = operation
        for child in operations:
            # A change of a table that a stream looks up causes no result.
            causes = child.parents[:1] if child.operation == "table_lookup" else child.parents
            if operation.name in causes:
                unvisited.append((child, keeps_timestamps))
    return [(operation, keeps_timestamps) for (_, keeps_timestamps), operation in visited.items()]


@dataclass(slots=True)
class _WaitingRecords:
    """The waiting records that were found so far."""

    is_exact: bool
    topics: set[str] = field(default_factory=set)
    times_ms: set[int] = field(default_factory=set)
    decoded_count: int = 0

    @property
    def is_full(self) -> bool:
        """Whether no further batch is decoded."""
        return self.decoded_count >= RECORDS_MAX

    def add_batch(self, topic: str, batch: bytes, done_count: int = 0) -> None:
        """Add the records of a batch, except its first `done_count`."""
        self.topics.add(topic)
        if self.is_full:
            self.is_exact = False
            return
        self.decoded_count += read_header(batch).count
        self.times_ms.update(record.timestamp for record in islice(iter_records(batch), done_count, None))


class _StageReader:
    """Reads the outboxes, offsets and internal topics of one application. Its methods raise KafkaError."""

    def __init__(self, engine: Engine, application: Application) -> None:
        self._engine = engine
        self._application = application

    async def add_waiting(self, stage: Stage, waiting: _WaitingRecords) -> None:
        """Add the records that wait in a stage: first those in outboxes, and then those in its topics."""
        for keys in self._list_tasks(stage.senders):
            entries = await self._engine.storage.call(keys.outbox, "LRANGE", keys.outbox, 0, OUTBOX_ENTRIES_MAX)
            if len(entries) > OUTBOX_ENTRIES_MAX:
                waiting.topics.update(stage.topics)
                waiting.is_exact = False
            for entry in entries:
                name, _, batch = bytes(entry).split(b" ", 2)
                if name.decode() in stage.topics:
                    waiting.add_batch(name.decode(), batch)
        for topic, partition in self._list_partitions(stage):
            await self._add_unprocessed(topic, partition, waiting)

    async def _add_unprocessed(self, topic: Topic, partition: int, waiting: _WaitingRecords) -> None:
        """Add the records of one partition that its task has not committed."""
        offset, end = await self._load_unprocessed_range(topic, partition)
        if offset < end and topic.log_append_time:
            waiting.is_exact = False
        while offset < end and not waiting.is_full:
            [result] = await self._engine.log.read([Read(topic, partition, offset, READ_BYTES)], max_bytes=READ_BYTES)
            if isinstance(result, KafkaError) or not result.batches:
                break
            for stored in result.batches:
                waiting.add_batch(topic.name, stored.batch, done_count=max(0, offset - stored.base_offset))
                offset = stored.next_offset
        if offset < end:
            waiting.topics.add(topic.name)
            waiting.is_exact = False

    async def wait_for_catch_up(self, stages: Iterable[Stage]) -> bool:
        """Return whether all that waits now passes the last stage within `CATCH_UP_S`."""
        deadline_s = asyncio.get_running_loop().time() + CATCH_UP_S
        for stage in stages:
            for keys in self._list_tasks(stage.senders):
                commit = await self._load_number(keys, "commit")
                if not await _poll_until(partial(self._has_delivered, keys, commit), deadline_s):
                    return False
            ends = {}
            for topic, partition in self._list_partitions(stage):
                _, ends[topic, partition] = await self._load_unprocessed_range(topic, partition)
            for (topic, partition), end in ends.items():
                if not await _poll_until(partial(self._has_processed, topic, partition, end), deadline_s):
                    return False
        return True

    async def _has_delivered(self, keys: TaskKeys, commit: int) -> bool:
        """Return whether the outputs of a task are in their topics, up to those of this commit."""
        if await self._load_number(keys, "delivered") >= commit:
            return True
        return not await self._engine.storage.call(keys.outbox, "LLEN", keys.outbox)

    async def _has_processed(self, topic: Topic, partition: int, end: int) -> bool:
        offset, _ = await self._load_unprocessed_range(topic, partition)
        return offset >= end

    async def _load_unprocessed_range(self, topic: Topic, partition: int) -> tuple[int, int]:
        """Return the next offset of the task that reads a partition of an internal topic, and the end of the log."""
        reader = next(part for part in self._application.parts if topic.name in part.internal)
        offset = await self._load_number(self._build_keys(reader, partition), f"in {topic.name}")
        [result] = await self._engine.log.bounds([(topic, partition)])
        bounds = value_or_raise(result)
        if not bounds.log_start_offset <= offset <= bounds.log_end_offset:  # the records, or the topic, were deleted
            offset = bounds.log_start_offset
        return offset, bounds.log_end_offset

    async def _load_number(self, keys: TaskKeys, field_name: str) -> int:
        """Load a field of a task's hash (see keys.py). A missing one is 0."""
        return int(await self._engine.storage.call(keys.task, "HGET", keys.task, field_name) or 0)

    def _list_tasks(self, parts: Iterable[SubtopologyDescription]) -> list[TaskKeys]:
        return [self._build_keys(part, partition) for part in parts for partition in range(part.partitions)]

    def _build_keys(self, part: SubtopologyDescription, partition: int) -> TaskKeys:
        return TaskKeys(self._engine.settings.key_prefix, self._application.id, part.name, partition)

    def _list_partitions(self, stage: Stage) -> list[tuple[Topic, int]]:
        topics = filter(None, map(self._engine.topics.get, stage.topics))
        return [(topic, partition) for topic in topics for partition in range(topic.partitions)]


async def _poll_until(is_reached: Callable[[], Awaitable[bool]], deadline_s: float) -> bool:
    """Return whether a condition becomes true before this time of the event loop."""
    while not await is_reached():
        if asyncio.get_running_loop().time() >= deadline_s:
            return False
        await asyncio.sleep(POLL_S)
    return True
