"""How many records are on their way from Redis at once. Each other command waits for them."""

import asyncio
from typing import Any

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.log import read_rounds
from redbroker.engine.log.log import Log, Read
from tests.engine.log.logs import a_batch, a_topic, get, log_at, put
from tests.support.failures import paused
from tests.support.servers import Server
from tests.support.waiting import until

MIB = 1 << 20
PARTITIONS = 12
TOPIC = a_topic(partitions=PARTITIONS)


async def read_all(log: Log, offset: int = 0) -> list[Any]:
    return await log.read([Read(TOPIC, number, offset, 2 * MIB) for number in range(PARTITIONS)], max_bytes=50 * MIB)


async def watched(log: Log, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Store 1 MiB and a small record in each partition. For each later XRANGE, the list gets how many are pending."""
    for number in range(PARTITIONS):
        await put(log, TOPIC, a_batch(128, size=MIB // 128), number)
        await put(log, TOPIC, a_batch(), number)
    await log.bounds([(TOPIC, number) for number in range(PARTITIONS)])
    entries = log.partitions.request_entries
    replies = []
    pending = []

    def counted(*words: Any, **options: Any) -> Any:
        replies.append(entries(*words, **options))
        pending.append(sum(not each.done() for each in replies))
        return replies[-1]

    monkeypatch.setattr(log.partitions, "request_entries", counted)
    monkeypatch.setattr(read_rounds, "TURN_S", 60)
    return pending


async def test_readers_that_catch_up_request_few_bytes_at_once(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    pending = await watched(log, monkeypatch)
    for results in await asyncio.gather(*(read_all(log) for _ in range(4))):
        assert [len(each.batches) for each in results] == [2] * PARTITIONS
    assert max(pending) == 8


async def test_readers_near_the_end_need_one_round_trip(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    pending = await watched(log, monkeypatch)
    await asyncio.gather(*(read_all(log, 128) for _ in range(4)))
    assert max(pending) == 4 * PARTITIONS


async def test_large_batches_leave_redis_only_once(valkey: Server) -> None:
    async with log_at(valkey) as log:
        for _ in range(4):
            await put(log, TOPIC, a_batch(size=900_000))
        before = int(valkey.info("total_net_output_bytes"))
        assert [(await get(log, TOPIC, offset)).more for offset in range(4)] == [True, True, True, False]
        assert 4 * 900_000 < int(valkey.info("total_net_output_bytes")) - before < 5 * 900_000


async def test_if_redis_hangs_parts_do_not_time_out_one_by_one(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async with log_at(valkey, storage_timeout_ms=1_500) as log:
        pending = await watched(log, monkeypatch)
        monkeypatch.setattr(read_rounds, "TURN_S", 0.01)
        with paused(valkey):
            reads = asyncio.gather(*(read_all(log) for _ in range(3)))
            await until(lambda: len(pending) >= 12)
            assert pending[11] == 12  # the third reader has no turn
            assert all(isinstance(each, KafkaError) and each.retriable for some in await reads for each in some)
        assert max(pending) > 12
