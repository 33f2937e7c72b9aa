"""The view of `redbroker streams describe`: a snapshot of a stream application, as text or JSON."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypedDict

from redbroker.admin.reports import streams
from redbroker.admin.reports.streams import ApplicationSnapshot, TaskRow
from redbroker.cli.output import select_columns, table
from redbroker.operations.wording import counted, format_size

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.engine import Engine
    from redbroker.streams.description import Application, SubtopologyDescription


class StoreSummary(TypedDict):
    """The size of a store, over all tasks of its subtopology."""

    store: str
    subtopology: str
    kind: str
    entries: int
    bytes: int


class SnapshotWithStores(ApplicationSnapshot):
    """A snapshot with the sizes of its stores. If they are measured, its tasks have the key `bytes`, too."""

    stores: list[StoreSummary]


async def snapshot(engine: Engine, application: Application, *, sizes: bool = True) -> SnapshotWithStores:
    """The current state of an application. `sizes`: measure its stores, too."""
    seen = await streams.snapshot(engine, application)
    stores: list[StoreSummary] = []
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
    return {**seen, "stores": stores}


async def _sizes(engine: Engine, application_id: str, part: SubtopologyDescription, number: int) -> Mapping[str, Any]:
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.streams.stored_state import store_size

    keys = TaskKeys(engine.settings.key_prefix, application_id, part.name, number)
    sizes = await asyncio.gather(*(store_size(engine.storage, keys, name, part.stores) for name in part.stores))
    return dict(zip(part.stores, sizes, strict=True))


def render(application: Application, seen: SnapshotWithStores) -> RenderableType:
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
    columns = ("store", "subtopology", "kind", "entries")
    stores = [select_columns(row, columns) | {"memory": format_size(row["bytes"])} for row in seen["stores"]]
    shown: list[RenderableType] = ["  ".join(headline), *(["", *str(application).splitlines()] if tasks else [])]
    for rows in (tasks, stores, seen["dropped"]):
        shown += ["", table(rows)] if rows else []
    return Lines(*shown)


def _task(row: TaskRow) -> dict[str, Any]:
    inputs = ", ".join(f"{each['topic']} {each['lag']:,}" for each in row["inputs"] if each["lag"])
    shown = select_columns(row, ("subtopology", "partition", "owner", "lag", "stream_time"))
    return shown | {"state": format_size(row["bytes"]), "late": row["late"], "waiting_in": inputs or None}
