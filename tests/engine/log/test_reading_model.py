"""Compares what consumers with read_committed receive with a simple model, after random transactions.

The log is also trimmed, compacted, and gets new leader epochs. Keys are unique, so a compaction removes only what
aborted transactions have left.
"""

import asyncio
import uuid
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.engine.janitor import aborted
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.log import reading
from redbroker.engine.log.log import Append, Appended, Bounds, Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.repetitions import quick_and_long
from tests.support.truncation import start_epoch

pytestmark = pytest.mark.slow

STEPS = ["write"] * 5 + ["commit", "abort", "abort", "produce", "compact", "read", "read", "trim", "start_epoch"]
SHARES = [0, 0, 0, 0.1, 0.3, 0.6, 1]


@pytest.mark.parametrize("examples", quick_and_long(12, 60))
def test_consumers_receive_exactly_the_committed_records(
    valkey: Any, examples: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "ABORTED_MAX", 2)
    monkeypatch.setattr(aborted, "PAGE", 2)
    monkeypatch.setattr(aborted, "LOADED_MAX", 2)
    config = Settings(storage_url=valkey.url, compaction_cpu_share=1)
    with asyncio.Runner() as runner:
        storage = runner.run(RedisStorage.open(config, EXTENSIONS))

        async def agrees(steps: list[tuple[str, int, int]]) -> None:
            notifications = RedisNotifications(storage, config)
            model = Model(storage, Log(storage, notifications, config))
            await model.log.open_partitions(model.topic)
            for step, number, size in steps:
                await getattr(model, step)(number, size)
                await model.check_bounds()
            for share in range(4):
                await model.read(share, 1)
            await model.log.close()
            await notifications.close()

        @settings(max_examples=examples, deadline=None, suppress_health_check=list(HealthCheck))
        @given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 6), st.integers(0, 3)), min_size=20))
        def run(steps: list[tuple[str, int, int]]) -> None:
            runner.run(agrees(steps))

        run()
        runner.run(storage.close())


class Model:
    """`records` has (offset, value, transaction or 0). `outcomes` has the transactions that were committed."""

    def __init__(self, storage: RedisStorage, log: Log) -> None:
        self.storage = storage
        self.log = log
        self.topic = Topic(f"t{uuid.uuid4().hex}", uuid.uuid4(), 1, {"cleanup.policy": "compact"}, 1)
        self.producers = [LogWriter(log, self.topic, each) for each in (1, 2, 2**62 + 1)]
        self.records: list[tuple[int, bytes, int]] = []
        self.committed = {0}
        self.first: dict[int, int] = {}  # the first offset of each open transaction
        self.start = 0
        self.next = 0

    def rows(self, count: int) -> list[tuple[bytes, bytes]]:
        return [(b"%d" % (self.next + i), b"value %d" % (self.next + i)) for i in range(count)]

    def stored(self, base_offset: int, rows: list[tuple[bytes, bytes]], transaction: int) -> None:
        assert base_offset == self.next
        self.records += [(self.next + i, value, transaction) for i, (_, value) in enumerate(rows)]
        self.next += len(rows)

    async def produce(self, number: int, size: int) -> None:
        rows = self.rows(1 + size)
        batch = build_batch([Record(i, 1000, key, value, []) for i, (key, value) in enumerate(rows)])
        [result] = await self.log.append([Append.of(self.topic, 0, batch)], acks=1, timeout_ms=1000)
        assert isinstance(result, Appended)
        self.stored(result.base_offset, rows, 0)

    async def write(self, number: int, size: int) -> None:
        producer = self.producers[number % 3]
        rows = self.rows(1 + size)
        offset = await producer.write(*rows, size=100 * size)
        self.first.setdefault(producer.number, offset)
        self.stored(offset, rows, producer.number)

    async def end(self, number: int, *, commit: bool) -> None:
        writing = [each for each in self.producers if each.number]
        if writing:
            producer = writing[number % len(writing)]
            del self.first[producer.number]
            if commit:
                self.committed.add(producer.number)
            assert await producer.end(commit=commit) == self.next
            self.next += 1

    async def commit(self, number: int, size: int) -> None:
        await self.end(number, commit=True)

    async def abort(self, number: int, size: int) -> None:
        await self.end(number, commit=False)

    async def trim(self, number: int, size: int) -> None:
        before = self.start + int((self.next - self.start) * SHARES[number])
        await self.log.trim([(self.topic, 0, before)])
        self.start = before

    async def compact(self, number: int, size: int) -> None:
        partition = self.log.partitions.get(self.topic, 0)
        stats = JanitorStats()
        await Compaction(self.storage, self.log.partitions, partition, self.storage.settings, stats).run()
        assert not stats.leases_lost

    async def start_epoch(self, number: int, size: int) -> None:
        await self.log.bounds([(self.topic, 0)])
        await start_epoch(self.storage, self.log.partitions.get(self.topic, 0).name)

    async def read(self, number: int, size: int) -> None:
        offset = self.start + int((self.next - self.start) * SHARES[number])
        assert await read_committed(self.log, self.topic, offset, [1, 300, 1_000, 1 << 20][size]) == [
            (each, value)
            for each, value, transaction in self.records
            if offset <= each < self.last_stable_offset and transaction in self.committed
        ]

    @property
    def last_stable_offset(self) -> int:
        return max(self.start, min(self.first.values(), default=self.next))

    async def check_bounds(self) -> None:
        [bounds] = await self.log.bounds([(self.topic, 0)])
        assert isinstance(bounds, Bounds)
        assert (bounds.log_start_offset, bounds.high_watermark) == (self.start, self.next)
        assert bounds.last_stable_offset == self.last_stable_offset
