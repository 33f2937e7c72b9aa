"""The parts of a topology: its operations, the topics that it reads, and the groups of them that share a task.

A declaration and its plan have nodes and sources of their own, with the same names. Those of a plan are frozen, and
only they have the *planned* fields set.
"""

from collections.abc import Callable, Mapping
from dataclasses import FrozenInstanceError, dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.values.serdes import Serde

if TYPE_CHECKING:
    from redbroker.features.streams.plan.graph import Graph
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.state.stores.view import View


OnFailure = Literal["raise", "skip", "dead-letter"]


class Delay(NamedTuple):
    """How far records are behind the stream time, from `min_ms` to `max_ms`.

    is_ordered   no record can close a window that a later one needs, or make its timers come too early
    """

    min_ms: int = 0
    max_ms: int = 0
    is_ordered: bool = True


@dataclass(frozen=True)
class StoreFormat:
    """What other processes need to read a store, for `app.query`.

    kind     `values`: one value per key. Others are listed in `run/query.py`
    window   what the windows depend on, such as their size. With another one, the stored state is not usable
    """

    key: Serde
    value: Serde
    kind: str = "values"
    window: str = ""


@dataclass(frozen=True, eq=False)
class TableStore:
    """A store from which the rows of a table are read, or computed.

    view        creates the object that reads it in a task
    delays_ms   planned: how long after their time the records of each delayed lookup can come, by its name
    """

    view: Callable[[TaskContext], View]
    delays_ms: Mapping[str, int] = field(default_factory=dict)


class Step(NamedTuple):
    """The function that a node without state calls for each record or row, so that it can be called outside a task.

    key, value   the serdes of its input
    new_keys     the serde of its results, if they become keys
    """

    function: Callable[..., Any]
    key: Serde
    value: Serde
    new_keys: Serde | None = None


class Freezable:
    """An object whose fields can be assigned until it becomes part of a plan."""

    _is_frozen = False

    def freeze(self) -> None:
        """Refuse all later assignments. A copy from `dataclasses.replace` is not frozen."""
        self._is_frozen = True

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __setattr__(self, name: str, value: object) -> None:
            if self._is_frozen:
                raise FrozenInstanceError(f"a plan does not change, so {name} cannot be assigned")
            object.__setattr__(self, name, value)


@dataclass(eq=False)
class Node(Freezable):
    """One operation of a topology.

    make            creates its operator for one task. It finds planned fields with `task.plan.get_node(name)`
    ports           the method of the operator that gets the records of each parent
    stores          the names of its stores
    format          the format of its first store; None if queries cannot read that store
    idle_ms         how long a silent partition is awaited. If all are silent, the time then goes on with the clock
    delay           how long it holds records back; None if it has no results that come when they are due. For the
                    source of an internal topic, it is planned
    is_timed        whether its delayed work must be done before the task processes any later record, of any topic
    feeds_windows   planned: whether it is a sink whose records next reach the state of windows, or of a join of streams
    row_serdes      the serdes of its keys and values. They are set if a task can leave out a single change of a row
                    after a failure: see run/tasks/left_out.py
    table_store     its store, if it is a table without windows that has one
    step            its function, if that can be called again for a single record: see `groupings.py`
    add_copy        adds the nodes that bring its records to another subtopology, and returns the last of them. Its
                    arguments are the draft to which it adds them, and the name of the copy
    add_own_copy    adds a copy of its second parent that no other node reads, and returns it. It takes the place of
                    that parent's `add_copy`
    is_table        whether its results are a table
    is_derived      whether it is a table without a store, whose rows are computed from those of its only parent
    is_added        planned: whether it belongs to a copy, so that the application has not declared it
    has_only_rows   planned: whether all its records are rows that can be reference data: see `references.py`
    original        planned: the node for which it stands in, if it is a copy
    """

    name: str
    operation: str
    parents: tuple[Node, ...]
    make: Callable[[TaskContext], Operator]
    ports: tuple[str, ...] = ("process",)
    stores: tuple[str, ...] = ()
    topic: str | None = None  # of a source or sink; for other operations, a topic for late records
    format: StoreFormat | None = None
    idle_ms: int | None = None
    delay: Delay | None = None
    is_timed: bool = False
    feeds_windows: bool = False
    table: str | None = None  # the store that a global join reads
    arguments: dict[str, Any] = field(default_factory=dict)  # what `changes.py` compares between versions
    joined_key: Serde | None = None  # for a join of streams: the serde of the keys under which it stores records
    row_serdes: tuple[Serde, Serde] | None = None
    table_store: TableStore | None = None
    step: Step | None = None
    summand: Callable[..., Any] | None = (
        None  # for a sum or mean of a grouped table: what a row adds, and later subtracts
    )
    add_copy: Callable[[Graph, str], Node] | None = None
    add_own_copy: Callable[[Graph, str], Node] | None = None
    is_table: bool = False
    is_derived: bool = False
    is_added: bool = False
    has_only_rows: bool = False
    original: Node | None = None

    def get_underived(self) -> Node:
        """Return the table from which a derived table is computed. Any other node is returned itself."""
        return self.parents[0].get_underived() if self.is_derived else self

    def list_row_origins(self) -> list[Node]:
        """Return the stores from which the rows of a table are read, and the joins that compute them from these."""
        table = self.get_declared().get_underived().get_declared()
        if table.stores:
            return [table]
        origins = [origin for parent in table.parents for origin in parent.list_row_origins()]
        return list(dict.fromkeys([table, *origins]))

    def get_declared(self) -> Node:
        """Return the node of the application for which a copy stands in. Any other node is returned itself."""
        return self if self.original is None else self.original.get_declared()

    @property
    def causing_parents(self) -> tuple[Node, ...]:
        """The parents whose records cause its results. The changes of a table that a stream looks up cause none."""
        return self.parents[:1] if self.operation == "table_lookup" else self.parents

    @property
    def depends_on_time(self) -> bool:
        """Whether its results depend on the stream time, or on the order of the records of different topics."""
        has_windows = self.format is not None and bool(self.format.window)
        is_stream_join = self.joined_key is not None
        has_ttl = self.arguments.get("ttl") is not None
        return has_windows or is_stream_join or has_ttl or self.operation in ("table_lookup", "process")

    @property
    def state_name(self) -> str:
        """The name by which another version of the topology finds it: that of its first store, if it has one."""
        return self.stores[0] if self.stores else self.name

    @property
    def naming_argument(self) -> str:
        """The argument with which the application names the operation."""
        return "name" if self.format is None else "store"


class Reference(NamedTuple):
    """The topics of the application from which a source has its rows, and those with the events that join them.

    event_inputs   the topics from which its own task gets these events. They can be internal
    is_passed_on   its task also sends the rows to other tasks
    """

    row_topics: tuple[str, ...]
    event_topics: tuple[str, ...]
    events_have_timestamp: bool
    event_inputs: tuple[str, ...]
    is_passed_on: bool


class InternalTopic(NamedTuple):
    """A topic that connects two subtopologies.

    sink         the node that writes it
    partitions   their number, a node with whose records the topic must be co-partitioned, or None for the default
    """

    sink: Node
    partitions: int | Node | None


@dataclass(eq=False)
class Source(Freezable):
    """A topic that the application reads.

    timestamp         returns the time of a record, given its value. If it is None, the record's timestamp is used
    is_awaited        planned: whether it is an internal topic whose readers keep their stream time behind its senders'
    depends_on_time   planned: whether a result of its task, or of one downstream, can change if a record comes after
                      later ones
    depends_on_order  planned: whether that is so even if the record is not late
    meets_own_keys    planned: whether its records meet those that the app has partitioned
    priority          planned: among records with the same time, the higher one comes first
    reference         planned: set if it has rows that can be reference data for the events of its task
    later_references  planned: tables of tasks downstream that may need to know when its records were sent
    on_failure, dlq   what happens to a record that cannot be processed, see `RedBroker.stream`
    is_global         whether it feeds a global table. Joins wait until that table is complete, so their own tasks must
                      not read the topic
    """

    topic: str
    node: Node
    key: Serde
    value: Serde
    timestamp: Callable[[Any], int | datetime] | None = None
    internal: bool = False
    is_table: bool = False
    priority: int = 0
    is_awaited: bool = False
    depends_on_time: bool = False
    depends_on_order: bool = False
    meets_own_keys: bool = False
    reference: Reference | None = None
    later_references: tuple[Reference, ...] = ()
    on_failure: OnFailure = "raise"
    dlq: str | None = None
    is_global: bool = False
    is_read_twice: bool = False  # as a stream and as a table
    has_row_changes: bool = False  # an internal topic with changes of groups, or the messages of a foreign-key join

    @property
    def precedence(self) -> tuple[int, bool, bool]:
        """Among records with the same time, those of the source with the largest precedence come first."""
        return self.priority, self.is_table, self.has_row_changes

    def add_second_reader(self, is_table: bool, is_global: bool, **options: Any) -> None:
        """Let the app read this topic a second time, for example as a stream and as a table.

        Raises STREAMS_INVALID_TOPOLOGY if one of the two is a global table, or if `options` differ from the first ones.
        """
        if is_global or self.is_global:
            raise build_topology_error(
                f"{self.topic} is a global table, and read a second time. Fix: send the records to another topic, and"
                f' use app.global_table("{self.topic}-copy")'
            )
        for name, value in options.items():
            if value is not None and value != getattr(self, name):
                raise build_topology_error(f"{self.topic} is read twice. Fix: pass {name}= where it is read first")
        self.is_read_twice |= is_table != self.is_table
        self.is_table |= is_table


@dataclass(frozen=True, eq=False)
class Subtopology:
    """Connected nodes, each after its parents. `name` is part of its keys in Redis."""

    name: str
    sources: tuple[Source, ...]
    nodes: tuple[Node, ...]
    stored_as: dict[str, str]  # the names of its stores in Redis
    plan: Plan = field(repr=False)  # of which it is a part

    @property
    def has_only_rows(self) -> bool:
        """Whether it has no events, so that its time is that of rows which can be reference data."""
        return all(source.node.has_only_rows for source in self.sources)

    def reaches_windows(self, source: Source) -> bool:
        """Return whether the records of a source reach windows or a join of streams without passing another store."""
        stateless = {source.node}  # the nodes that the records reach without passing a store; parents come first
        for node in self.nodes:
            if stateless.isdisjoint(node.parents):
                continue
            if not node.stores:
                stateless.add(node)
            elif node.operation == "join" or (node.format is not None and node.format.window):
                return True
        return False

    def needs_keys(self, source: Source) -> bool:
        """Return whether the records of a source reach state. Then all records of a key must be in one partition."""
        reached = {source.node}
        for node in self.nodes:
            if not reached.isdisjoint(node.parents):
                reached.add(node)
        return any(node.stores or node.operation == "table_lookup" for node in reached)

    def is_one_by_one(self, source: Source) -> bool:
        """Return whether each record of a source must have all its effects before the next one is processed.

        That is so in these cases, in which whole batches would change the order of effects:

        - An operation has delayed work that must not see later records (`is_timed`).
        - A record can reach one operation or topic in two ways, as in a self-join. A sink that chooses the topic for
          each record can reach any topic, so it counts as a second way if there is another sink.
        """
        if any(node.is_timed for node in self.nodes):
            return True
        reached: set[Node | str] = {source.node}
        sink_topics: list[str | None] = []  # None for a sink that chooses the topic for each record
        for node in self.nodes:
            way_count = sum(parent in reached for parent in node.parents)
            if way_count == 0:
                continue
            if way_count > 1 or node.topic in reached:
                return True
            reached.add(node)
            if node.topic is not None:
                reached.add(node.topic)
            if node.operation == "sink":
                sink_topics.append(node.topic)
            if len(sink_topics) > 1 and None in sink_topics:
                return True
        return False


def build_topology_error(problem: str) -> KafkaError:
    """Return the STREAMS_INVALID_TOPOLOGY error for a topology that cannot run. The caller raises it."""
    return KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, f"The topology is wrong: {problem}.")
