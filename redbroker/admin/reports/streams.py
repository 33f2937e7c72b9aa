"""The state of a stream application, for `redbroker streams describe` and the console. A snapshot is one JSON value:

    {application, members, lag, late, skipped, dead, is_counted_from_start, missing_topics,
     subtopologies: [{name, partitions, topics, operations, stores, …}],
     tasks: [{subtopology, partition, owner, lag, inputs: [{topic, lag}], stream_time, stream_time_ms, late, …}],
     dropped: [{operation, late, skipped, dead}]}

`late`, `skipped` and `dead` are None if a task belongs to a process of version 0.7, which does not store them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import raised
from redbroker.base.types import split_into_chunks

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.streams.description import Application, SubtopologyDescription

Snapshot = dict[str, Any]
TASKS_AT_ONCE = 500

ONLY_FOR_DEPLOYS = {"named", "place", "code", "arguments"}


async def snapshot(engine: Engine, application: Application) -> Snapshot:
    """The current state of an application. Its cost does not depend on the size of the stores."""
    from redbroker.engine.groups.group_types import owners_of
    from redbroker.streams.counts import DROPPED, read_dropped

    group = await engine.groups.get(application.id)
    assigned = owners_of(group) if group else {}
    tasks = []
    dropped = Counter[tuple[str, str]]()
    is_known = True
    is_whole = True
    for part in application.parts:
        for number, fields, inputs in await _tasks(engine, application, part):
            own = read_dropped(fields["dropped"])
            time_ms = int(fields["seen"] or -1)
            is_counting = fields["counting"] == fields["epoch"]
            is_known &= is_counting or not part.operations
            is_whole &= is_counting and not fields["uncounted"]
            is_owned = any(f"{topic}:{number}" in assigned for topic in part.topics)  # it keeps its last owner
            dropped += own
            tasks.append(
                {
                    "subtopology": part.name,
                    "partition": number,
                    "owner": fields["owner"].decode() if fields["owner"] and is_owned else None,
                    "lag": sum(each["lag"] or 0 for each in inputs),
                    "inputs": inputs,
                    "stream_time": _time(time_ms),
                    "stream_time_ms": None if time_ms < 0 else time_ms,
                    **{event: _total(own, event) if is_counting else None for event in DROPPED},
                }
            )
    used = {each.topic for part in application.parts for each in part.operations if each.topic}
    return {
        "application": application.id,
        "members": len(group.members) if group else 0,
        "lag": sum(row["lag"] for row in tasks),
        **{event: _total(dropped, event) if is_known else None for event in DROPPED},
        "is_counted_from_start": is_whole,
        "missing_topics": sorted(name for name in used if engine.topics.get(name) is None),
        "subtopologies": [
            part.model_dump(exclude={"operations": {"__all__": ONLY_FOR_DEPLOYS}}) for part in application.parts
        ],
        "tasks": tasks,
        "dropped": [
            {"operation": name, **{event: dropped[name, event] for event in DROPPED}}
            for name in sorted({name for name, _ in dropped if is_known})
        ],
    }


async def _tasks(
    engine: Engine, application: Application, part: SubtopologyDescription
) -> list[tuple[int, dict[str, Any], list[dict[str, Any]]]]:
    """The number, the stored fields and the inputs of each task. The lag of a deleted topic is None."""
    from redbroker.engine.keys import TaskKeys

    topics = sorted(each.topic for each in part.operations if each.operation == "source" and each.topic)
    names = ["owner", "seen", "epoch", "counting", "uncounted", "dropped", *(f"in {topic}" for topic in topics)]
    found = []
    for numbers in split_into_chunks(range(part.partitions), TASKS_AT_ONCE):
        keys = [TaskKeys(engine.settings.key_prefix, application.id, part.name, number).task for number in numbers]
        replies = await asyncio.gather(*(engine.storage.call(key, "HMGET", key, *names) for key in keys))
        tasks = {number: dict(zip(names, each, strict=True)) for number, each in zip(numbers, replies, strict=True)}
        lags = {topic: await _lags(engine, topic, tasks, application.starts.get(topic, [])) for topic in topics}
        for number, fields in tasks.items():
            found.append((number, fields, [{"topic": topic, "lag": lags[topic].get(number)} for topic in topics]))
    return found


async def _lags(engine: Engine, name: str, tasks: dict[int, dict[str, Any]], starts: list[int]) -> dict[int, int]:
    """The records of a topic that each task has not processed. `starts`: see `Application`."""
    topic = engine.topics.get(name)
    wanted = [(topic, number) for number in tasks if topic and number < topic.partitions]
    ranges = []
    for (each, number), found in zip(wanted, await engine.log.bounds(wanted), strict=True):
        bounds = raised(found)
        offset = int(tasks[number][f"in {name}"] or (starts[number] if number < len(starts) else 0))
        if not bounds.log_start_offset <= offset <= bounds.log_end_offset:  # the records, or the topic, were deleted
            offset = bounds.log_start_offset
        ranges.append((each, number, offset, bounds.high_watermark))
    counts = zip(ranges, await engine.status.count(ranges), strict=True)
    return {number: counted.records if counted else end - start for (_, number, start, end), counted in counts}


def _total(dropped: Counter[tuple[str, str]], event: str) -> int:
    return sum(count for (_, each), count in dropped.items() if each == event)


def _time(ms: int) -> str | None:
    return None if ms < 0 else datetime.fromtimestamp(ms / 1_000, UTC).isoformat(" ", "seconds").replace("+00:00", "Z")
