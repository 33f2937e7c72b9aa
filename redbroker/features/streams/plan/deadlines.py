"""Until when the operations behind an internal topic can still use a result that a quiet partition holds back.

To get that result, the partition must move on, which can make its own next records late. So it does that only at the
result's *deadline*: the stream time of the readers from which on the result itself would be lost. See
`run/tasks/senders.py`.

    windows                      the first window of the result closes
    a join of streams            its `grace` is over
    what depends on the order    with `strict_order` at once. Otherwise never: it takes the result out of order, and
                                 counts that (`advice/order_check.py`)
    a lookup                     never: the table keeps the rows that it replaces (`state/stores/horizon.py`)
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.timing import Timing, list_ordered, needs_time_order
from redbroker.features.streams.plan.windows import TimeWindows, parse_time_windows

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology


class Deadlines:
    """The deadlines of the results in one internal topic.

    leaders   the subtopologies whose records move the time of an operation with a deadline behind the topic
    """

    def __init__(self, timing: Timing, source: Node, *, strict_order: bool) -> None:
        children = _find_children(timing)
        ordered = {node for subtopology in timing.subtopologies for node in list_ordered(subtopology)}

        def find_rule(node: Node, reached: Collection[Node]) -> Callable[[int], int] | None:
            is_table_of_lookup = node.operation == "table_lookup" and node.parents[1] in reached
            if node in ordered or is_table_of_lookup:
                return (lambda time_ms: time_ms) if strict_order else None
            return _find_grace_rule(node)

        reached = _list_reached(source, children, is_last=lambda node: False)
        self.leaders: set[Subtopology] = set()
        for reader in timing.subtopologies:
            if any(node in reached and find_rule(node, reached) for node in reader.nodes):
                self.leaders.update(timing.get_upstream(reader))
        # What is in time for a final window is in time behind it, because those operations wait for the window.
        direct = _list_reached(source, children, is_last=_is_final)
        self._rules = [rule for node in direct if (rule := find_rule(node, direct))]

    def compute_ms(self, time_ms: int) -> float:
        """Return the deadline of a result with this time; infinite if it has none."""
        return min((rule(max(0, time_ms)) for rule in self._rules), default=math.inf)

    def find_latest_overdue_ms(self, first_ms: int, now_ms: int) -> int:
        """Return the latest time from `first_ms` on whose deadline is reached at `now_ms`; `first_ms - 1` if none."""
        overdue_count = bisect_right(range(first_ms, now_ms + 1), float(now_ms), key=self.compute_ms)
        return first_ms + overdue_count - 1


def find_deadlines(timing: Timing, *, strict_order: bool = False) -> dict[str, Deadlines]:
    """Return the deadlines of each internal topic."""
    sources = [source for subtopology in timing.subtopologies for source in subtopology.sources if source.internal]
    return {source.topic: Deadlines(timing, source.node, strict_order=strict_order) for source in sources}


def find_overtakable(timing: Timing) -> set[Node]:
    """Return the operations that depend on the order, and get held results through an internal topic."""
    children = _find_children(timing)
    behind_topic: set[Node] = set()
    for sender in timing.subtopologies:
        holders = [node for node in sender.nodes if (node.delay and node.stores) or node.arguments.get("ttl")]
        for holder in holders:
            for node in _list_reached(holder, children, is_last=lambda node: False):
                if node.operation == "source":
                    behind_topic.update(_list_reached(node, children, is_last=_is_final))
    return set(filter(needs_time_order, behind_topic))


def _is_final(node: Node) -> bool:
    return bool(node.arguments.get("final"))


def _find_children(timing: Timing) -> Mapping[Node, list[Node]]:
    """Return the nodes that get the records of each node, also through an internal topic."""
    children: defaultdict[Node, list[Node]] = defaultdict(list)
    for subtopology in timing.subtopologies:
        for node in subtopology.nodes:
            for parent in node.parents:
                children[parent].append(node)
        for source in subtopology.sources:
            if not source.internal:
                continue
            for node in timing.sender_by_topic[source.topic].nodes:
                if node.topic == source.topic and node.operation == "sink":
                    children[node].append(source.node)
    return children


def _list_reached(source: Node, children: Mapping[Node, Iterable[Node]], is_last: Callable[[Node], bool]) -> list[Node]:
    """Return a source, and the nodes that its records reach without passing one for which `is_last` is true."""
    reached = [source]
    for node in reached:  # the loop appends to the list
        if not is_last(node):
            reached += [child for child in children[node] if child not in reached]
    return reached


def _find_close_ms(windows: TimeWindows, time_ms: int) -> int:
    """Return the stream time at which the first of the windows closes that contain a time."""
    starts, _ = windows.starts([time_ms])
    return windows.end_ms(starts[0]) + windows.grace_ms


def _find_grace_rule(node: Node) -> Callable[[int], int] | None:
    """Return a function that gives the deadline of a record at a node, by its time. None if it has no `grace`."""
    grace_ms = node.arguments.get("grace")
    if grace_ms is None:
        return None
    if node.format is not None and node.format.kind == "windows":
        return partial(_find_close_ms, parse_time_windows(node.format.window, grace_ms))
    return lambda time_ms: time_ms + int(grace_ms) + 1  # a join of streams, sessions, or sliding windows
