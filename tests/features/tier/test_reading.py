"""A worker reads ahead, shares what it reads, and never returns records of an earlier leader epoch."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Read, ReadResult
from redbroker.features.tier import relay
from redbroker.features.tier.log_object import HEAD_START, DamagedObject
from redbroker.features.tier.reading import load_head
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records
from tests.support.servers import Server
from tests.support.slow_link import slow_link
from tests.support.tiered import LOCAL_NOTHING, copied_topic, copy, in_bucket, local_range, put, read_all, tiered_engine

pytestmark = pytest.mark.slow


class Slow:
    """Counts the requests to the bucket, and delays each."""

    def __init__(self, engine: Engine, delay_s: float = 0.0) -> None:
        assert engine.part(WorkerTier).bucket is not None
        self._get = engine.part(WorkerTier).bucket.get
        self._delay_s = delay_s
        engine.part(WorkerTier).bucket.get = self.get  # type: ignore[method-assign]
        self.requests = 0
        self.now = 0
        self.most = 0

    async def get(self, path: str, start: int, end: int) -> memoryview:
        self.now = self.now + 1
        self.requests = self.requests + 1
        self.most = max(self.most, self.now)
        try:
            await asyncio.sleep(self._delay_s)
            return await self._get(path, start, end)
        finally:
            self.now -= 1


async def test_small_objects_need_one_request_each_and_are_loaded_ahead(engine: Engine) -> None:
    topic = await copied_topic(engine, 100)
    objects = engine.part(WorkerTier).stats.copied_objects
    slow = Slow(engine, 0.01)
    assert await read_all(engine, topic) == list(range(200))
    assert slow.requests == objects
    assert slow.most >= 4


async def test_many_readers_share_a_request(engine: Engine) -> None:
    topic = await copied_topic(engine, 20)
    slow = Slow(engine, 0.05)
    reads = [engine.log.read([Read(topic, 0, offset, 1)], max_bytes=1) for offset in (0, 0, 1, 2, 3, 3)]
    results = [result for [result] in await asyncio.gather(*reads)]
    assert all(isinstance(result, ReadResult) and result.batches for result in results)
    assert slow.requests == 1


async def test_a_damaged_object_is_an_error_and_not_wrong_records(engine: Engine, tmp_path: Path) -> None:
    topic = await copied_topic(engine, 10)
    [path] = [each for each in (tmp_path / "bucket").rglob("0000000000000000-*") if each.is_file()][:1]
    data = bytearray(path.read_bytes())
    data[-100] ^= 1
    path.write_bytes(data)
    [result] = await engine.log.read([Read(topic, 0, 0, 1_000)], max_bytes=1_000)
    assert isinstance(result, KafkaError)
    assert result.code is ErrorCode.KAFKA_STORAGE_ERROR
    assert "damaged" in result.message


async def test_after_redis_has_lost_records_the_new_ones_at_their_offsets_are_returned(engine: Engine) -> None:
    """As after a restart without the last second: the end of the log, and the objects of it, are gone in Redis."""
    topic = await copied_topic(engine, 20)
    keys = engine.log.partitions.get(topic, 0).keys
    saved = {key: await engine.storage.call(key, "DUMP", key) for key in (keys.state, keys.objects, keys.epochs)}
    await put(engine, topic, 20)
    await copy(engine, topic)
    assert await read_all(engine, topic) == list(range(80)), "this worker knows all objects now"

    for key, value in saved.items():
        await engine.storage.call(key, "RESTORE", key, 0, value, "REPLACE")
    await engine.storage.call(keys.log, "UNLINK", keys.log)
    await engine.storage.call(keys.state, "HSET", keys.state, "rid", "another one")
    records = [Record(i, 5_000, b"k", b"%d new" % (1_000 + i) + bytes(900), []) for i in range(40)]
    await engine.log.append([Append.of(topic, 0, build_batch(records))], acks=1, timeout_ms=1_000)
    await copy(engine, topic)
    assert await local_range(engine, topic) == (0, 80, 80)
    assert await read_all(engine, topic) == [*range(40), *range(1_000, 1_040)]


async def test_a_large_batch_reaches_an_app_in_pieces(engine: Engine, valkey: Any) -> None:
    topic = await engine.topics.create("t", configs={**LOCAL_NOTHING, "max.message.bytes": "8000000"})
    value = bytes(range(256)) * 20_000
    await engine.log.append(
        [Append.of(topic, 0, build_batch([Record(0, 1_000, b"k", value, [])]))], acks=1, timeout_ms=5_000
    )
    await asyncio.sleep(0.1)
    await copy(engine, topic)
    assert (await local_range(engine, topic))[1] == 1
    async with open_engine(engine.settings.model_copy(update={"storage_url": valkey.url, "tier_url": None})) as app:
        [result] = await app.log.read([Read(topic, 0, 0, 1_000)], max_bytes=1_000)
        assert isinstance(result, ReadResult)
        assert [record.value for record in iter_records(result.batches[0].batch)] == [value]


async def test_redis_keeps_the_connection_of_an_app_with_a_slow_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "ASK_AGAIN_S", 0.05)  # as if the link was slower
    offsets = range(0, 40, 2)
    with Server("--client-output-buffer-limit", "pubsub 8mb 0 0") as valkey:
        async with tiered_engine(valkey.url, tmp_path) as engine:
            topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
            await put(engine, topic, len(offsets) + 1, size=400_000)
            await copy(engine, topic)
            async with slow_link(valkey, 20_000_000) as url, open_engine(Settings(storage_url=url)) as app:
                reads = [app.log.read([Read(topic, 0, offset, 1_000)], max_bytes=1_000) for offset in offsets]
                results = [result for [result] in await asyncio.gather(*reads)]
                assert [result.batches[0].base_offset for result in results] == list(offsets)
        assert valkey.info("client_output_buffer_limit_disconnections") == "0"


async def test_an_app_gets_an_error_if_no_worker_can_read_the_bucket(engine: Engine, valkey: Any) -> None:
    topic = await copied_topic(engine, 20)
    await engine.workers.deregister()
    async with open_engine(engine.settings.model_copy(update={"storage_url": valkey.url, "tier_url": None})) as app:
        [result] = await asyncio.wait_for(app.log.read([Read(topic, 0, 0, 1_000)], max_bytes=1_000), 5)
        assert isinstance(result, KafkaError)
        assert "start a worker with the setting tier_url" in result.message


async def test_an_app_gets_an_error_if_redis_delivers_no_messages(
    engine: Engine, valkey: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await copied_topic(engine, 20)
    monkeypatch.setattr(relay, "ASK_AGAIN_S", 0.05)
    monkeypatch.setattr(relay, "DRAIN_S_MAX", 0.2)
    monkeypatch.setattr(relay.RelayedTier, "_handle_response", lambda self, message: None)
    async with open_engine(engine.settings.model_copy(update={"storage_url": valkey.url, "tier_url": None})) as app:
        [result] = await asyncio.wait_for(app.log.read([Read(topic, 0, 0, 1_000)], max_bytes=1_000), 30)
        assert isinstance(result, KafkaError)
        assert "Redis has delivered no message" in result.message


async def test_a_long_head_needs_a_second_read_and_must_be_complete(engine: Engine) -> None:
    await copied_topic(engine, 30)
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None
    path = f"{engine.cluster_id}/log/{(await in_bucket(engine))[0]}"
    head, _ = await load_head(bucket.get, path, 1_000)
    head_after_two_reads, _ = await load_head(bucket.get, path, HEAD_START.size)
    assert head_after_two_reads == head

    async def get_cut_off(path: str, start: int, _: int) -> memoryview:
        return await bucket.get(path, start, HEAD_START.size)

    with pytest.raises(DamagedObject, match="it ends in its head"):
        await load_head(get_cut_off, path, 1_000)
