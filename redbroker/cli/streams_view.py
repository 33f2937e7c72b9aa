"""The view of `redbroker streams describe`: a snapshot of a stream application, as text or JSON."""

import asyncio
from typing import TYPE_CHECKING, TypedDict

from redbroker.admin.reports.held_tasks import HeldTasksRow, load_held_tasks
from redbroker.admin.wording import format_duration, format_size
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.output import build_table, select_columns
from redbroker.cli.streams_plan_view import format_span
from redbroker.features.streams.admin import reports as streams
from redbroker.features.streams.admin.reports import ApplicationSnapshot, TaskRow

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.engine import Engine
    from redbroker.features.streams.state.description import Application, SubtopologyDescription
    from redbroker.features.streams.storage.stored_state import StoreSize


class StoreSummary(TypedDict):
    """The size of a store, over all tasks of its subtopology."""

    store: str
    subtopology: str
    kind: str
    entries: int
    bytes: int


class SnapshotWithStores(ApplicationSnapshot):
    """A snapshot with its held tasks and the sizes of its stores. If these are measured, its tasks have `bytes`."""

    held: list[HeldTasksRow]
    stores: list[StoreSummary]


async def load_snapshot(engine: Engine, application: Application, *, measure_stores: bool = True) -> SnapshotWithStores:
    """Load the current state of an application. Without `measure_stores`, its list of stores is empty."""
    state = await streams.snapshot(engine, application)
    stores: list[StoreSummary] = []
    if measure_stores:
        for subtopology in application.parts:
            tasks = [task for task in state["tasks"] if task["subtopology"] == subtopology.name]
            stores += await _measure_subtopology(engine, application.id, subtopology, tasks)
    return {**state, "held": await load_held_tasks(engine, application.id), "stores": stores}


async def _measure_subtopology(
    engine: Engine, application_id: str, subtopology: SubtopologyDescription, tasks: list[TaskRow]
) -> list[StoreSummary]:
    """Return the size of each store over all tasks. This also sets `bytes` of each task to the size of its stores."""
    summaries: dict[str, StoreSummary] = {}
    for name, store in subtopology.stores.items():
        is_used = any(name in operation.stores for operation in subtopology.operations)
        kind = store.kind if is_used else "unused"
        summaries[name] = {"store": name, "subtopology": subtopology.name, "kind": kind, "entries": 0, "bytes": 0}
    for task in tasks:
        sizes = await _measure_task(engine, application_id, subtopology, task["partition"])
        task["bytes"] = sum(size.nbytes for size in sizes.values())
        for name, size in sizes.items():
            summaries[name]["entries"] += size.entries
            summaries[name]["bytes"] += size.nbytes
    return list(summaries.values())


async def _measure_task(
    engine: Engine, application_id: str, subtopology: SubtopologyDescription, partition: int
) -> dict[str, StoreSize]:
    """Return the size of each store of one task, by the name of the store."""
    from redbroker.features.streams.storage.keys import TaskKeys
    from redbroker.features.streams.storage.stored_state import measure_store

    keys = TaskKeys(engine.settings.key_prefix, application_id, subtopology.name, partition)
    stores = subtopology.stores
    sizes = await asyncio.gather(*(measure_store(engine.storage, keys, name, stores) for name in stores))
    return dict(zip(stores, sizes, strict=True))


def render(application: Application, state: SnapshotWithStores) -> RenderableType:
    """Return the page of `streams describe`: headline, held tasks, graph, tasks, waits, stores, dropped records."""
    from rich.console import Group as Lines
    from rich.text import Text

    task_rows = [_build_task_row(task) for task in state["tasks"]]
    columns = ("store", "subtopology", "kind", "entries")
    store_rows = [select_columns(row, columns) | {"memory": format_size(row["bytes"])} for row in state["stores"]]
    lines: list[RenderableType] = [_format_headline(application.id, state)]
    for held in state["held"]:
        lines += ["", Text(escape_controls(_format_held(held)))]
    if task_rows:
        lines += ["", *str(application).splitlines()]
    for rows in (task_rows, _build_wait_rows(application, state), store_rows, state["dropped"], state["joins"]):
        if rows:
            lines += ["", build_table(rows)]
    return Lines(*lines)


def _format_headline(application_id: str, state: ApplicationSnapshot) -> str:
    """Return one line about the whole application: its members, tasks, lag, late records and deleted topics."""
    if state["late"] is None:
        late_records = "late records not known: counted from the next start"
    else:
        late_records = format_count(state["late"], "late record")
        if not state["is_counted_from_start"]:
            late_records += " or more"
    parts = [
        application_id,
        format_count(state["members"], "member") if state["members"] else "not running",
        format_count(len(state["tasks"]), "task"),
        f"lag {format_count(state['lag'], 'record')}",
        late_records,
    ]
    if unmatched_count := state["unmatched"]:
        parts.append(f"{format_count(unmatched_count, 'record')} without a row")
    parts += [f"{topic} is deleted" for topic in state["missing_topics"]]
    return "  ".join(parts)


def _format_held(held: HeldTasksRow) -> str:
    """Return how many tasks failures hold in one process, the oldest failure, and the way out."""
    tasks = format_count(held["tasks"], "held task")
    reason = held["reason"].rstrip(".")
    return f"{tasks} in {held['process']}, the oldest for {format_duration(held['held_s'])}: {reason}. {held['remedy']}"


def _build_wait_rows(application: Application, state: ApplicationSnapshot) -> list[dict[str, object]]:
    """Return for each subtopology that awaits silent partitions how long it does so, and which it awaits now."""
    rows: list[dict[str, object]] = []
    for part in application.parts:
        waits = [format_span(wait_ms) for wait_ms in dict.fromkeys([part.wait_ms, part.own_wait_ms]) if wait_ms]
        if not waits or not part.operations:
            continue
        if len(waits) > 1:
            waits[1] += " if silent in all topics"
        awaited = [task["waits_for"] for task in state["tasks"] if task["subtopology"] == part.name]
        waiting_for = ", ".join(dict.fromkeys(filter(None, awaited))) or None
        rows.append(
            {
                "subtopology": part.name,
                "awaits_silent_partition": ", or ".join(waits),
                "waiting_for_partition": waiting_for,
            }
        )
    return rows


def _build_task_row(task: TaskRow) -> dict[str, object]:
    """Return the table row of a task. `waiting_in` lists its input topics that have a lag."""
    lagging_inputs = [f"{source['topic']} {source['lag']:,}" for source in task["inputs"] if source["lag"]]
    row = select_columns(task, ("subtopology", "partition", "owner", "lag", "stream_time"))
    if task["stream_time_ms"] == 0:  # it has read only reference data, which moves no time
        row["stream_time"] = None
    row["state"] = format_size(task["bytes"])
    row["late"] = task["late"]
    row["waiting_in"] = ", ".join(lagging_inputs) or None
    return row
