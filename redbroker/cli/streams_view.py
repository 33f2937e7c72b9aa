"""The view of `redbroker streams describe`: a snapshot of a stream application, as text or JSON.

It adds to the snapshot of `admin/reports/streams.py`:

    {tasks: [{…, bytes}], stores: [{store, subtopology, kind, entries, bytes}]}
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports import streams
from redbroker.admin.reports.streams import Snapshot
from redbroker.cli.output import table
from redbroker.operations.wording import counted, size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.engine import Engine
    from redbroker.streams.description import Application, SubtopologyDescription


async def snapshot(engine: Engine, application: Application, *, sizes: bool = True) -> Snapshot:
    """The current state of an application. `sizes`: measure its stores, too."""
    seen = await streams.snapshot(engine, application)
    stores = []
    for part in application.parts if sizes else ():
        totals: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0])
        for row in (row for row in seen["tasks"] if row["subtopology"] == part.name):
            row["bytes"] = 0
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
    return seen | {"stores": stores}


async def _sizes(engine: Engine, application_id: str, part: SubtopologyDescription, number: int) -> Mapping[str, Any]:
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.streams.stored_state import store_size

    keys = TaskKeys(engine.settings.key_prefix, application_id, part.name, number)
    sizes = await asyncio.gather(*(store_size(engine.storage, keys, name, part.stores) for name in part.stores))
    return dict(zip(part.stores, sizes, strict=True))


def render(application: Application, seen: Snapshot) -> RenderableType:
    """A snapshot as text: the graph, the tasks, the stores, and the dropped records."""
    from rich.console import Group as Lines

    headline = [
        application.id,
        counted(seen["members"], "member") if seen["members"] else "not running",
        counted(len(seen["tasks"]), "task"),
        f"lag {counted(seen['lag'], 'record')}",
        "late records not known: version 0.7 does not store them"
        if seen["late"] is None
        else counted(seen["late"], "late record") + ("" if seen["is_counted_from_start"] else " or more"),
        *(f"{topic} is deleted" for topic in seen["missing_topics"]),
    ]
    tasks = [_task(row) for row in seen["tasks"]]
    stores = [row | {"memory": size(row.pop("bytes"))} for row in map(dict, seen["stores"])]
    shown: list[RenderableType] = ["  ".join(headline), *(["", *str(application).splitlines()] if tasks else [])]
    for rows in (tasks, stores, seen["dropped"]):
        shown += ["", table(rows)] if rows else []
    return Lines(*shown)


def _task(row: Mapping[str, Any]) -> dict[str, Any]:
    inputs = ", ".join(f"{each['topic']} {each['lag']:,}" for each in row["inputs"] if each["lag"])
    shown = {name: row[name] for name in ("subtopology", "partition", "owner", "lag", "stream_time")}
    return shown | {"state": size(row["bytes"]), "late": row["late"], "waiting_in": inputs or None}
