"""The description of a stream application: what `app.topology.describe()` returns, and what Redis stores at each start.

print(app.topology.describe())
    subtopology orders
      [orders] ─► big (filter) ─► spend (count) ─► [totals]
"""

from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from redbroker.base.errors import make_later_version_error

PRIVATE = "private"
"""The kind of stores that only their operator understands."""
RENAMED = "a store of another name"
"""The `operation` of a placeholder in a stored description. It stands for no store, and is dropped when it is read.

It is a stored code: never change it.
"""

RecordId = tuple[int, int, int]
"""The partition, offset and timestamp of a record. A later record at the same offset has another timestamp."""


class Described(BaseModel):
    """The base class of the parts of an application's description.

    It keeps unknown fields, so that what a later version of RedBroker has added is not lost when this version stores
    the description again. See `redbroker/base/later_fields.py`.
    """

    model_config = ConfigDict(extra="allow")


class OperationPlan(Described):
    """What was planned for one operation, as `redbroker streams describe --plan` shows it. No start depends on it.

    copy_of               the operation or topic whose records it repeats in another subtopology
    delay_ms              the shortest and the longest time for which it holds results back. For a source: by which its
                          records are behind the stream time
    delayed_lookups       the joins for which its store keeps the rows that it replaces
    is_awaited            for the source of an internal topic: its task waits for the tasks that write the topic
    awaits_held_results   it also waits for the results that those tasks, or earlier ones, hold back
    reference             for a source: when it is reference data. `always`, `if loaded later`, or empty for never
    """

    copy_of: str = ""
    delay_ms: tuple[int, int] | None = None
    delayed_lookups: list[str] = []
    is_awaited: bool = False
    awaits_held_results: bool = False
    reference: str = ""


class Operation(Described):
    """One operation of a topology, as `describe` shows it.

    name        its name in the topology, such as `count-1`
    operation   what it does, such as `source`, `filter`, `count` or `sink`
    parents     the names of the operations whose records it gets
    topic       the topic of a source or sink; None for a sink that chooses one for each record. For other operations,
                the topic for late records
    table       the store that a global join reads
    stores      the names of its stores in Redis
    named       the name of its first store in the topology, which can differ from the name in Redis
    place       its position in the order in which the application declares its operations
    code        the version of Python, and a hash of its functions
    arguments   the arguments that `plan/changes.py` compares between two versions of the topology
    plan        what was planned for it; None in a description that has only the graph
    first_grace   its `grace` in ms when its store was new, or in the last description without this field
    """

    name: str
    operation: str
    parents: list[str] = []
    topic: str | None = None
    stores: list[str] = []
    table: str | None = None
    named: str = ""
    place: int = 0
    code: str = ""
    arguments: dict[str, Any] = {}
    plan: OperationPlan | None = None
    first_grace: int | None = None

    def __str__(self) -> str:
        if self.operation in ("source", "sink"):
            return f"[{self.topic or 'a topic for each record'}]"
        return self.name if self.operation in self.name else f"{self.name} ({self.operation})"


class StoredState(Described):
    """One store of a topology, as `describe` shows it.

    operation   the operation that writes it, such as `count`
    origins     the topics whose records it contains, also through internal topics
    kind        how it is stored: `values`, `states`, `windows` or `key-windows`. Queries cannot read the kind `private`
    key         how its keys are encoded: `text`, `json` or `bytes`, or `windows of` one of these
    value       how its values are encoded: `text`, `json` or `bytes`
    window      what its windows depend on, such as their size; empty without windows
    """

    operation: str
    origins: list[str]
    kind: str = PRIVATE
    key: str = "bytes"
    value: str = "bytes"
    window: str = ""


class StatefulNode(Described):
    """A store, an internal topic, or a join of tables, described so that it can be found in another topology.

    `plan/matching/` compares these descriptions to decide which stored state a changed app continues with.

    kind           `store`, `topic`, or `rows` for a join of tables
    stored_as      its name in Redis, which can differ from its `name` in the topology
    form           how its state is laid out: its subtopology, windows and encodings
    is_whole       whether it is correct only if it has seen all records of its topics, as a topic's table is
    origins        the topics of the application that its records come from
    before, after  the operations that lead to it, and those that get its records
    ends           the topics and stores that its records reach; "" stands for all with generated names
    keys           a hash of its functions, and of those that make its keys and times
    key_steps      the origins and a description of each operation that has one of these functions
    sides          for each input: its origins, and a hash of its operations
    rows           for an aggregate of a grouped table: the stores that have the table's rows
    join           for the store of the results of a join by foreign key: the name of that join
    inputs         the stores and named operations that lead to it, or only its `join`. None if they were not stored
    bystanders     the stores and named operations of the application that do not lead to it
    rivals         the names of the old nodes that it may have been, if that is ambiguous
    lost_inputs    the `inputs` that it lacks of an old store that it looks like, if neither has a better match
    """

    kind: str
    name: str
    stored_as: str
    operation: str
    has_state: bool
    is_whole: bool
    form: list[str]
    origins: list[str]
    before: list[str] = Field(default=[], exclude=True)
    after: list[str] = Field(default=[], exclude=True)
    ends: list[str]
    keys: str
    key_steps: list[tuple[list[str], str]] = Field(default=[], exclude=True)
    sides: list[tuple[list[str], str]]
    arguments: dict[str, Any]
    rows: list[str] = Field(default=[], exclude=True)
    join: str = ""
    inputs: list[str] | None = None
    bystanders: list[str] = Field(default=[], exclude=True)
    rivals: list[str] = Field(default=[], exclude=True)
    lost_inputs: list[str] = Field(default=[], exclude=True)


class SubtopologyDescription(Described):
    """Operations that are connected without a topic between them. Each partition of their topics is one task.

    partitions   how many tasks it has; 0 before the app has run
    topics       the topics that it reads, or has read in earlier versions of the app
    internal     those of the topics that only the application uses
    operations   those of the process that started last
    stores       its stores by name, also those of earlier versions of the app
    wait_ms      how long a silent partition holds up the others; None if it holds up none
    own_wait_ms  how long the results of a silent partition itself wait; None if it holds none
    """

    name: str
    partitions: int = 0
    topics: list[str]
    internal: list[str] = []
    operations: list[Operation]
    stores: dict[str, StoredState]
    wait_ms: int | None = None
    own_wait_ms: int | None = None

    def __str__(self) -> str:
        tasks = ""
        if self.partitions:
            tasks = ": 1 task" if self.partitions == 1 else f": {self.partitions} tasks"
        unused = "" if self.operations else " (not in the topology any more)"
        return "\n  ".join([f"subtopology {self.name}{tasks}{unused}", *self._format_chains()])

    def _format_chains(self) -> Iterator[str]:
        """Yield the graph as lines `a ─► b ─► c`. A line ends where the graph begins, ends, branches or merges."""
        children: dict[str, list[Operation]] = {}
        for parent in self.operations:
            children[parent.name] = [child for child in self.operations if parent.name in child.parents]

        def is_inside_chain(operation: Operation) -> bool:
            return len(operation.parents) == 1 and len(children[operation.name]) == 1

        for first in self.operations:
            if not first.parents and not children[first.name]:
                yield str(first)
            if is_inside_chain(first):
                continue
            for second in children[first.name]:
                chain = [first, second]
                while is_inside_chain(chain[-1]):
                    chain += children[chain[-1].name]
                yield " ─► ".join(map(str, chain))


class Application(Described):
    """The description of a stream application, as `app.topology.describe()` returns it. `str()` draws its graph.

    id          the `application_id`
    parts       its subtopologies
    starts      where tasks without a position begin to read: the offset of each partition, by topic. A reset sets them
    skipped     the records that tasks do not process, sorted, by topic. A reset sets them, for resent records
    originals   the records that tasks process in place of a skipped copy, sorted, by topic
    loaded      by `topic:partition`: the time of the first row of a table that was reference data before a reset
    tables      the topics that it reads only as tables. After a reset, these are always read from their start
    is_sorted   set at each start. Without it, other processes of a rolling update hand tasks over in log order
    unused      the stores and internal topics that only earlier topologies had
    orders      the field names, in order, of each class that is stored as a list, such as a named tuple
    """

    id: str = ""
    parts: list[SubtopologyDescription] = []
    starts: dict[str, list[int]] = {}
    skipped: dict[str, list[RecordId]] = {}
    originals: dict[str, list[RecordId]] = {}
    loaded: dict[str, int] = {}
    tables: list[str] = []
    is_sorted: bool = False
    unused: list[StatefulNode] = []
    orders: dict[str, list[str]] = {}

    def operations(self) -> list[Operation]:
        """Return the operations of all subtopologies."""
        return [operation for part in self.parts for operation in part.operations]

    def stored_as(self) -> dict[str, str]:
        """Return the name that each store has in Redis, by its name in the topology."""
        stored_names = {}
        for operation in self.operations():
            if operation.named:  # the name of its first store in the topology; `stores` has the names in Redis
                for stored_name in operation.stores:
                    suffix = stored_name.removeprefix(operation.stores[0])  # such as "-left"
                    stored_names[operation.named + suffix] = stored_name
        return stored_names

    def find_operation(self, store: str) -> Operation | None:
        """Return the operation whose first store has this name in the topology; None if there is none."""
        return next(
            (operation for operation in self.operations() if operation.stores and operation.named == store), None
        )

    def stored(self) -> bytes:
        """Encode the description as JSON for Redis."""
        return self.model_dump_json().encode()

    def part_of(self, store: str) -> SubtopologyDescription | None:
        """Return the subtopology that has the store with this name in Redis; None if there is none."""
        return next((part for part in self.parts if store in part.stores), None)

    def __str__(self) -> str:
        return "\n".join(map(str, self.parts))

    def mermaid(self) -> str:
        """Return the graph as a flowchart for Markdown pages, in the language of https://mermaid.js.org.

        Operations with state are cylinders.

        print(app.topology.describe().mermaid())
        """
        lines = ["flowchart LR"]
        edges = []
        for part_index, part in enumerate(self.parts):
            node_ids = {}
            lines.append(f'  subgraph s{part_index}["{part.name}"]')
            for index, operation in enumerate(part.operations):
                if operation.operation in ("source", "sink") and operation.topic:
                    node_ids[operation.name] = _make_topic_id(operation.topic)
                    continue
                node_id = f"n{part_index}_{index}"
                node_ids[operation.name] = node_id
                lines.append(f'    {node_id}[("{operation}")]' if operation.stores else f'    {node_id}["{operation}"]')
            lines.append("  end")
            for operation in part.operations:
                node_id = node_ids[operation.name]
                edges += [(node_ids[parent], node_id) for parent in operation.parents]
                if operation.topic and operation.operation not in ("source", "sink"):  # a topic for late records
                    edges.append((node_id, _make_topic_id(operation.topic)))
        topics = sorted({operation.topic for operation in self.operations() if operation.topic})
        lines += [f'  {_make_topic_id(topic)}(["{topic}"])' for topic in topics]
        lines += [f"  {start} --> {end}" for start, end in edges]
        return "\n".join(lines)


def read_application(name: str, description_json: str | bytes) -> Application:
    """Parse the stored description of the application `name`, without its placeholders (`RENAMED`).

    Raises UNSUPPORTED_VERSION if only a later version can read the description.
    """
    try:
        application = Application.model_validate_json(description_json)
    except ValidationError as error:
        field_path = ".".join(map(str, error.errors()[0]["loc"]))
        subject = f"The description of the stream application {name} has an unknown form ({field_path})"
        raise make_later_version_error(subject) from None
    for part in application.parts:
        part.stores = {name: store for name, store in part.stores.items() if store.operation != RENAMED}
    return application


def _make_topic_id(name: str | None) -> str:
    """Return the id of a topic in a Mermaid graph. Characters other than letters and digits become their hex codes."""
    return "t_" + "".join(character if character.isalnum() else f"_{ord(character):x}_" for character in name or "")
