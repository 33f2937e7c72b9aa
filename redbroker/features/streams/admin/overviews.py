"""The part of stream applications in views of the whole cluster: readers of a topic, tasks, and memory."""

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from redbroker.admin.reports.memory import Part
from redbroker.base.errors import KafkaError
from redbroker.features.streams.state.description import read_application
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.streams.storage.stored_state import StoreSize, measure, measure_store, sum_sizes

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.topics import TopicReader
    from redbroker.admin.reports.work import WorkKind
    from redbroker.engine import Engine
    from redbroker.features.streams.state.description import Application

OUTBOX = "(outbox)"
"""The name of the row that `measure_stores` adds for the positions and the undelivered outputs of all tasks."""


class StoredTask(NamedTuple):
    """A task of an application, and the keys of its state in Redis."""

    name: str
    key: bytes
    store_keys: list[bytes]


def list_readers(descriptions: Mapping[str, bytes], request: ReportRequest) -> list[TopicReader]:
    """Return a row for each application that reads the requested topic."""
    rows: list[TopicReader] = []
    for application in _select_reading(descriptions, request.name):
        has_state = any(request.name in subtopology.topics and subtopology.stores for subtopology in application.parts)
        visible_id = application.id if request.sees_group(application.id) else None
        is_in_topology = any(operation.topic == request.name for operation in application.operations())
        rows.append({"id": visible_id, "has_state": has_state, "is_in_topology": is_in_topology})
    return rows


def list_owners(descriptions: Mapping[str, bytes], topic: str) -> list[tuple[WorkKind, str]]:
    """Return each application that reads a topic, as (whether that is a source or internal, its name)."""
    owners: list[tuple[WorkKind, str]] = []
    for application in _select_reading(descriptions, topic):
        is_internal = any(topic in subtopology.internal for subtopology in application.parts)
        owners.append(("internal" if is_internal else "source", application.id))
    return owners


def _select_reading(descriptions: Mapping[str, bytes], topic: str) -> list[Application]:
    """Parse the descriptions of the applications that read a topic."""
    quoted_topic = f'"{topic}"'.encode()
    readers = []
    for name, description_json in descriptions.items():
        # Parse only descriptions that mention the topic. Otherwise, the unreadable description of an unrelated
        # application would raise here.
        if quoted_topic not in description_json:
            continue
        application = read_application(name, description_json)
        if any(topic in subtopology.topics for subtopology in application.parts):
            readers.append(application)
    return readers


def list_internal_topics(descriptions: Mapping[str, bytes]) -> dict[str, set[str]]:
    """Return the internal topics of each application."""
    topics_by_application = {}
    for name, description_json in descriptions.items():
        with contextlib.suppress(KafkaError):  # of a later version: its topics are not folded
            parts = read_application(name, description_json).parts
            topics_by_application[name] = {topic for part in parts for topic in part.internal}
    return topics_by_application


def iter_tasks(name: str, description_json: bytes, key_prefix: str) -> Iterator[StoredTask]:
    """Yield the tasks of an application. Raises KafkaError if its description cannot be read."""
    application = read_application(name, description_json)
    for part in application.parts:
        for index in range(part.partitions):
            keys = TaskKeys(key_prefix, application.id, part.name, index)
            store_keys = [keys.store(store) for store in part.stores]
            yield StoredTask(f"{part.name}:{index}", keys.task, store_keys)


class StoreRow(TypedDict):
    """The size of a store of a stream application, over all its tasks."""

    store: str
    keys: int | None
    memory_bytes: int
    estimated: bool


async def measure_applications(
    engine: Engine, descriptions: Mapping[str, bytes], request: ReportRequest, notes: list[str], *, sees_cluster: bool
) -> list[Part]:
    """Return a part for each store of each stream application. Append to `notes` if one cannot be measured.

    Hidden applications are only measured if the reader may describe the cluster.
    """
    parts = []
    for name, description_json in descriptions.items():
        if not (sees_cluster or request.sees_group(name)):
            continue
        try:
            rows = await measure_stores(engine, read_application(name, description_json))
        except KafkaError as error:
            reason = error.message if request.sees_group(name) else ""
            notes.append(f"Some state of streams is not measured. {reason}")
        else:
            parts += [Part("state", name, row["memory_bytes"], row["estimated"], row["store"]) for row in rows]
    return parts


async def measure_stores(engine: Engine, application: Application) -> list[StoreRow]:
    """Measure each store of a stream application, over all tasks. Raises `KafkaError` if Redis refuses MEMORY USAGE.

    The last row is `OUTBOX`, without `keys`: the positions of the tasks, and the outputs that they have not delivered.
    """
    storage = engine.storage
    prefix = engine.settings.key_prefix
    sizes_by_store: defaultdict[str, list[StoreSize]] = defaultdict(list)
    outbox_sizes: list[StoreSize] = []
    for subtopology in application.parts:
        task_keys = [
            TaskKeys(prefix, application.id, subtopology.name, partition) for partition in range(subtopology.partitions)
        ]
        for store in subtopology.stores:
            sizes = sizes_by_store[store]
            for keys in task_keys:
                sizes.append(await measure_store(storage, keys, store, subtopology.stores))
        outbox_sizes.append(await measure(storage, "HLEN", [keys.task for keys in task_keys]))
        outbox_sizes.append(await measure(storage, "LLEN", [keys.outbox for keys in task_keys]))
    rows = [_build_store_row(store, sum_sizes(sizes)) for store, sizes in sizes_by_store.items()]
    rows.append(_build_store_row(OUTBOX, sum_sizes(outbox_sizes)))
    return rows


def _build_store_row(store: str, size: StoreSize) -> StoreRow:
    return {
        "store": store,
        "keys": None if store == OUTBOX else size.entries,
        "memory_bytes": size.nbytes,
        "estimated": size.estimated,
    }
