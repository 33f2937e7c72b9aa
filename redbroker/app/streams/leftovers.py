"""Looks at what the version before has left in Redis, before another one starts: waiting records, and stored values."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic_core import from_json

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.engine.groups.maintenance import require_empty
from redbroker.engine.keys import TaskKeys
from redbroker.streams.continuation import refused
from redbroker.streams.query import Found, Query
from redbroker.streams.topology import StoreFormat
from redbroker.streams.values.serdes import BYTES, Serde
from redbroker.streams.values.stored_fields import ChangedClass
from redbroker.streams.values.windowed_key import without_type

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.streams.description import Application, SubtopologyDescription
    from redbroker.streams.topology import Topology


POLLS = 50
POLL_S = 0.1
"""How long running processes get for the records that are on their way."""
SAMPLES = 100


async def check_empty(engine: Engine, before: Application, name: str, needs_stop: bool) -> None:
    """Raise if records wait in an internal topic. `needs_stop`: or if processes run that can send more."""
    problem = f"its internal topic {name} is removed or gets other records"
    is_running = False
    try:
        await require_empty(engine.groups, engine.settings, before.id)
    except KafkaError as error:
        if error.code is not ErrorCode.NON_EMPTY_GROUP:
            raise
        is_running = True
    if is_running and needs_stop:
        raise refused(before.id, f"{problem}, and the version before still runs", "stop its processes first, or ")
    if (topic := await engine.topics.find(name)) is None:
        return
    bounds = list(map(raised, await engine.log.bounds([(topic, number) for number in range(topic.partitions)])))
    call = engine.storage.call
    unsent = 0
    for part in before.parts:
        if name in part.topics:
            readers = _tasks(engine, before, part)
        if not is_running and any(each.topic == name and each.parents for each in part.operations):
            unsent += sum([await call(each.outbox, "LLEN", each.outbox) for each in _tasks(engine, before, part)])
    for _ in range(POLLS if is_running else 1):
        offsets = await asyncio.gather(*(call(each.task, "HGET", each.task, f"in {name}") for each in readers))
        count = unsent + sum(
            max(0, each.log_end_offset - max(each.log_start_offset, int(offset or 0)))
            for each, offset in zip(bounds, offsets, strict=False)
        )
        if not count:
            return
        await asyncio.sleep(POLL_S * is_running)
    raise refused(
        before.id,
        f"{problem}, while {count} records wait in it",
        f"run the version before until it has no lag, or drop them with `redbroker topic delete {name}`, or ",
    )


class Sample(NamedTuple):
    """One store, for a query."""

    call: Callable[..., Awaitable[Any]]
    found: Found

    async def find(self, name: str) -> Found:
        return self.found


async def check_samples(engine: Engine, topology: Topology, before: Application, now: Application) -> None:
    """Read some entries of each store. Raises if they do not fit their classes any more."""
    for node in topology.nodes:
        form = node.format if node.joined_key is None else StoreFormat(node.joined_key, BYTES, "windows")
        for name in node.stores[:1] if node.joined_key is None else node.stores[1:]:
            if form is None or (part := before.part_of(now.stored_as()[name])) is None:
                continue
            keys = _same_keys(form.key, name)
            found = Found(form.kind, keys, form.value, int, _tasks(engine, now, part))
            count = 0
            async for _ in Query(partial(Sample, engine.storage.call, found), name).items():
                if (count := count + 1) == SAMPLES:
                    break


def _same_keys(keys: Serde, store: str) -> Serde:
    """A serde that raises if a stored key of a class would not be found again. A join also has other fields."""

    def decode(data: bytes | None) -> None:
        plain = None
        with suppress(ValueError):
            plain = from_json(without_type(data) or b"")
        if isinstance(plain, dict | list) and keys.encode(keys.decode(data)) != data:
            raise ChangedClass(
                f"The class of the keys in the store {store!r} has other fields, so its state would not be found",
                "keep the class as it was",
            )

    return Serde(keys.encode, decode)


def _tasks(engine: Engine, app: Application, part: SubtopologyDescription) -> list[TaskKeys]:
    prefix = engine.settings.key_prefix
    stored_as = app.stored_as()
    return [TaskKeys(prefix, app.id, part.name, number, stored_as) for number in range(part.partitions)]
