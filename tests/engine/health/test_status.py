"""Records are counted as consumers receive them, also in logs with transactions."""

import random
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.health.status import RecordCount
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.engines import either_engine
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.repetitions import in_long
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.fixture(params=["valkey", *in_long("memory")])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with either_engine(request, lambda: 0) as engine:
        yield engine


async def plain(engine: Engine, topic: Topic, records: int) -> None:
    """Append a batch without a transaction."""
    batch = build_batch([Record(number, 1000, None, b"v") for number in range(records)])
    await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=1000)


@pytest.mark.parametrize("seed", range(4))
async def test_transactions_hide_offsets(engine: Engine, seed: int) -> None:
    choose = random.Random(seed)
    topic = await engine.topics.create("orders", 1)
    writers = [LogWriter(engine.log, topic, 100 + number) for number in range(3)]
    open_ones = set[LogWriter]()
    for _ in range(60):
        writer = choose.choice(writers)
        if writer in open_ones and choose.random() < 0.5:
            await writer.end(commit=choose.random() < 0.6)
            open_ones.remove(writer)
        elif choose.random() < 0.2:
            await plain(engine, topic, choose.randint(1, 3))
        else:
            await writer.write(*[(b"k", b"v")] * choose.randint(1, 3))
            open_ones.add(writer)
    for writer in open_ones:
        await writer.end(commit=True)
    received = [offset for offset, _ in await read_committed(engine.log, topic)]
    [bounds] = await engine.log.bounds([(topic, 0)])
    end = bounds.log_end_offset  # type: ignore[union-attr]
    spans = [(choose.randint(0, end), choose.randint(0, end)) for _ in range(30)] + [(0, end), (end - 1, end)]
    found = await engine.status.count_records([(topic, 0, first, last) for first, last in spans])
    expected = [len([offset for offset in received if first <= offset < last]) for first, last in spans]
    assert [each and each.records for each in found] == expected
    assert [each and each.first_ms for each in found] == [1000 if count else None for count in expected]


async def test_many_calls_count_a_long_log_and_few_count_the_rest_by_offsets(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        topic = await engine.topics.create("orders", 1)
        writer = LogWriter(engine.log, topic, 7)
        for _ in range(600):
            await writer.write((b"k", b"v"))
            await writer.end(commit=True)
        whole = [(topic, 0, 0, 1200)]
        assert await engine.status.count_records(whole) == [RecordCount(600, 1000)]
        assert await engine.status.count_records(whole, 1) == [RecordCount(250 + 700, 1000)]


@pytest.mark.parametrize("field", ["next", "epoch", "written"])
async def test_a_damaged_partition_is_an_error_for_no_other(valkey: Server, field: str) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        topic = await engine.topics.create("orders", 2)
        await plain(engine, topic, 3)
        valkey.command("HSET", "rb:{orders:1}:state", field, "damaged")
        whole, damaged = await engine.status.load_partitions([(topic, 0), (topic, 1)])
        assert (whole and whole.log_end_offset, damaged) == (3, None)
        bounds = await engine.log.bounds([(topic, 0), (topic, 1)])
        read = await engine.log.read([Read(topic, each, 0, 1_000) for each in (0, 1)], max_bytes=1_000)
        for first, second in (bounds, read):
            assert not isinstance(first, KafkaError)
            assert isinstance(second, KafkaError)
            assert "orders:1: the state of this log is damaged. fix: restore a backup" in second.message
