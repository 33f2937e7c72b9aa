"""Keeps the delayed results of a task in the order of time, however far one record moves its stream time.

    timers     10        20              The stream time jumps from 1 to 200. Each expiry comes from the timer before
    expiries        15        25         it. So the task stops at 10, 15, 20 and 25, as if records had these times.

A *holder* is an operation whose results come when they are due: timers, `ttl`, final windows, and joins that wait.
Where such results can meet, none is passed on before all that are due earlier. Other holders do a whole jump at once.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.timing import has_due_work, has_timers
from redbroker.features.streams.run.operators.process import Process
from redbroker.features.streams.run.operators.sink import Sink, SinkByRecord

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.operator import Operator


# No topic can have these names.
ANY_TOPIC = "any topic"
OTHER_TASKS = "other tasks"


class DueOrder:
    """Finds the stream times at which a task must stop, so that its holders take turns.

    has_steps        whether the results of any holders can meet
    independent      the holders whose results meet no delayed ones. They need not take part in the steps
    free_timers      those whose timers can fire ahead of the stream time, because they meet no window, join or `ttl`
    are_steps_free   whether only such holders take turns
    """

    def __init__(self, operators: Mapping[Node, Operator], delays: Mapping[Operator, int]) -> None:
        """`operators` has parents before their children. `delays` says how far each is behind the stream time."""
        self._delays = delays
        holders = [node for node in operators if node.delay is not None and node.stores]
        ways = {holder: _count_ways(holder, operators) for holder in holders}
        # The results of one due time can cause earlier work than the next one, or must first take all their ways.
        single = set()
        for holder in holders:
            feeds_holder = not ways[holder].keys().isdisjoint(holders)
            meets_itself = any(way_count > 1 for way_count in ways[holder].values())
            if feeds_holder or (meets_itself and _needs_order(holder)):
                single.add(holder)
        meeting = set(single)
        for first, second in combinations(holders, 2):
            can_meet = second in ways[first] or not ways[first].keys().isdisjoint(ways[second])
            if can_meet and (_needs_order(first) or _needs_order(second)):
                meeting.update((first, second))
        self._meeting = [operators[holder] for holder in holders if holder in meeting]
        self._single = {operators[holder] for holder in single}
        self.has_steps = bool(meeting)
        self.independent = {operators[holder] for holder in holders if holder not in meeting}
        free = {holder for holder in holders if _is_free(holder, ways[holder])}
        if not meeting <= free:  # the steps are for all of them
            free -= meeting
        self.free_timers = [
            operator for node, operator in operators.items() if node in free and isinstance(operator, Process)
        ]
        self.are_steps_free = meeting <= free
        ordered = [holder for holder in holders if holder in meeting or (has_timers(holder) and _needs_order(holder))]
        self._bypassed = {
            source: [operators[holder] for holder in ordered if not _causes_results(source, holder)]
            for source in operators
            if not source.parents
        }

    def find_step_ms(self, now_ms: int) -> int | None:
        """Return the stream time of the next step towards `now_ms`; None if no holder that takes turns is due."""
        if not self._meeting:
            return None
        first, *others = sorted(self._meeting, key=self._get_due_ms)
        step_ms = self._get_due_ms(first)
        if step_ms > now_ms:
            return None
        if first not in self._single:  # it can go on until another one is due
            step_ms = max(step_ms, min(map(self._get_due_ms, others), default=math.inf) - 1)
        return int(min(now_ms, max(0, step_ms)))

    def find_batch_end_ms(self, source: Node) -> float:
        """Return the stream time at which a batch of a source must end, because results of other topics are due."""
        return min(map(self._get_due_ms, self._bypassed[source]), default=math.inf)

    def _get_due_ms(self, holder: Operator) -> float:
        """Return the stream time before which a holder has no results."""
        return holder.next_result_ms + self._delays[holder]


def _needs_order(holder: Node) -> bool:
    """Return False for a store with `ttl` whose rows may expire after a batch: see `plan/layout/expiry_order.py`."""
    return holder.is_timed or not holder.arguments.get("ttl")


def _is_free(holder: Node, reached: Iterable[Node | str]) -> bool:
    """Return whether a holder is a `process`, and only other timers depend on the time among the nodes behind it."""
    timed_nodes = [node for node in reached if not isinstance(node, str) and has_due_work(node)]
    return all(node.operation == "process" for node in [holder, *timed_nodes])


def _count_ways(holder: Node, operators: Mapping[Node, Operator]) -> Counter[Node | str]:
    """Return on how many ways the results of a holder reach each later node, and each topic.

    `OTHER_TASKS` is reached through any internal topic, because a later task can combine them. A sink that chooses the
    topic for each record can reach that of any other sink. `operators` has parents before their children.
    """
    has_chosen_topics = any(isinstance(operator, SinkByRecord) for operator in operators.values())
    ways: Counter[Node | str] = Counter()
    for node, operator in operators.items():
        # A lookup does not see expired rows, so it does not matter to it when they are deleted.
        parents = node.parents if _needs_order(holder) else node.causing_parents
        way_count = sum(1 if parent is holder else ways[parent] for parent in parents)
        if way_count == 0:
            continue
        ways[node] = way_count
        if isinstance(operator, Sink) and operator.internal:
            ways[OTHER_TASKS] = 1
        elif isinstance(operator, Sink | SinkByRecord) and has_chosen_topics:
            ways[ANY_TOPIC] += way_count
        elif isinstance(operator, Sink):
            ways[operator.topic] += way_count
    return ways


def _causes_results(source: Node, node: Node) -> bool:
    """Return whether the records of a source can cause results of a node."""
    causes = {node}
    while causes and source not in causes:
        causes = {parent for cause in causes for parent in cause.causing_parents}
    return bool(causes)
