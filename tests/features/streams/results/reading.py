"""Reads the results of an app, in memory or on a server, in the form in which the model has them."""

import asyncio
import json
import re
from collections.abc import Coroutine, Iterable
from datetime import UTC, datetime
from typing import Any

from redbroker import RedBroker
from redbroker.engine.log.log import Read, ReadResult
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.reports import ApplicationSnapshot, snapshot
from redbroker.wire.records import iter_records
from tests.features.streams.results.model import format_key
from tests.support.virtual_time import VirtualLoop

Pair = tuple[str | None, Any]
START = datetime(2026, 1, 1, tzinfo=UTC)
START_MS = int(START.timestamp() * 1000)
ALL_BYTES = 1 << 30
ITERATION_S = 0.0003
"""Work takes about as long as in real time. Otherwise each backlog would be fetched before any wait has ended."""
WINDOW_BOUND = re.compile(r"(?<=[@/])\d+")


class Reader:
    """Reads topics and stores of a running app. The bounds of windows become times since `start_ms`."""

    def __init__(self, app: RedBroker, start_ms: int) -> None:
        self._app = app
        self._engine = app.connection.engine
        self._start_ms = start_ms

    async def read_stream(self, topic: str) -> list[Pair]:
        """Return key and value of all records of a topic, sorted."""
        return self._sort(await self._read_topic(topic))

    async def read_table(self, topic: str) -> list[Pair]:
        """Return the last value of each key of a topic, sorted, without the deleted keys."""
        last_values = dict(await self._read_topic(topic))
        return self._sort((key, value) for key, value in last_values.items() if value is not None)

    async def read_store(self, store: str) -> list[Pair]:
        """Return the rows of a store, sorted."""
        return self._sort([(format_key(key), value) async for key, value in self._app.query(store).items()])

    async def count_late(self) -> int:
        """Return how many records were late, as `redbroker streams describe` shows it."""
        state = await self._describe()
        return sum(row["late"] for row in state["dropped"])

    async def count_lag(self) -> int:
        """Return how many records are not processed, also in internal topics."""
        state = await self._describe()
        return state["lag"]

    async def _describe(self) -> ApplicationSnapshot:
        application = await load_application(self._engine, self._app.application_id)
        return await snapshot(self._engine, application)

    async def _read_topic(self, name: str) -> list[Pair]:
        topic = self._engine.topics.get(name)
        pairs = []
        for partition in range(0 if topic is None else topic.partitions):
            offset = 0
            while True:
                [result] = await self._engine.log.read([Read(topic, partition, offset, ALL_BYTES)], max_bytes=ALL_BYTES)
                assert isinstance(result, ReadResult), result
                if not result.batches:
                    break
                offset = result.batches[-1].next_offset
                for stored in result.batches:
                    pairs += [decode(record.key, record.value) for record in iter_records(stored.batch)]
        return pairs

    def _sort(self, pairs: Iterable[Pair]) -> list[Pair]:
        return sorted(((self._shift_window(key), value) for key, value in pairs), key=repr)

    def _shift_window(self, key: str | None) -> str | None:
        return key and WINDOW_BOUND.sub(lambda bound: str(int(bound[0]) - self._start_ms), key)


def decode(key: bytes | None, value: bytes | None) -> Pair:
    decoded_key = None if key is None else key.decode()
    decoded_value = None if value is None else json.loads(value)
    return decoded_key, decoded_value


def run_on_virtual_time[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a loop that never waits. So a busy machine does not change what happens."""
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(ITERATION_S)) as runner:
        return runner.run(work)
