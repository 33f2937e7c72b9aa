"""Keeps closed windows closed when a new version of the app has a longer `grace`.

    stream time 12:01, grace 0 → 5 min     windows that end by 12:01 have closed. The new grace closes them at 12:06

So until 12:06, the operator judges its records as if it were 12:06: that is its *floor*. What was open stays open, and
gets the longer grace. The same goes for an operator whose input is delayed for longer than before.

Each commit stores with which graces it was made. So the task notices every change, in whatever order the processes of a
rolling update own it. If the last commit has stored none, the grace is taken from the app's description.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import orjson

from redbroker.features.streams.plan.delays import compute_input_delays, plan_source_delays

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.state.stream_time import StreamTime
    from redbroker.features.streams.storage.stored_task import Changes

FIELD = "graces"


@dataclass
class Progress:
    """How far one operator with a `grace` has closed its windows.

    delay_ms     how far its input can be behind the stream time
    reached_ms   the stream time up to which it has got its input
    closed_ms    windows that end by this time were closed under an earlier grace or delay. None if neither has grown
    """

    grace_ms: int
    delay_ms: int
    reached_ms: int
    closed_ms: int | None = None

    def continue_with(self, grace_ms: int, delay_ms: int) -> Progress:
        """Return the progress with which the operator goes on, if it has this grace and delay from now on."""
        closed_ms = self.closed_ms
        has_grown = grace_ms > self.grace_ms or delay_ms > self.delay_ms
        if has_grown and self.reached_ms >= 0:
            closed_now_ms = self.reached_ms - self.delay_ms - self.grace_ms
            closed_ms = closed_now_ms if closed_ms is None else max(closed_ms, closed_now_ms)
        return Progress(grace_ms, delay_ms, self.reached_ms, closed_ms)


def _get_first_grace_ms(plan: Plan, node: Node, grace_ms: int) -> int:
    """Return the grace that an operation had in commits without `FIELD`, as far as the app's description says."""
    described = plan.stored.find_operation(node.stores[0])
    return grace_ms if described is None or described.first_grace is None else described.first_grace


def _compute_first_delays_ms(plan: Plan) -> dict[str, int]:
    """Return by name how far the input of each operation was behind the stream time in commits without `FIELD`.

    The result is empty if no grace has changed the delays since.
    """
    first_nodes = []
    for node in plan.nodes:
        grace_ms = _get_grace_ms(node)
        if grace_ms is None or node.delay is None:
            continue
        if raised_ms := grace_ms - _get_first_grace_ms(plan, node, grace_ms):
            min_ms = 0 if node.operation == "join" else node.delay.min_ms - raised_ms  # pairs do not wait
            first_delay = node.delay._replace(min_ms=min_ms, max_ms=node.delay.max_ms - raised_ms)
            first_nodes.append(replace(node, delay=first_delay))
    if not first_nodes:
        return {}
    unplanned_sources = [replace(source, delay=None) for source in plan.sinks_by_source]
    first_plan = plan_source_delays(plan.with_changes(nodes=[*first_nodes, *unplanned_sources]))
    return {node.name: delay.max_ms for node, delay in compute_input_delays(first_plan.nodes).items()}


def _get_grace_ms(node: Node) -> int | None:
    """Return the grace of an operation that stores windows or waiting records; None for all others."""
    if not node.stores:
        return None
    if node.operation == "table_lookup" and node.delay is not None:
        return node.delay.max_ms  # it is not among its arguments, so the description does not have it either
    return node.arguments.get("grace")


class Graces:
    """The progress of all operators of a task that have a `grace`. It is a `State`.

    delays               how far the input of each operator can be behind the stream time
    get_commit_number    returns the number of the task's last commit
    """

    def __init__(
        self,
        operators: Mapping[Node, Operator],
        delays: Mapping[Operator, int],
        time: StreamTime,
        task_key: bytes,
        get_commit_number: Callable[[], int],
    ) -> None:
        self._operators = operators
        self._delays = delays
        self._time = time
        self._task_key = task_key
        self._get_commit_number = get_commit_number
        self._progress: dict[str, Progress] = {}  # by the name of the store in Redis
        self._holders: dict[
            str, list[Operator]
        ] = {}  # by the same name: the operators before it that hold records back

    async def restore(self, subtopology: Subtopology, fields: Mapping[str, bytes]) -> None:
        """Continue with the `fields` of the stored task, and give a floor to each operator that needs one."""
        stored = orjson.loads(fields.get(FIELD, b'{"commit": -1, "stores": {}}'))
        is_of_last_commit = stored["commit"] == int(fields["commit"])
        first_delays_ms = {} if is_of_last_commit else _compute_first_delays_ms(subtopology.plan)
        ancestors: dict[Node, set[Node]] = {}
        for node, operator in self._operators.items():  # parents come first
            ancestors[node] = set(node.parents).union(*(ancestors[parent] for parent in node.parents))
            grace_ms = _get_grace_ms(node)
            if grace_ms is None:
                continue
            name = subtopology.stored_as.get(node.stores[0], node.stores[0])
            delay_ms = self._delays[operator]
            entry = stored["stores"].get(name, {})
            if entry and is_of_last_commit:
                before = Progress(entry["grace_ms"], entry["delay_ms"], entry["reached_ms"], entry["closed_ms"])
            else:
                first_grace_ms = _get_first_grace_ms(subtopology.plan, node, grace_ms)
                first_delay_ms = first_delays_ms.get(node.name, delay_ms)
                before = Progress(first_grace_ms, first_delay_ms, self._time.now_ms, entry.get("closed_ms"))
            progress = before.continue_with(grace_ms, delay_ms)
            self._progress[name] = progress
            self._holders[name] = [self._operators[ancestor] for ancestor in ancestors[node] if ancestor.delay]
            if progress.closed_ms is not None:
                await operator.keep_closed(progress.closed_ms + grace_ms, raised_ms=max(0, grace_ms - before.grace_ms))

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def save(self, changes: Changes) -> None:
        """Add the progress of each operator to a commit."""
        if not self._progress:
            return
        for name, progress in self._progress.items():
            # After a jump of the time, the results of the operators before it can take several commits.
            awaited_ms = [holder.next_result_ms + self._delays[holder] - 1 for holder in self._holders[name]]
            reached_ms = min([self._time.now_ms, *awaited_ms])
            progress.reached_ms = int(max(progress.reached_ms, reached_ms))
        stored = {"commit": self._get_commit_number() + 1, "stores": self._progress}
        changes.add("HSET", self._task_key, (FIELD, orjson.dumps(stored)), step=2)

    def accept(self) -> None:
        """Do nothing: batches do not change this state."""

    def roll_back(self) -> None:
        """Do nothing: batches do not change this state."""

    def saved(self) -> None:
        """Do nothing after a commit."""
