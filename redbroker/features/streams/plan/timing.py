"""Which parts of a topology depend on time, and so must wait for each other. The others are spared the requests."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.plan.plan import Plan

TOTALS = ("count", "sum", "mean", "min", "max")
"""The aggregates that end with the same value for any order of their records."""


class Timing:
    """Says for each subtopology how it is connected with the others, and what its results depend on."""

    def __init__(self, subtopologies: Sequence[Subtopology]) -> None:
        self.subtopologies = subtopologies
        self._sources = {source.topic: source for part in subtopologies for source in part.sources if source.internal}
        self.sender_by_topic: dict[str, Subtopology] = {}  # of internal topics
        for subtopology in subtopologies:
            for node in subtopology.nodes:
                if node.topic in self._sources and node.operation == "sink":
                    self.sender_by_topic[node.topic] = subtopology
        nodes = [node for subtopology in subtopologies for node in subtopology.nodes]
        sinks: dict[str | None, Node]
        sinks = {node.topic: node for node in nodes if node.topic in self._sources and node.operation == "sink"}
        # The nodes whose records reach a `reduce` or `aggregate` of a stream, whose function can depend on the order.
        reducers = [node for node in nodes if node.operation in ("reduce", "aggregate") and not self._has_rows(node)]
        self.before_reduce = _find_feeders(reducers, sinks)
        # The internal topics that are only read by totals, behind which nothing else is stored.
        before_store = _find_feeders([parent for node in nodes if node.stores for parent in node.parents], sinks)
        others = [node for node in nodes if node.operation not in TOTALS or node in before_store]
        read_by_others = {parent.topic for node in others for parent in node.parents if parent.operation == "source"}
        self.totalled_topics = sinks.keys() - read_by_others
        self._held_topics = {
            topic for topic, sink in sinks.items() if sink in self.before_reduce or _comes_from_holders(sink)
        } - self.totalled_topics
        self._upstream = {subtopology: self._find_upstream(subtopology) for subtopology in subtopologies}
        self._peers = {subtopology: self._find_peers(subtopology) for subtopology in subtopologies}

    def _has_rows(self, aggregate: Node) -> bool:
        """Return whether an aggregate gets the rows of a table. It can subtract them, so they need no order."""
        source = self._sources.get(aggregate.parents[0].topic or "")
        return source is not None and source.has_row_changes

    def _find_upstream(self, reader: Subtopology) -> list[Subtopology]:
        """Return a subtopology, and all whose records reach it through internal topics."""
        upstream = [reader]
        for subtopology in upstream:  # the loop appends to the list, until it has all indirect senders
            for source in subtopology.sources:
                if source.internal and self.sender_by_topic[source.topic] not in upstream:
                    upstream.append(self.sender_by_topic[source.topic])
        return upstream

    def list_internal_outputs(self, sender: Subtopology) -> list[str]:
        """Return the internal topics to which a subtopology sends."""
        return [topic for topic, subtopology in self.sender_by_topic.items() if subtopology is sender]

    def is_timed_topic(self, topic: str) -> bool:
        """Return whether the readers of an internal topic wait for the results that its senders hold back."""
        source = self._sources[topic]
        return source.is_awaited and source.depends_on_time

    def is_ordered_topic(self, topic: str) -> bool:
        """Return whether held results must keep their place among the records of an internal topic."""
        return self._sources[topic].depends_on_order or topic in self._held_topics

    def find_needed(self, senders: Iterable[Subtopology]) -> set[Subtopology]:
        """Return the subtopologies whose state says how far these are: all upstream of them, and the peers of those."""
        needed: set[Subtopology] = set()
        pending = set(senders)
        while pending:
            subtopology = pending.pop()
            needed.add(subtopology)
            pending |= {*self._upstream[subtopology], *self._peers[subtopology]} - needed
        return needed

    def list_downstream(self, sender: Subtopology) -> list[Subtopology]:
        """Return a subtopology, and all that its records reach."""
        return [reader for reader in self.subtopologies if sender in self._upstream[reader]]

    def find_connected(self, subtopology: Subtopology) -> set[Subtopology]:
        """Return a subtopology, and all that internal topics connect with it: in any direction, also indirectly."""
        connected: set[Subtopology] = set()
        pending = {subtopology}
        while pending:
            current = pending.pop()
            connected.add(current)
            pending |= {*self._upstream[current], *self.list_downstream(current)} - connected
        return connected

    def get_peers(self, sender: Subtopology) -> set[Subtopology]:
        """Return the subtopologies whose records meet the results that `sender` holds back, where time matters.

        It is one of them. The set is empty if it holds nothing back, or if nothing behind it depends on time.
        """
        return self._peers[sender]

    def has_delayed_input(self, reader: Subtopology) -> bool:
        """Return whether a subtopology upstream holds results back that later ones wait for."""
        return any(self._peers[sender] for sender in self._upstream[reader] if sender is not reader)

    def get_upstream(self, reader: Subtopology) -> list[Subtopology]:
        """Return a subtopology, and all whose records move its time."""
        return self._upstream[reader]

    def _find_peers(self, sender: Subtopology) -> set[Subtopology]:
        peers: set[Subtopology] = set()
        if any(map(has_due_work, sender.nodes)):
            for reader in self.list_downstream(sender):
                if reader is not sender and _uses_time(reader):
                    peers.update(self._upstream[reader])
        return peers


def mark_awaited_topics(plan: Plan) -> Plan:
    """Set `Source.is_awaited` for the internal topics whose readers keep their stream time behind that of the senders.

    That is the normal case. The exception is a cycle that is not cut: its reader would wait for itself.
    """
    timing = Timing(plan.subtopologies)
    awaited = []
    for reader in plan.subtopologies:
        downstream = timing.list_downstream(reader)
        internal_sources = [source for source in reader.sources if source.internal]
        awaited += [source for source in internal_sources if timing.sender_by_topic[source.topic] not in downstream]
    return plan.with_changes(sources=[replace(source, is_awaited=True) for source in awaited])


def mark_window_feeders(plan: Plan) -> Plan:
    """Set `Node.feeds_windows` for the sinks of internal topics."""
    sinks = []
    for reader in plan.subtopologies:
        sources = [source for source in reader.sources if source.internal and reader.reaches_windows(source)]
        sinks += [plan.sinks_by_source[source.node] for source in sources]
    return plan.with_changes(nodes=[replace(sink, feeds_windows=True) for sink in sinks])


def mark_time_dependence(plan: Plan) -> Plan:
    """Set `Source.depends_on_time` and `Source.depends_on_order`. Operations downstream count, too."""
    timing = Timing(plan.subtopologies)
    sources = []
    for subtopology in plan.subtopologies:
        downstream = timing.list_downstream(subtopology)
        depends_on_time = any(map(_uses_time, downstream))
        # A record of the application's topics is late by the largest time that the task has seen. So no record of
        # another topic may pass it.
        has_own_topic = not all(source.is_awaited for source in subtopology.sources)
        depends_on_order = any(map(_uses_order, downstream)) or (depends_on_time and has_own_topic)
        sources += [
            replace(source, depends_on_time=depends_on_time, depends_on_order=depends_on_order)
            for source in subtopology.sources
        ]
    return plan.with_changes(sources=sources)


def has_due_work(node: Node) -> bool:
    """Return whether an operation does something when the stream time reaches a certain value."""
    has_windows = node.format is not None and bool(node.format.window)
    stores_records = node.operation in ("join", "table_lookup") and bool(node.stores)
    return has_windows or stores_records or has_timers(node)


def has_timers(node: Node) -> bool:
    """Return whether an operation can have results at any later stream time: those of timers, or rows that expire."""
    return node.operation == "process" or bool(node.arguments.get("ttl"))


def _find_feeders(nodes: Iterable[Node], sinks: Mapping[str | None, Node]) -> set[Node]:
    """Return some nodes, and all whose records reach them. `sinks` are those of the internal topics."""
    feeders = set()
    pending = list(nodes)
    while pending:
        node = pending.pop()
        if node not in feeders:
            feeders.add(node)
            pending += node.causing_parents
            if node.operation == "source" and node.topic in sinks:
                pending.append(sinks[node.topic])
    return feeders


def _comes_from_holders(node: Node) -> bool:
    """Return whether all records of a node have passed timers or final windows in its task.

    A `ttl` counts only if its rows must expire in order. A join of streams does not count: its matches need not wait,
    and would pile up in a reader that does.
    """
    if node.is_timed or (node.delay is not None and node.operation == "process") or node.arguments.get("final"):
        return True
    return bool(node.parents) and all(map(_comes_from_holders, node.causing_parents))


def _uses_time(subtopology: Subtopology) -> bool:
    """Return whether a record can have another result here if it comes after records with later times."""
    return any(map(has_due_work, subtopology.nodes)) or _uses_order(subtopology)


def _uses_order(subtopology: Subtopology) -> bool:
    """Return whether the order of two records can change a result here, even if neither is late."""
    has_lookup = any(node.operation == "table_lookup" for node in subtopology.nodes)
    return has_lookup or bool(list_ordered(subtopology))


def list_ordered(subtopology: Subtopology) -> list[Node]:
    """Return the operations whose results depend on the order of their records, except lookups."""
    ordered = []
    # The nodes that get records of several partitions or topics. A table of them keeps the last one of each key.
    mixing = {source.node for source in subtopology.sources if source.internal and not source.has_row_changes}
    for node in subtopology.nodes:
        has_mixed_input = not mixing.isdisjoint(node.parents)
        responses_meet_copied_rows = node.add_own_copy is not None and node.parents[1].original is not None
        if has_timers(node) or responses_meet_copied_rows or (node.operation == "table" and has_mixed_input):
            ordered.append(node)
        if has_mixed_input or node.operation == "merge":
            mixing.add(node)
    return ordered


def needs_time_order(node: Node) -> bool:
    """Return whether the results of an operation are wrong if its records are not in the order of time."""
    if node.operation == "process" or node.arguments.get("ttl"):
        return True
    if node.operation != "table":
        return False
    # A copy of a table, or the store of a join, repeats the changes of each row in their order, whatever their times.
    return node.original is None and not node.parents[0].is_table
