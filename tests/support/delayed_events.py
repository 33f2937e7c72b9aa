"""Sends delayed events through an engine, and reads those that have arrived."""

import secrets
import time
from collections.abc import Iterable
from typing import Any

from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine
from redbroker.engine.log.delayed_events import DelayedEvent
from redbroker.engine.log.log import Read
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import build_batch, is_control, iter_records
from tests.support.waiting import until

HOUR_MS = 3_600_000


def an_event(value: int, delay_ms: int = 0, *, due_ms: int = 0) -> DelayedEvent:
    timestamp_ms = due_ms or int(time.time() * 1000) + delay_ms
    return DelayedEvent(due_ms, delay_ms, build_batch([(0, timestamp_ms, b"key", b"%d" % value, ())]))


async def store(
    engine: Engine, topic: Topic, events: Iterable[DelayedEvent], partition: int = 0, **options: Any
) -> None:
    """Store events with one call, by default as a new sender."""
    defaults = {"sender": secrets.randbits(63), "number": 1, "acks": -1, "timeout_ms": 5_000}
    await engine.delayed_events.store(topic, partition, list(events), **defaults | options)


async def read_values(engine: Engine, topic: Topic, partition: int = 0) -> list[int]:
    [bounds] = await engine.log.bounds([(topic, partition)])
    read = Read(topic, partition, value_or_raise(bounds).log_start_offset, 1 << 30)
    [reply] = await engine.log.read([read], max_bytes=1 << 30)
    result = value_or_raise(reply)
    batches = [stored.batch for stored in result.batches if not is_control(stored.batch)]
    return [int(record.value) for batch in batches for record in iter_records(batch)]


async def wait_for_values(engine: Engine, topic: Topic, values: Iterable[int], partition: int = 0) -> None:
    """Wait until a partition has as many records as `values`, and compare them."""
    expected = list(values)

    async def have_arrived() -> bool:
        return len(await read_values(engine, topic, partition)) >= len(expected)

    await until(have_arrived, timeout_s=8)  # less than the time after which a mover asks by itself
    assert await read_values(engine, topic, partition) == expected


async def count_waiting(engine: Engine, topic: Topic) -> int:
    summaries = await engine.delayed_events.summarize(topic)
    return sum(summary.count for summary in summaries)
