"""Which stream applications exist, and what views of the whole cluster show of one.

Their names are no ordinary groups, so many requests must know them. Only the feature understands a description, and it
is not loaded while there is none.
"""

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypedDict

from redbroker.engine.keys import MetaKeys
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine import Engine


class StoredTask(NamedTuple):
    """A task of an application, and the keys of its state in Redis."""

    name: str
    key: bytes
    store_keys: list[bytes]


class StoreRow(TypedDict):
    """The size of a store of a stream application, over all its tasks."""

    store: str
    keys: int | None
    memory_bytes: int
    estimated: bool


class Backlog(TypedDict):
    """What waits in the internal topics behind one topic of a stream application."""

    topics: list[str]
    """The internal topics in which records wait, or to which records are on their way."""
    times_ms: list[int]
    """Those of the requested timestamps that a waiting record has."""
    is_exact: bool
    """Whether a record with any other timestamp has left nothing that waits."""


class StreamApplication(Protocol):
    """A stream application, as its stored description shows it."""

    name: str
    read_topics: set[str]
    """All topics that it reads, also internal ones."""
    internal_topics: set[str]
    topics_with_state: set[str]
    """The topics whose tasks have stores. That state is kept for each partition."""
    topics_in_topology: set[str]
    """The topics that one of its operations reads or writes."""

    def iter_tasks(self) -> Iterator[StoredTask]:
        """Yield its tasks."""

    async def measure_stores(self) -> list[StoreRow]:
        """Measure the memory of its state. Raises `KafkaError` if Redis refuses MEMORY USAGE."""

    async def load_backlog(self, topic: str, times_ms: Collection[int], *, is_running: bool) -> Backlog | None:
        """Return what may be left of the records that it has read from a topic, or None if nothing is.

        `times_ms` are the timestamps of the records in question. This can wait for some seconds. Raises `KafkaError`.
        """


async def load_descriptions(engine: Engine) -> dict[str, bytes]:
    """Return the stored description of each stream application, by its name."""
    key = MetaKeys(engine.settings.key_prefix).streams
    return parse_hash(await engine.storage.call(key, "HGETALL", key))


async def load_description(engine: Engine, name: str) -> bytes | None:
    """Return the stored description of a stream application, or None if none has this name."""
    key = MetaKeys(engine.settings.key_prefix).streams
    description: bytes | None = await engine.storage.call(key, "HGET", key, name)
    return description


async def is_application_name(engine: Engine, name: str) -> bool:
    """Return whether a stream application has this name."""
    return await load_description(engine, name) is not None
