"""A partition has the same offsets as in Kafka, whatever gaps there are."""

from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.features.mirror.partition_copy import PartitionCopy
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, iter_records, read_header
from tests.support.errors import raises_code
from tests.support.servers import Server

FAR = 5_000_000_000
"""More than a batch can skip."""


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        yield engine


async def offsets(engine: Engine, topic: Topic, first: int) -> list[int]:
    """The offsets of all records from `first` on."""
    found = []
    while True:
        [result] = await engine.log.read([Read(topic, 0, first, 1 << 20)], max_bytes=1 << 20)
        assert isinstance(result, ReadResult)
        if not result.batches:
            return found
        for stored in result.batches:
            if not read_header(stored.batch).control:
                found += [record.offset for record in iter_records(stored.batch)]  # they were sent with their offsets
            first = stored.next_offset


async def test_a_log_can_begin_and_continue_far_away(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1, {"mirror.source": "kafka:9092 id"})
    copy = PartitionCopy(engine, topic, 0)
    await copy.claim()
    await copy.store((), FAR)
    assert copy.position == FAR
    wanted = [FAR + 3, FAR + 4, 2 * FAR, 3 * FAR]
    await copy.store([Record(offset, 1_700_000_000_000, None, b"v" * 300_000) for offset in wanted], 3 * FAR + 10)
    assert copy.position == 3 * FAR + 10
    assert await offsets(engine, topic, FAR) == wanted
    [counted] = await engine.status.count_records([(topic, 0, FAR, copy.position)])
    assert counted and counted.records == len(wanted), "fillers are no records"


async def test_only_the_newest_claim_can_append(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1, {"mirror.source": "kafka:9092 id"})
    old = PartitionCopy(engine, topic, 0)
    new = PartitionCopy(engine, topic, 0)
    await old.claim()
    await old.store([Record(0, 1, None, b"a")])
    await new.claim()
    with raises_code(ErrorCode.INVALID_PRODUCER_EPOCH):
        await old.store([Record(1, 1, None, b"b")])
    with pytest.raises(KafkaError, match="another mirror"):
        await old.claim()
    await new.store([Record(1, 1, None, b"b")])
    assert await offsets(engine, topic, 0) == [0, 1]
