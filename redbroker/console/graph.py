"""Arranges the graph of a stream application: one row for each topic and operation, with lines at the left.

■    orders      Names have the rest of the row, so a phone shows all of them. A line keeps its lane until its
│ ■  payments    last reader. So an operation with many readers needs only two lanes.
●─╯  paid
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.streams.description import Application

STEPS_MAX = 200
"""Larger graphs are not drawn."""


@dataclass(eq=False)
class Step:
    """A row. `kind` is `source`, `internal`, `sink` or `late` for topics, and `operation` or `state` for others.

    name      that of the operation, as its counts have it
    part      the number of its subtopology
    passing   the steps above whose lines continue below
    """

    kind: str
    name: str
    part: int
    parents: list[Step]
    topic: str | None = None
    operation: str = ""
    stores: list[str] = field(default_factory=list)
    readers: list[Step] = field(default_factory=list)
    lane: int = 0
    passing: list[Step] = field(default_factory=list)


def arranged(application: Application) -> list[Step]:
    """The rows from top to bottom. Each one is below all that it reads. Empty if there are too many."""
    steps = _steps(application)
    rows = _ordered(steps) if len(steps) <= STEPS_MAX else []
    lanes = dict[int, Step]()
    for place, step in enumerate(rows):
        lanes = {lane: each for lane, each in lanes.items() if any(other in rows[place:] for other in each.readers)}
        step.passing = [each for each in lanes.values() if any(other in rows[place + 1 :] for other in each.readers)]
        ending = [each.lane for each in step.parents if each not in step.passing]
        step.lane = min(ending or set(range(len(lanes) + 1)) - lanes.keys())
        lanes[step.lane] = step
    return rows


def _steps(application: Application) -> list[Step]:
    """All steps with their parents and readers. An internal topic is one step, for its sink and its source."""
    operations = [(number, each) for number, part in enumerate(application.parts) for each in part.operations]
    internal = {topic for part in application.parts for topic in part.internal}
    steps = dict[str, Step]()
    of_topic = dict[str | None, Step]()
    of_store = dict[str | None, Step]()
    late = []
    for number, each in operations:
        kind = each.operation if each.operation in ("source", "sink") else "state" if each.stores else "operation"
        step = steps[each.name] = Step(kind, each.name, number, [], each.topic, each.operation, each.stores)
        of_store |= dict.fromkeys(each.stores, step)
        if kind == "source" and each.topic in internal:
            step.kind = "internal"
            of_topic[each.topic] = step
        elif each.topic and kind != each.operation:
            late.append(Step("late", "", number, [step], each.topic))
    for _, each in operations:
        parents = [steps[name] for name in each.parents] + ([of_store[each.table]] if each.table in of_store else [])
        is_inner = each.operation == "sink" and each.topic in of_topic and each.name.endswith("-sink")
        (of_topic[each.topic] if is_inner else steps[each.name]).parents += dict.fromkeys(parents)
    for step in (found := [each for each in [*steps.values(), *late] if each.parents or each.kind != "sink"]):
        for parent in step.parents:
            parent.readers.append(step)
    return found


def _ordered(steps: list[Step]) -> list[Step]:
    """Keep each chain together. Those that end soon come first, so that few lines pass others."""
    rows = list[Step]()
    seen = set[Step]()

    def add(step: Step) -> None:
        if step not in seen:
            seen.add(step)
            for each in step.parents:
                add(each)
            rows.append(step)

    def size(step: Step) -> int:
        found = [step]
        for each in found:  # grows
            found += [other for other in each.readers if other not in found]
        return len(found)

    sizes = {step: size(step) for step in steps}
    waiting = sorted(steps, key=sizes.__getitem__)
    followed = set[Step]()
    while waiting:
        add(step := waiting.pop())
        if step not in followed:
            followed.add(step)
            waiting += sorted(step.readers, key=sizes.__getitem__, reverse=True)
    return rows
