"""The plan: all that the tasks of an app need to know of its operations. `steps.py` makes it.

    source ──► filter ──► group_by ──► repartition topic ──► source ──► count ──► sink
    └────────── subtopology `orders` ─────────┘              └─ subtopology `spend-repartition` ─┘

Nodes that are connected form a subtopology. A task is one partition of it: it reads this partition of all its source
topics, and has its own state. Only internal topics connect subtopologies.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from types import MappingProxyType
from typing import Any, cast

from redbroker.features.streams.plan.graph import Graph
from redbroker.features.streams.plan.groups import connect
from redbroker.features.streams.plan.nodes import InternalTopic, Node, Source, Subtopology
from redbroker.features.streams.state.description import Application
from redbroker.features.streams.state.values.own_types import Types


@dataclass(frozen=True, eq=False, repr=False)
class Plan:
    """The operations of an app, with their copies and all planned fields. It never changes: a step returns another.

    nodes           each after those that send it records
    sources         by their topics
    internal        the topics that connect subtopologies, by their names
    stored_groups   the stored subtopology of each source that has one, by the name of its node
    must_be_empty   the topics of the previous version that must have no records left: see `continuation.adopt_topics`
    names           the names of subtopologies in Redis, by their first topics. A subtopology keeps its name when it
                    gets another topic
    stored          the description that Redis has since the app started
    """

    nodes: tuple[Node, ...]
    sources: Mapping[str, Source]
    internal: Mapping[str, InternalTopic]
    types: Types
    stored_groups: Mapping[str, str] = field(default_factory=dict)
    must_be_empty: Mapping[str, bool] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    stored: Application = field(default_factory=Application)

    @classmethod
    def from_graph(cls, graph: Graph) -> Plan:
        """Return a plan with a frozen duplicate of each node and source of a graph, and nothing planned yet."""
        duplicate = _duplicate(graph.nodes, graph.sources.values(), graph.internal.values(), graph.types)
        return cls(nodes=(), sources={}, internal={}, types=graph.types)._with_graph(duplicate)

    def make_draft(self) -> Graph:
        """Return a duplicate of the graph, which can be changed."""
        return _duplicate(self.nodes, self.sources.values(), self.internal.values(), self.types)

    def with_changes(self, *, nodes: Iterable[Node] = (), sources: Iterable[Source] = ()) -> Plan:
        """Return a plan in which these nodes and sources take the place of those with the same names.

        plan.with_changes(sources=[replace(source, priority=1)])
        """
        all_nodes = self._nodes_by_name | {node.name: node for node in nodes}
        all_sources = {source.node.name: source for source in [*self.sources.values(), *sources]}
        return self._with_graph(
            _duplicate(all_nodes.values(), all_sources.values(), self.internal.values(), self.types)
        )

    def _with_graph(self, graph: Graph) -> Plan:
        """Freeze a graph that nothing else refers to, and return a plan with it."""
        for node in graph.nodes:
            node.arguments = cast("dict[str, Any]", MappingProxyType(node.arguments))
            node.freeze()
        for source in graph.sources.values():
            source.freeze()
        sources = MappingProxyType(graph.sources)
        return replace(self, nodes=tuple(graph.nodes), sources=sources, internal=MappingProxyType(graph.internal))

    def get_node(self, name: str) -> Node:
        """Return the node with this name. A declared node has the same name in the plan."""
        return self._nodes_by_name[name]

    @cached_property
    def _nodes_by_name(self) -> dict[str, Node]:
        return {node.name: node for node in self.nodes}

    @cached_property
    def sinks_by_source(self) -> Mapping[Node, Node]:
        """The node that writes each internal topic, by the node that reads it."""
        return {source.node: self.internal[topic].sink for topic, source in self.sources.items() if source.internal}

    @cached_property
    def stored_groups_by_node(self) -> dict[Node, str]:
        """The stored subtopology of each source that has one."""
        return {self.get_node(name): stored_group for name, stored_group in self.stored_groups.items()}

    @cached_property
    def subtopologies(self) -> tuple[Subtopology, ...]:
        """The groups of connected nodes, sorted by name."""
        subtopologies = map(self._build_subtopology, connect(self.nodes, self.stored_groups_by_node).list_all())
        return tuple(sorted(subtopologies, key=lambda subtopology: subtopology.name))

    def _build_subtopology(self, group: frozenset[Node]) -> Subtopology:
        """Make a subtopology of connected nodes. It is named after its first topic, unless Redis has another name."""
        nodes = tuple(node for node in self.nodes if node in group)
        sources = tuple(source for source in self.sources.values() if source.node in group)
        first_topic = min(source.topic for source in sources)
        return Subtopology(self.names.get(first_topic, first_topic), sources, nodes, self.stored.stored_as(), self)

    def list_joined_topics(self) -> list[list[str]]:
        """Return the groups of topics that need equal numbers of partitions.

        A subtopology reads the same partition of all its topics, and a copy keeps each record in its partition.
        """
        groups = connect(self.nodes, self.stored_groups_by_node)
        for source, sink in self.sinks_by_source.items():
            if sink.is_added:
                groups.merge(sink, source)
        return [
            [topic for topic, source in self.sources.items() if source.node in group] for group in groups.list_all()
        ]


def _duplicate(
    nodes: Iterable[Node], sources: Iterable[Source], internal: Iterable[InternalTopic], types: Types
) -> Graph:
    """Return a graph of new objects, which refer to each other as the names in the given ones say."""
    duplicates = {node.name: replace(node, arguments=dict(node.arguments)) for node in nodes}
    graph = Graph(list(duplicates.values()), types)
    for node in graph.nodes:
        node.parents = tuple(duplicates[parent.name] for parent in node.parents)
        if node.original is not None:
            node.original = duplicates[node.original.name]
    for source in sources:
        node = duplicates[source.node.name]
        graph.sources[str(node.topic)] = replace(source, topic=str(node.topic), node=node)
    for sink, partitions in internal:
        sink = duplicates[sink.name]
        if isinstance(partitions, Node):
            partitions = duplicates[partitions.name]
        graph.internal[str(sink.topic)] = InternalTopic(sink, partitions)
    return graph
