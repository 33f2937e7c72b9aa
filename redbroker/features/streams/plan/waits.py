"""For which partitions the tasks of each subtopology wait, and for how long if one of them is silent.

    sales ──► group_by ──► [by-store] ──► join ──► final windows
    products ──► table ────────────────────┘

The windows wait for all partitions of `sales`, an *event topic*. They do not wait for `products`, which is only looked
up. Each task on the way waits, too. So its stream time shows the next ones up to when it has sent everything.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from redbroker.features.streams.plan.timing import Timing, has_timers, list_ordered, needs_time_order

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.plan.plan import Plan

LONG_WAIT_MS = 900_000
"""The wait for a silent partition without `idle=`. A producer can stall so long, as in a deployment."""
SHORT_WAIT_MS = 10_000
"""Takes its place where the silent partition holds up the results of the others."""
WaitingRecords = Literal["none", "old", "behind results", "all"]


@dataclass(frozen=True)
class Waits:
    """What the tasks of one subtopology wait for. The default is that they wait for nothing.

    inputs            the event topics whose records come through each of its topics. Topics with none are missing
    watched_topics    these event topics, and those that its records meet later, if they wait for each other there
    wait_ms           how long a silent partition holds up what the other partitions have made due
    waiting_records   which records are not processed meanwhile, because their order matters. Those are `old` that
                      were older than `wait_ms` when they arrived. `behind results` adds those before which a held
                      result is due
    feeds_order       whether the records that it sends wait like that in a later task
    followed_topics   those whose time a task follows if its own partition is silent. Empty if it holds no results
    follow_after_ms   how long its own partition must be silent for that
    meets_others      whether its events meet the records of other partitions or topics in a task
    senders_wait      whether they have already done so in an earlier task
    shares_time       whether its timers can fire by the time of its fastest task, without a wait
    """

    inputs: Mapping[str, frozenset[str]] = field(default_factory=dict)
    watched_topics: frozenset[str] = frozenset()
    wait_ms: int = LONG_WAIT_MS
    waiting_records: WaitingRecords = "none"
    feeds_order: bool = False
    followed_topics: frozenset[str] = frozenset()
    follow_after_ms: int = LONG_WAIT_MS
    meets_others: bool = False
    senders_wait: bool = False
    shares_time: bool = False

    def keep_only_following(self) -> Waits:
        """Return the waits for `app.test()`, in which a silent partition holds up nothing but its own results."""
        return Waits(
            followed_topics=self.followed_topics, follow_after_ms=self.follow_after_ms, shares_time=self.shares_time
        )


def find_waits(plan: Plan, *, strict_order: bool = False) -> dict[Subtopology, Waits]:
    """Return the waits of each subtopology."""
    paths = EventPaths(plan)
    return {subtopology: paths.compute_waits(subtopology, strict_order) for subtopology in plan.subtopologies}


class EventPaths:
    """Knows on which paths events reach the operations that wait: windows, joins of streams, and what needs order."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._timing = Timing(plan.subtopologies)
        self._causes = {node: _find_causes(plan, node) for node in plan.nodes}
        self._ordered = {node for subtopology in plan.subtopologies for node in list_ordered(subtopology)}
        self._waiting = [node for node in plan.nodes if _closes_by_time(node) or self._takes_events_in_order(node)]
        self._unpassable = self._find_unpassable_holders()

    def compute_waits(self, subtopology: Subtopology, strict_order: bool) -> Waits:
        """Return the waits of one subtopology."""
        fed_operations = [node for node in self._waiting if not self._causes[node].isdisjoint(subtopology.nodes)]
        inputs = self._find_event_inputs(subtopology)
        watched_topics = frozenset[str]().union(*inputs.values())
        for peer in self._timing.get_peers(subtopology):
            watched_topics = watched_topics.union(*self._find_event_inputs(peer).values())
        later_ordered = (self._ordered | self._unpassable).intersection(fed_operations).difference(subtopology.nodes)
        watched_topics = watched_topics.union(*map(self._find_origins, later_ordered))
        wait_ms = self._choose_wait_ms(subtopology, fed_operations)
        followed_topics = frozenset[str]()
        if not all(source.internal for source in subtopology.sources):
            followed_topics = followed_topics.union(*map(self._find_origins, _list_holders(subtopology)))
        senders = [self._timing.sender_by_topic[topic] for topic in inputs if topic in self._plan.internal]
        return Waits(
            inputs=inputs,
            watched_topics=watched_topics,
            wait_ms=wait_ms,
            waiting_records=self._choose_waiting_records(subtopology, fed_operations, strict_order),
            feeds_order=bool(later_ordered),
            followed_topics=followed_topics,
            follow_after_ms=min(_list_idle_ms(subtopology.nodes), default=max(wait_ms, LONG_WAIT_MS)),
            meets_others=bool(inputs) and _mixes_partitions(subtopology),
            senders_wait=any(map(_mixes_partitions, senders)),
            shares_time=not strict_order and _can_share_time(subtopology),
        )

    def _find_origins(self, node: Node) -> frozenset[str]:
        """Return the topics of the application whose records cause the results of a node."""
        sources = [source for source in self._plan.sources.values() if source.node in self._causes[node]]
        return frozenset(source.topic for source in sources if not source.internal)

    def _takes_events_in_order(self, node: Node) -> bool:
        """Return whether the order of events changes the results of a node. The rows of a table are no events."""
        if node not in self._ordered or not needs_time_order(node):
            return False
        sources = [self._plan.sources[topic] for topic in self._find_origins(node)]
        return node.operation == "process" or any(source.is_read_twice or not source.is_table for source in sources)

    def _find_event_inputs(self, subtopology: Subtopology) -> dict[str, frozenset[str]]:
        inputs = {}
        for source in subtopology.sources:
            origins = self._find_origins(source.node)
            if origins and any(source.node in self._causes[node] for node in self._waiting):
                inputs[source.topic] = origins
        return inputs

    def _choose_wait_ms(self, subtopology: Subtopology, fed_operations: list[Node]) -> int:
        """Return the wait of a subtopology. Its operations share one stream time, so the shortest wait counts."""
        own_operations = [node for node in fed_operations if node in subtopology.nodes]
        for operations in own_operations, fed_operations:
            # An operation waits at least as long as those before it. Otherwise it would lose what they have awaited.
            idle_lists = [_list_idle_ms(self._causes[node]) for node in operations]
            if any(idle_lists):
                return min(map(max, filter(None, idle_lists)))
        holds_up_nothing = all(_has_windows(node) and node.delay is None for node in fed_operations)
        if holds_up_nothing and not self._must_not_pass_held_results(subtopology):
            return LONG_WAIT_MS
        return SHORT_WAIT_MS

    def _choose_waiting_records(
        self, subtopology: Subtopology, fed_operations: list[Node], strict_order: bool
    ) -> WaitingRecords:
        inputs = self._find_event_inputs(subtopology)
        has_several_partitions = len(inputs) > 1 or not self._plan.internal.keys().isdisjoint(inputs)
        if not has_several_partitions:
            return "none"
        if self._must_not_pass_held_results(subtopology):
            return "all" if strict_order else "behind results"
        if self._ordered.isdisjoint(fed_operations):
            return "none"
        return "all" if strict_order else "old"

    def _must_not_pass_held_results(self, subtopology: Subtopology) -> bool:
        """Return whether held results meet other records of their task where their order can change a result."""
        return any(node.is_timed or node in self._unpassable for node in subtopology.nodes)

    def _find_unpassable_holders(self) -> set[Node]:
        """Return the operations whose held results must come before the later records of their task."""
        nodes = self._plan.nodes
        looked_up = [node.parents[1] for node in nodes if node.operation == "table_lookup"]
        before_order = self._timing.before_reduce.union(*(self._causes[node] for node in [*self._ordered, *looked_up]))
        # A new key shows the order of the records, unless these go nowhere but into totals.
        shown = {parent for node in nodes if node.topic not in self._timing.totalled_topics for parent in node.parents}
        new_keys = [node for node in shown if node.operation in ("select_key", "group_by")]
        before_new_key = set["Node"]().union(*(self._causes[node] for node in new_keys))
        unpassable = set()
        for subtopology in self._plan.subtopologies:
            for holder in _list_holders(subtopology):
                reached = [
                    node for node in before_order.intersection(subtopology.nodes) if holder in self._causes[node]
                ]
                # A record fires the timer of its own key first, which keeps the order only until the key changes.
                mixes_keys = has_timers(holder) and any(node.operation == "sink" for node in reached)
                mixes_keys |= holder.operation == "process" and holder in before_new_key
                if mixes_keys or any(len(node.causing_parents) > 1 for node in reached):
                    unpassable.add(holder)
        return unpassable


def _find_causes(plan: Plan, node: Node) -> set[Node]:
    """Return a node, and all whose events cause its results, also through internal topics that are awaited."""
    causes = set()
    pending = [node]
    while pending:
        cause = pending.pop()
        if cause in causes or cause.has_only_rows:
            continue
        causes.add(cause)
        pending += cause.causing_parents
        if cause in plan.sinks_by_source and plan.sources[str(cause.topic)].is_awaited:
            pending.append(plan.sinks_by_source[cause])
    return causes


def _can_share_time(subtopology: Subtopology) -> bool:
    """Return whether a subtopology has timers, and its tasks have no common time yet, as behind an internal topic.

    `idle=` asks for a wait. It also moves the time of a silent task with the clock, which must not reach the others.
    """
    if any(source.internal for source in subtopology.sources) or _list_idle_ms(subtopology.nodes):
        return False
    return any(holder.operation == "process" for holder in _list_holders(subtopology))


def _mixes_partitions(subtopology: Subtopology) -> bool:
    return len(subtopology.sources) > 1 or subtopology.sources[0].internal


def _has_windows(node: Node) -> bool:
    return node.format is not None and bool(node.format.window)


def _closes_by_time(node: Node) -> bool:
    """Return whether an operation has windows, or is a join that keeps records for some time."""
    is_delayed_lookup = node.operation == "table_lookup" and node.delay is not None
    return _has_windows(node) or node.joined_key is not None or is_delayed_lookup


def _list_holders(subtopology: Subtopology) -> list[Node]:
    """Return the operations that hold results until they are due."""
    return [node for node in subtopology.nodes if node.delay is not None and node.stores]


def _list_idle_ms(nodes: Iterable[Node]) -> list[int]:
    return [node.idle_ms for node in nodes if node.idle_ms is not None]
