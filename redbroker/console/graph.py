"""Arranges the graph of a stream application: one row for each topic and operation, with lines at the left.

■    orders      Names have the rest of the row, so a phone shows all of them. A line keeps its column until its
│ ■  payments    last reader. So an operation with many readers needs only two columns.
●─╯  paid
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.features.streams.state.description import Application

STEPS_MAX = 200
"""Larger graphs are not drawn."""


@dataclass(eq=False)
class Step:
    """A topic or an operation of a stream application, drawn as one row of its graph.

    kind      `source`, `internal`, `sink` or `late` (for late records) for a topic; `state` for an operation with
              state stores, and `operation` for one without
    name      the name of the operation, under which its counters are reported
    part      the number of its subtopology
    parents   the steps that it reads from
    readers   the steps that read from it
    column    where its symbol and the line down to its readers are drawn, from 0 at the left
    passing   the steps in higher rows whose lines pass this row on their way to readers further down
    """

    kind: str
    name: str
    part: int
    parents: list[Step]
    topic: str | None = None
    operation: str = ""
    stores: list[str] = field(default_factory=list)
    readers: list[Step] = field(default_factory=list)
    column: int = 0
    passing: list[Step] = field(default_factory=list)


def arrange_steps(application: Application) -> list[Step]:
    """Return the rows of the graph from top to bottom, and set where the lines of each row are drawn.

    The drawing is like that of `git log --graph`: each step is below the steps that it reads from, and a vertical line
    runs from it down to its last reader. The list is empty if there are more than `STEPS_MAX` steps.
    """
    steps = _build_steps(application)
    if len(steps) > STEPS_MAX:
        return []
    rows = _order_steps(steps)
    row_indexes = {step: index for index, step in enumerate(rows)}
    # The row in which the line of each step ends: that of its last reader, or its own if it has no readers.
    end_rows = {}
    for step in rows:
        end_rows[step] = max((row_indexes[reader] for reader in step.readers), default=row_indexes[step])
    lines = dict[int, Step]()  # for each occupied column, the step whose line runs in it
    for index, step in enumerate(rows):
        # Free the columns of the lines that have ended above this row.
        lines = {column: source for column, source in lines.items() if end_rows[source] >= index}
        # The lines that go on below this row pass by this step.
        step.passing = [source for source in lines.values() if end_rows[source] > index]
        ending_columns = [parent.column for parent in step.parents if parent not in step.passing]
        if ending_columns:  # take over the column of a parent whose line ends here
            step.column = min(ending_columns)
        else:
            free_columns = set(range(len(lines) + 1)) - lines.keys()
            step.column = min(free_columns)
        lines[step.column] = step
    return rows


def _build_steps(application: Application) -> list[Step]:
    """Return all steps with their parents and readers. An internal topic is one step, for its sink and its source."""
    internal_topics = set[str]()
    for part in application.parts:
        internal_topics.update(part.internal)
    steps_by_name = dict[str, Step]()
    steps_by_internal_topic = dict[str | None, Step]()
    steps_by_store = dict[str | None, Step]()
    late_topic_steps = []
    operations = []
    # First create a step for each operation.
    for part_index, part in enumerate(application.parts):
        for operation in part.operations:
            operations.append(operation)
            if operation.operation in ("source", "sink"):
                kind = operation.operation
            elif operation.stores:
                kind = "state"
            else:
                kind = "operation"
            step = Step(
                kind=kind,
                name=operation.name,
                part=part_index,
                parents=[],
                topic=operation.topic,
                operation=operation.operation,
                stores=operation.stores,
            )
            steps_by_name[operation.name] = step
            steps_by_store |= dict.fromkeys(operation.stores, step)
            if kind == "source" and operation.topic in internal_topics:
                step.kind = "internal"
                steps_by_internal_topic[operation.topic] = step
            elif operation.topic and kind != operation.operation:
                # This is neither a source nor a sink, so its topic is the one that receives its late records.
                late_topic_steps.append(Step("late", name="", part=part_index, parents=[step], topic=operation.topic))

    # Then connect each step to its parents. An operation that reads a table also depends on the step that stores it.
    for operation in operations:
        parents = [steps_by_name[name] for name in operation.parents]
        if operation.table in steps_by_store:
            parents.append(steps_by_store[operation.table])
        is_internal_sink = (
            operation.operation == "sink"
            and operation.topic in steps_by_internal_topic
            and operation.name.endswith("-sink")
        )
        step = steps_by_internal_topic[operation.topic] if is_internal_sink else steps_by_name[operation.name]
        step.parents += dict.fromkeys(parents)  # without duplicates

    # The sink of an internal topic has given its parents to the step of this topic, so it is left out.
    steps = [step for step in [*steps_by_name.values(), *late_topic_steps] if step.parents or step.kind != "sink"]
    for step in steps:
        for parent in step.parents:
            parent.readers.append(step)
    return steps


def _order_steps(steps: list[Step]) -> list[Step]:
    """Return the steps in the order of their rows, each after its parents.

    This is a depth-first walk that begins at the step with the most steps downstream, so a chain of steps gets
    consecutive rows. At a branch, the reader with the fewest steps downstream comes first, so that few lines run side
    by side.
    """
    rows = list[Step]()
    added = set[Step]()

    def add_after_parents(step: Step) -> None:
        if step not in added:
            added.add(step)
            for parent in step.parents:
                add_after_parents(parent)
            rows.append(step)

    downstream_counts = {step: _count_downstream(step) for step in steps}
    stack = sorted(steps, key=lambda step: downstream_counts[step])
    followed = set[Step]()  # the steps whose readers were pushed on the stack
    while stack:
        step = stack.pop()
        add_after_parents(step)
        if step not in followed:
            followed.add(step)
            stack += sorted(step.readers, key=lambda reader: downstream_counts[reader], reverse=True)
    return rows


def _count_downstream(first_step: Step) -> int:
    """Count the step itself, and all steps that its records can reach."""
    reached = [first_step]
    for step in reached:  # the list grows during the loop
        reached += [reader for reader in step.readers if reader not in reached]
    return len(reached)
