"""The view of `redbroker streams describe`: a snapshot of a stream application, as text or JSON.

A snapshot is one JSON value:

    {application, members, lag, subtopologies: [{name, partitions, topics, operations, stores, …}],
     tasks: [{subtopology, partition, owner, lag, stream_time, bytes}],
     stores: [{store, subtopology, kind, entries, bytes}]}
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import raised
from redbroker.cli.output import table
from redbroker.operations.wording import counted, size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.engine import Engine
    from redbroker.streams.description import Application, SubtopologyDescription

Snapshot = dict[str, Any]


async def snapshot(engine: Engine, application: Application, *, sizes: bool = True) -> Snapshot:
    """The current state of an application. `sizes`: measure its stores, too."""
    from redbroker.engine.groups.group_types import owners_of

    ends = await _ends(engine, {topic for part in application.parts for topic in part.topics})
    group = await engine.groups.get(application.id)
    assigned = owners_of(group) if group else {}
    tasks, stores = [], []
    for part in application.parts:
        found = await asyncio.gather(
            *(_task(engine, application.id, part, number, ends) for number in range(part.partitions))
        )
        for row in found:  # a task keeps the name of its last owner
            if not any(f"{topic}:{row['partition']}" in assigned for topic in part.topics):
                row["owner"] = None
        tasks += found
        if not sizes:
            continue
        totals: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
        for row in found:
            for name, measured in (await _sizes(engine, application.id, part, row["partition"])).items():
                row["bytes"] += measured.nbytes
                totals[name][0] += measured.entries
                totals[name][1] += measured.nbytes
        stores += [
            {
                "store": name,
                "subtopology": part.name,
                "kind": store.kind if any(name in each.stores for each in part.operations) else "unused",
                "entries": totals[name][0],
                "bytes": totals[name][1],
            }
            for name, store in part.stores.items()
        ]
    return {
        "application": application.id,
        "members": len(group.members) if group else 0,
        "lag": sum(row["lag"] for row in tasks),
        "subtopologies": [part.model_dump() for part in application.parts],
        "tasks": tasks,
        "stores": stores,
    }


async def _ends(engine: Engine, topics: set[str]) -> Mapping[tuple[str, int], tuple[int, int]]:
    """Start and end of each partition, without topics that were deleted."""
    found = [topic for name in sorted(topics) if (topic := engine.topics.get(name))]
    wanted = [(topic, number) for topic in found for number in range(topic.partitions)]
    bounds = await engine.log.bounds(wanted)
    return {
        (topic.name, number): (raised(each).log_start_offset, raised(each).high_watermark)
        for (topic, number), each in zip(wanted, bounds, strict=True)
    }


async def _task(
    engine: Engine, application_id: str, part: SubtopologyDescription, number: int,
    ends: Mapping[tuple[str, int], tuple[int, int]],
) -> dict[str, Any]:  # fmt: skip
    from redbroker.engine.keys import TaskKeys

    key = TaskKeys(engine.settings.key_prefix, application_id, part.name, number).task
    topics = [topic for topic in part.topics if (topic, number) in ends]
    owner, time_ms, *offsets = await engine.storage.call(
        key, "HMGET", key, "owner", "seen", *(f"in {topic}" for topic in topics)
    )
    at = [
        ends[topic, number][0] if offset is None else int(offset) for topic, offset in zip(topics, offsets, strict=True)
    ]
    found = [engine.topics.all()[topic] for topic in topics]
    unread = await engine.status.count(
        [(topic, number, offset, ends[topic.name, number][1]) for topic, offset in zip(found, at, strict=True)]
    )
    return {
        "subtopology": part.name,
        "partition": number,
        "owner": owner.decode() if owner else None,
        "lag": sum(each.records if each else 0 for each in unread),
        "stream_time": _time(int(time_ms or -1)),
        "bytes": 0,
    }


async def _sizes(engine: Engine, application_id: str, part: SubtopologyDescription, number: int) -> Mapping[str, Any]:
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.streams.stored_state import store_size

    keys = TaskKeys(engine.settings.key_prefix, application_id, part.name, number)
    sizes = await asyncio.gather(*(store_size(engine.storage, keys, name, part.stores) for name in part.stores))
    return dict(zip(part.stores, sizes, strict=True))


def _time(ms: int) -> str | None:
    return None if ms < 0 else datetime.fromtimestamp(ms / 1_000, UTC).isoformat(" ", "seconds").replace("+00:00", "Z")


def render(application: Application, seen: Snapshot) -> RenderableType:
    """A snapshot as text: the graph, the tasks, and the stores."""
    from rich.console import Group as Lines

    headline = [
        application.id,
        counted(seen["members"], "member") if seen["members"] else "not running",
        counted(len(seen["tasks"]), "task"),
        f"lag {counted(seen['lag'], 'record')}",
    ]
    tasks = [row | {"state": size(row.pop("bytes"))} for row in map(dict, seen["tasks"])]
    stores = [row | {"memory": size(row.pop("bytes"))} for row in map(dict, seen["stores"])]
    shown: list[RenderableType] = ["  ".join(headline)]
    for part in ([*str(application).splitlines()], [table(tasks)] if tasks else [], [table(stores)] if stores else []):
        shown += ["", *part] if part else []
    return Lines(*shown)
