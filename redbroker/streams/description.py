"""The description of a stream application: what `app.topology.describe()` returns, and what Redis stores at each start.

print(app.topology.describe())
    subtopology orders
      [orders] ─► big (filter) ─► spend (count) ─► [totals]
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from redbroker.base.errors import known_later

PRIVATE = "private"
"""The kind of stores that only their operator understands."""
RENAMED = "a store of another name"
"""The operation of an entry for version 0.7. It cannot find such a store, and so refuses to start."""


class Described(BaseModel):
    """A part of a description. It keeps what a later version has added, see `redbroker/base/later_fields.py`."""

    model_config = ConfigDict(extra="allow")


class Operation(Described):
    """A node. `topic` is that of a source or sink; for other operations, it receives late records.

    A sink without a topic sends each record to another one. `table` is the store that a global join reads.

    stores      their names in Redis. `named` is what the application calls the first one
    place       in the order in which the application declares its operations
    code        the version of Python, and a hash of its functions
    arguments   those that `changes.py` compares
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

    def __str__(self) -> str:
        if self.operation in ("source", "sink"):
            return f"[{self.topic or 'a topic for each record'}]"
        return self.name if self.operation in self.name else f"{self.name} ({self.operation})"


class StoredState(Described):
    """A store. `key` and `value` are names in `Stores`; `kind` and `window`: see `StoreFormat`.

    origins   the topics whose records it contains, through internal topics
    """

    operation: str
    origins: list[str]
    kind: str = PRIVATE
    key: str = "bytes"
    value: str = "bytes"
    window: str = ""


class Holder(Described):
    """What has stored something: see `holders.py`.

    kind           `store`, `topic`, or `rows`: a join of tables
    form           its subtopology, windows and encodings
    is_whole       it is right only with all records of its topics
    before, after  the operations that lead to it, and those that get its records
    keys           a hash of its functions, and of those that make its keys and times
    sides          the origins of each input, and a hash of its operations
    rows           for an aggregate of a grouped table: the stores that have the rows
    rivals         if it is unclear which one it was: their names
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
    sides: list[tuple[list[str], str]]
    arguments: dict[str, Any]
    rows: list[str] = Field(default=[], exclude=True)
    rivals: list[str] = Field(default=[], exclude=True)


class SubtopologyDescription(Described):
    """A subtopology. `operations` are those of the process that started last; `topics` and `stores` are all.

    partitions   how many tasks it has; 0 before the app has run
    internal     those of the topics that only the application uses
    """

    name: str
    partitions: int = 0
    topics: list[str]
    internal: list[str] = []
    operations: list[Operation]
    stores: dict[str, StoredState]

    def __str__(self) -> str:
        tasks = f": {self.partitions} task{'' if self.partitions == 1 else 's'}" if self.partitions else ""
        unused = "" if self.operations else " (not in the topology any more)"
        return "\n  ".join([f"subtopology {self.name}{tasks}{unused}", *self._lines()])

    def _lines(self) -> Iterator[str]:
        """The graph as chains of operations with one input and one output each. Others are at the ends."""
        after = {
            each.name: [other for other in self.operations if each.name in other.parents] for each in self.operations
        }
        for first in self.operations:
            if not first.parents and not after[first.name]:
                yield str(first)
            if len(first.parents) == 1 and len(after[first.name]) == 1:
                continue  # inside a chain
            for second in after[first.name]:
                chain = [first, second]
                while len(chain[-1].parents) == 1 and len(after[chain[-1].name]) == 1:
                    chain += after[chain[-1].name]
                yield " ─► ".join(map(str, chain))


class Application(Described):
    """A stream application. `str()` returns its graph as text.

    starts      where tasks without a position begin to read: the offsets of each partition, by topic. A reset sets them
    tables      the topics that it reads only as tables: from their start, wherever a reset puts the others
    is_sorted   whether the process that started last sorts internal topics. Earlier versions remove this field
    unused      the stores and internal topics that only earlier topologies had
    orders      the fields of classes that are stored as lists
    """

    id: str = ""
    parts: list[SubtopologyDescription] = []
    starts: dict[str, list[int]] = {}
    tables: list[str] = []
    is_sorted: bool = False
    unused: list[Holder] = []
    orders: dict[str, list[str]] = {}

    def operations(self) -> list[Operation]:
        """Those of all subtopologies."""
        return [each for part in self.parts for each in part.operations]

    def stored_as(self) -> dict[str, str]:
        """The names of stores in Redis, by those in the topology."""
        named = [each for each in self.operations() if each.named]
        return {each.named + name.removeprefix(each.stores[0]): name for each in named for name in each.stores}

    def stored(self) -> bytes:
        """The text for Redis."""
        copy = self.model_copy(deep=True)
        for name, stored in self.stored_as().items():
            if self.part_of(name) is None and (part := copy.part_of(stored)):
                part.stores[name] = StoredState(operation=RENAMED, origins=part.stores[stored].origins)
        return copy.model_dump_json().encode()

    def part_of(self, store: str) -> SubtopologyDescription | None:
        """The subtopology that has a store."""
        return next((part for part in self.parts if store in part.stores), None)

    def __str__(self) -> str:
        return "\n".join(map(str, self.parts))

    def mermaid(self) -> str:
        """The graph for Markdown pages, as https://mermaid.js.org draws it. Operations with state are cylinders."""
        lines = ["flowchart LR"]
        edges = []
        ids = {}
        for number, part in enumerate(self.parts):
            lines.append(f'  subgraph s{number}["{part.name}"]')
            for place, each in enumerate(part.operations):
                if each.operation in ("source", "sink") and each.topic:
                    ids[part.name, each.name] = _topic(each.topic)
                    continue
                node = ids[part.name, each.name] = f"n{number}_{place}"
                lines.append(f'    {node}[("{each}")]' if each.stores else f'    {node}["{each}"]')
            lines.append("  end")
            for each in part.operations:
                edges += [(ids[part.name, parent], ids[part.name, each.name]) for parent in each.parents]
                if each.topic and each.operation not in ("source", "sink"):
                    edges.append((ids[part.name, each.name], _topic(each.topic)))
        topics = sorted({each.topic for part in self.parts for each in part.operations if each.topic})
        lines += [f'  {_topic(topic)}(["{topic}"])' for topic in topics]
        return "\n".join([*lines, *(f"  {one} --> {two}" for one, two in edges)])


def read_application(name: str, text: str | bytes) -> Application:
    """Read a stored description. Raises UNSUPPORTED_VERSION if only a later version can read it."""
    try:
        found = Application.model_validate_json(text)
    except ValidationError as error:
        where = ".".join(map(str, error.errors()[0]["loc"]))
        subject = f"The description of the stream application {name} has an unknown form ({where})"
        raise known_later(subject) from None
    for part in found.parts:
        part.stores = {name: store for name, store in part.stores.items() if store.operation != RENAMED}
    return found


def _topic(name: str | None) -> str:
    """The id of a topic in a Mermaid graph."""
    return "t_" + "".join(each if each.isalnum() else f"_{ord(each):x}_" for each in name or "")
