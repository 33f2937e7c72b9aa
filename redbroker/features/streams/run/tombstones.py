"""What happens if a function of the application fails for a record without a value, a tombstone.

The function is called first, because many handle None although their annotation does not say so. If it fails, and has
not declared that it takes None, the record goes around it to a table that follows, or else it is dropped and counted.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from redbroker.client.values.any_value import ANY
from redbroker.features.streams.advice.functions import CANNOT_TAKE_NONE
from redbroker.features.streams.plan.delays import list_senders
from redbroker.features.streams.run.functions import STOP_ITERATION_MESSAGE, declares_none

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.counts import Counts
    from redbroker.features.streams.state.records import Records


NONE_ERRORS = TypeError, AttributeError, ValidationError
"""What code raises if it gets None instead of a value. Any other error, such as a timeout, is a real failure."""
PASSING_OPERATIONS = frozenset(("filter", "map", "map_async", "flat_map", "peek", "branch"))
"""A tombstone can go around the functions of these operations, because they keep its key."""
FORWARDING_OPERATIONS = PASSING_OPERATIONS | {"select_key", "merge", "sink", "source"}
"""A tombstone can reach a table through these operations."""


class NoneRule:
    """One function of a topology, with what all its tasks share. `extra_arguments` follow the value in its calls."""

    def __init__(self, function: Callable[..., Any], extra_arguments: int = 0) -> None:
        self._function = function
        self._extra_arguments = extra_arguments
        self._has_warned = False

    @cached_property
    def takes_none(self) -> bool | None:
        """Whether the annotation of the function's value includes None. It is None if there is no annotation."""
        return declares_none(self._function, self._extra_arguments)

    def bind(self, task: TaskContext, node: Node) -> NoneGuard:
        """Return the guard for the calls of the function by the operator of `node` in one task."""
        return NoneGuard(self, task.plan, node.name, task.counts)

    def warn_once(self, node: Node) -> None:
        """Log that the operation drops records, unless this process has said so."""
        if self._has_warned:
            return
        self._has_warned = True
        CANNOT_TAKE_NONE.about(operation=node.name).log()


class NoneGuard:
    """Keeps tombstones from failing one function in one task. It has no work until the function raises."""

    def __init__(self, rule: NoneRule, plan: Plan, operation: str, counts: Counts) -> None:
        self._rule = rule
        self._plan = plan
        self._node = plan.get_node(operation)
        self._counts = counts

    @cached_property
    def passes_on(self) -> bool:
        """Whether tombstones that the function cannot take go around it, so that a table behind it deletes the key."""
        return self._node.operation in PASSING_OPERATIONS and _leads_to_table(self._plan, self._node)

    @cached_property
    def _excludes_none(self) -> bool:
        """Whether the function need not take None: by its annotation, or else by its place in the topology."""
        if self._rule.takes_none is not None:
            return not self._rule.takes_none
        return self.passes_on or _follows_typed_topic(self._plan, self._node)

    def excuses(self, value: Any, error: Exception) -> bool:
        """Return whether the function has raised `error` only because it cannot take None."""
        return value is None and isinstance(error, NONE_ERRORS) and self._excludes_none

    def collect(self, records: Records, calls: Iterator[Any]) -> tuple[list[Any], list[int]]:
        """Return the result of each record, and the indexes of the tombstones that the function could not take.

        `calls` is a `map` that calls the function for each record; it can continue after an error. The result of a
        refused tombstone is None. Raises any other error of the function, and ValueError for a StopIteration.
        """
        results: list[Any] = []
        refused: list[int] = []
        while len(results) < len(records.values):
            try:
                results.extend(calls)  # keeps the results before an error, so that no call is repeated
            except NONE_ERRORS as error:
                if not self.excuses(records.values[len(results)], error):
                    raise
                refused.append(len(results))
                results.append(None)
            else:
                if len(results) < len(records.values):
                    raise ValueError(STOP_ITERATION_MESSAGE)
        return results, refused

    def settle(
        self, records: Records, results: list[Any], refused: Sequence[int], passing_result: Any = None
    ) -> tuple[Records, list[Any]]:
        """Return the records that go on, and their results. `refused` are the indexes of tombstones without a result.

        If a table follows, these get `passing_result`, with which the operation forwards them unchanged. Otherwise they
        are removed and counted.
        """
        if not refused:
            return records, results
        if self.passes_on:
            for index in refused:
                results[index] = passing_result
            return records, results
        self.count_dropped(len(refused))
        kept = sorted(set(range(len(results))).difference(refused))
        return records.select_at(kept), [results[index] for index in kept]

    def call(self, records: Records, calls: Iterator[Any], passing_result: Any = None) -> tuple[Records, list[Any]]:
        """Make the `calls` of the function, and return the records that go on, with their results. See `settle`."""
        results, refused = self.collect(records, calls)
        return self.settle(records, results, refused, passing_result)

    def count_dropped(self, count: int) -> None:
        """Count tombstones as skipped by the operation, and warn of the first one."""
        self._counts.add(self._node.name, "skipped", count)
        self._rule.warn_once(self._node)


def _leads_to_table(plan: Plan, start: Node) -> bool:
    """Return whether a tombstone that `start` forwards can reach a table, and delete a key there."""
    reached = {start}
    for node in plan.nodes:  # parents come first
        if reached.isdisjoint(list_senders(node, plan.sinks_by_source)):
            continue
        if node.operation == "table":
            return True
        if node.operation in FORWARDING_OPERATIONS:
            reached.add(node)
    return False


def _follows_typed_topic(plan: Plan, end: Node) -> bool:
    """Return whether `end` is behind a topic of the application that declares the type of its values."""
    reached = set()
    for source in plan.sources.values():
        if not source.internal and source.value.decode is not ANY.decode:
            reached.add(source.node)
    for node in plan.nodes:  # parents come first
        if not reached.isdisjoint(list_senders(node, plan.sinks_by_source)):
            reached.add(node)
    return end in reached
