"""A graph of operations to which nodes can be added: the declaration of an app, or the draft of a plan's copies."""

from dataclasses import dataclass, field

from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.features.streams.plan.nodes import InternalTopic, Node, Source, build_topology_error
from redbroker.features.streams.state.values.own_types import Types


@dataclass(eq=False)
class Graph:
    """Operations, and the topics that they read.

    nodes      in the order in which they were added. So parents come first
    sources    by their topics
    internal   the topics that connect subtopologies, by their names
    """

    nodes: list[Node] = field(default_factory=list)
    types: Types = field(default_factory=Types)
    sources: dict[str, Source] = field(default_factory=dict)
    internal: dict[str, InternalTopic] = field(default_factory=dict)

    def add(self, node: Node) -> Node:
        """Add a node and return it.

        Raises STREAMS_INVALID_TOPOLOGY if its name or one of its stores exists, or if its parents belong to another
        app.
        """
        names = [("store", store) for store in node.stores]
        names.append(("name", node.name))
        for argument, value in names:
            if not isinstance(value, str):
                raise build_topology_error(f'{argument}={value!r} is not a string. Fix: {argument}="spend"')
        if node.topic is not None:
            check_topic_argument("topic", node.topic)
        if not set(node.parents) <= set(self.nodes):
            raise build_topology_error(
                f"{node.name} combines streams or tables of two apps. Fix: declare all of them with one app"
            )
        for other in self.nodes:
            if shared := set(other.stores) & set(node.stores):
                raise build_topology_error(
                    f"the store {min(shared)!r} is used twice. Fix: use another {node.naming_argument}=…"
                )
            if other.name == node.name:
                name = node.name.removesuffix("-source").removesuffix("-sink")
                raise build_topology_error(
                    f"two operations, or an operation and a topic, are named {name!r}. Fix: use another"
                    f" {node.naming_argument}=…"
                )
        self.nodes.append(node)
        return node

    def new_name(self, operation: str) -> str:
        """Return the first free name such as `count-1`, for an operation that the application does not name."""
        taken = {node.name.removesuffix("-source").removesuffix("-sink") for node in self.nodes}
        suffix = 1
        while f"{operation}-{suffix}" in taken:
            suffix += 1
        return f"{operation}-{suffix}"


def find_node(graph: Graph, name: str) -> Node:
    """Return the node of a graph that has this name."""
    return next(node for node in graph.nodes if node.name == name)
