"""Looks at what the previous version has left in Redis, before a new one starts: waiting records, and stored values."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic_core import from_json

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.client.values.serdes import BYTES, Serde
from redbroker.client.values.windowed_key import remove_type_name
from redbroker.engine.groups.maintenance import require_empty
from redbroker.features.streams.plan.continuation import build_refusal
from redbroker.features.streams.plan.nodes import StoreFormat
from redbroker.features.streams.run.query import Query, StoreLocation
from redbroker.features.streams.state.values.stored_fields import ChangedClass
from redbroker.features.streams.storage.keys import TaskKeys

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.state.description import Application, SubtopologyDescription


POLLS = 50
POLL_S = 0.1
"""How long running processes get for the records that are on their way."""
SAMPLES = 100


async def check_topic_is_drained(engine: Engine, previous: Application, name: str, needs_stop: bool) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if records wait in the internal topic `name`, which the new version does not read.

    If processes of the `previous` version still run, they get a few seconds to process the records. With `needs_stop`,
    this raises as soon as such processes run, because they could send more records to the topic.
    """
    problem = f"its internal topic {name} is removed or gets other records"
    is_running = await _has_running_processes(engine, previous.id)
    if is_running and needs_stop:
        raise build_refusal(
            previous.id, f"{problem}, and the version before still runs", alternative="stop its processes first, or "
        )
    topic = await engine.topics.find(name)
    if topic is None:
        return
    results = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
    all_bounds = list(map(value_or_raise, results))
    call = engine.storage.call
    for part in previous.parts:
        if name in part.topics:  # one subtopology reads the topic, with a task for each partition
            readers = list_task_keys(engine, previous, part)
    unsent_count = 0 if is_running else await _count_unsent(engine, previous, name)
    for _ in range(POLLS if is_running else 1):
        # The field `in <topic>` of a task's hash has the offset up to which the task has processed the topic.
        offsets = await asyncio.gather(*(call(reader.task, "HGET", reader.task, f"in {name}") for reader in readers))
        ranges = [
            (topic, partition, max(bounds.log_start_offset, int(offset or 0)), bounds.log_end_offset)
            for partition, (bounds, offset) in enumerate(zip(all_bounds, offsets, strict=False))
        ]
        waiting_count = unsent_count + sum(await engine.status.count_or_bound_records(ranges))
        if not waiting_count:
            return
        await asyncio.sleep(POLL_S if is_running else 0)
    raise build_refusal(
        previous.id,
        f"{problem}, while {waiting_count:,} records wait in it",
        alternative=(
            f"run the version before until it has no lag, or drop them with `redbroker topic delete {name}`, or "
        ),
    )


async def _count_unsent(engine: Engine, application: Application, topic: str) -> int:
    """Count what waits in the outboxes of the tasks that send to `topic`: results that are stored, but not sent."""
    unsent_count = 0
    for part in application.parts:
        # An operation with a topic writes to it, unless it is a source. Only sources have no parents.
        is_sender = any(operation.topic == topic and operation.parents for operation in part.operations)
        if is_sender:
            for sender in list_task_keys(engine, application, part):
                unsent_count += await engine.storage.call(sender.outbox, "LLEN", sender.outbox)
    return unsent_count


async def _has_running_processes(engine: Engine, application_id: str) -> bool:
    """Return whether the consumer group of an application has members."""
    try:
        await require_empty(engine.groups, engine.settings, application_id)
    except KafkaError as error:
        if error.code is not ErrorCode.NON_EMPTY_GROUP:
            raise
        return True
    return False


class SingleStore(NamedTuple):
    """Lets a `Query` read one store whose location is known already."""

    call: Callable[..., Awaitable[Any]]
    location: StoreLocation

    async def find(self, name: str) -> StoreLocation:
        return self.location


async def check_samples(engine: Engine, plan: Plan, previous: Application, current: Application) -> None:
    """Decode up to `SAMPLES` entries of each store that the `previous` version has left.

    Raises ChangedClass if they do not fit their classes any more.
    """
    for node in plan.nodes:
        if node.joined_key is None:
            store_format = node.format
            names = node.stores[:1]  # the format describes the first store
        else:  # a join of streams: only the keys of its two sides are checked
            store_format = StoreFormat(node.joined_key, BYTES, "windows")
            names = node.stores[1:]
        if store_format is None:
            continue
        for name in names:
            part = previous.part_of(current.stored_as()[name])
            if part is None:
                continue
            location = StoreLocation(
                kind=store_format.kind,
                key=_make_key_checker(store_format.key, name),
                value=store_format.value,
                get_window_end=int,  # the ends do not matter here
                tasks=list_task_keys(engine, current, part),
            )
            sample_count = 0
            # Reading the entries decodes them, which raises if they do not fit.
            async for _ in Query(partial(SingleStore, engine.storage.call, location), name).items():
                sample_count += 1
                if sample_count == SAMPLES:
                    break


def _make_key_checker(keys: Serde, store: str) -> Serde:
    """Return a serde whose `decode` returns nothing, and only checks that a stored key can still be looked up.

    It raises ChangedClass if decoding and encoding the key gives other bytes: the key's class has changed, so lookups
    would miss the entry. Only JSON objects and arrays are checked, because the store of a join also has fields that are
    not keys.
    """

    def decode(data: bytes | None) -> None:
        parsed = None
        with suppress(ValueError):
            parsed = from_json(remove_type_name(data) or b"")
        if isinstance(parsed, dict | list) and keys.encode(keys.decode(data)) != data:
            raise ChangedClass(
                f"The class of the keys in the store {store!r} has other fields, so its state would not be found",
                "keep the class as it was",
            )

    return Serde(keys.encode, decode)


def list_task_keys(engine: Engine, app: Application, part: SubtopologyDescription) -> list[TaskKeys]:
    """Return the Redis keys of each task of a subtopology."""
    prefix = engine.settings.key_prefix
    stored_as = app.stored_as()
    return [TaskKeys(prefix, app.id, part.name, partition, stored_as) for partition in range(part.partitions)]
