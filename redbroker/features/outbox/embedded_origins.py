"""Finds out which rows are meant for the embedded storage of a process without a storage address.

Such a process may be a service, or a script whose address was forgotten. The storage remembers the difference
in the hash `MetaKeys.outbox_marks`:

marks         a JSON list of the last storage ids with which it was used. A new host name or folder changes the id
topic:NAME    1 if this topic had events of an outbox before it had this field, else 0. They came from rows without
              an origin. It is stored before a relay sends there, because a record does not show the origin of its row
"""

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.app.sending.forwarded_ids import HEADER
from redbroker.base.errors import value_or_raise
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.log import Read
from redbroker.features.outbox.origins import NO_STORAGE_ID, make_storage_id
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

STORAGE_IDS_MAX = 16
SEARCHED_RECORDS = 1_000
SEARCHED_BYTES = 1 << 20
"""How much of the end of each partition is searched for an event of an outbox."""


async def load_embedded_storage_ids(engine: Engine, topic_names: Iterable[str]) -> set[str]:
    """Return the storage ids whose rows are meant for this storage. Call it before sending any.

    They include `NO_STORAGE_ID` if one of the topics has got rows without an origin. Raises `KafkaError`.
    """
    storage_ids = set(await _remember_storage_id(engine))
    for name in list(topic_names):
        if await _has_events_without_origin(engine, name):
            storage_ids.add(NO_STORAGE_ID)
    return storage_ids


async def _remember_storage_id(engine: Engine) -> list[str]:
    """Add the storage id of this process to those of the storage, and return them all."""
    key = MetaKeys(engine.settings.key_prefix).outbox_marks
    storage_ids: list[str] = json.loads(await engine.storage.call(key, "HGET", key, "marks") or "[]")
    storage_id = make_storage_id(engine.settings)
    if storage_id not in storage_ids:
        storage_ids = [*storage_ids, storage_id][-STORAGE_IDS_MAX:]
        await engine.storage.call(key, "HSET", key, "marks", json.dumps(storage_ids))
    return storage_ids


async def _has_events_without_origin(engine: Engine, topic_name: str) -> bool:
    """Return whether the topic had events of an outbox when this was first asked."""
    key = MetaKeys(engine.settings.key_prefix).outbox_marks
    field = f"topic:{topic_name}"
    if not await engine.storage.call(key, "HEXISTS", key, field):
        topic = await engine.topics.find(topic_name)
        has_events = topic is not None and await _has_recent_events(engine, topic)
        await engine.storage.call(key, "HSETNX", key, field, "1" if has_events else "0")
    return bool(await engine.storage.call(key, "HGET", key, field) == b"1")


async def _has_recent_events(engine: Engine, topic: Topic) -> bool:
    """Return whether one of the last records of a partition has come from an outbox."""
    all_bounds = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
    for partition, bounds_or_error in enumerate(all_bounds):
        bounds = value_or_raise(bounds_or_error)
        offset = max(bounds.log_start_offset, bounds.high_watermark - SEARCHED_RECORDS)
        [result] = await engine.log.read([Read(topic, partition, offset, SEARCHED_BYTES)], max_bytes=SEARCHED_BYTES)
        for stored in value_or_raise(result).batches:
            if any(HEADER in dict(record.headers) for record in iter_records(stored.batch)):
                return True
    return False
