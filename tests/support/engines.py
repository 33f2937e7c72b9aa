"""Opens an engine, on a server or in memory, and reads what it has stored."""

import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.base.errors import value_or_raise
from redbroker.engine import Engine
from redbroker.engine.log.log import Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings


def engine_on(server: Any, **settings: Any) -> AbstractAsyncContextManager[Engine]:
    """An engine on anything that has a `url`: a server, a cluster, or voters."""
    return open_engine(Settings(storage_url=server.url, **settings))


def either_engine(
    request: pytest.FixtureRequest, now_ms: Callable[[], int] = lambda: int(time.time() * 1000), **settings: Any
) -> AbstractAsyncContextManager[Engine]:
    """For a fixture with `params=["memory", "valkey"]`. `now_ms` is the clock of the engine in memory."""
    if request.param == "memory":
        return open_in_memory(Settings(**settings), now_ms)
    return engine_on(request.getfixturevalue(request.param), **settings)


async def read_partition(engine: Engine, topic: Topic, partition: int = 0, *, committed: bool = False) -> ReadResult:
    """All batches from offset 0 on."""
    [result] = await engine.log.read([Read(topic, partition, 0, 1 << 30, committed=committed)], max_bytes=1 << 30)
    assert isinstance(result, ReadResult), result
    return result


async def records_in(engine: Engine, name: str) -> int:
    """How many offsets of a topic can be read, in all its partitions."""
    topic = engine.topics.all()[name]
    found = await engine.log.bounds([(topic, number) for number in range(topic.partitions)])
    return sum(each.high_watermark - each.log_start_offset for each in map(value_or_raise, found))


def ignore_memory_measurements(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the memory pressure that a test sets. Otherwise the next periodic measurement would replace it."""
    monkeypatch.setattr(engine.pressure, "_update_levels", lambda *arguments: None)
    monkeypatch.setattr(engine.pressure, "_update_excess", lambda *arguments: None)
