"""Redis has lost a key, for example by eviction: missing records and topics cause errors."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        yield engine


async def put(engine: Engine, topic: Topic) -> Any:
    batch = build_batch([Record(0, 1000, None, b"value", [])])
    [answer] = await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=1000)
    return answer.code if isinstance(answer, KafkaError) else answer


async def get(engine: Engine, topic: Topic, offset: int) -> Any:
    [result] = await engine.log.read([Read(topic, 0, offset, 1 << 20)], max_bytes=1 << 20)
    return result.code if isinstance(result, KafkaError) else result


async def filled(engine: Engine, count: int = 3) -> Topic:
    topic = await engine.topics.create("orders", 1)
    for _ in range(count):
        assert isinstance(await put(engine, topic), Appended)
    return topic


async def test_a_lost_log_is_an_error_until_it_is_trimmed(engine: Engine, valkey: Server) -> None:
    topic = await filled(engine)
    valkey.command("DEL", "rb:{orders:0}:log")
    assert await get(engine, topic, 0) is ErrorCode.CORRUPT_MESSAGE
    assert await put(engine, topic) is ErrorCode.KAFKA_STORAGE_ERROR
    assert valkey.command("EXISTS", "rb:{orders:0}:log") == 0
    assert (await get(engine, topic, 3)).high_watermark == 3  # readers at the end miss nothing
    assert await engine.log.trim([(topic, 0, -1)]) == [3]
    assert await get(engine, topic, 0) is ErrorCode.OFFSET_OUT_OF_RANGE
    assert (await put(engine, topic)).base_offset == 3
    assert len((await get(engine, topic, 3)).batches) == 1


async def test_a_log_without_a_state_keeps_its_records(engine: Engine, valkey: Server) -> None:
    topic = await filled(engine)
    state = valkey.command("DUMP", "rb:{orders:0}:state")
    valkey.command("DEL", "rb:{orders:0}:state")
    assert await get(engine, topic, 0) is ErrorCode.CORRUPT_MESSAGE
    assert await put(engine, topic) is ErrorCode.CORRUPT_MESSAGE
    valkey.command("RESTORE", "rb:{orders:0}:state", 0, state)
    assert len((await get(engine, topic, 0)).batches) == 3


async def test_a_lost_table_of_leader_epochs_is_restored(engine: Engine, valkey: Server) -> None:
    topic = await filled(engine)
    epochs = "rb:{orders:0}:epochs"
    table = "rb:{orders:0}:state"
    for master in "ab":
        valkey.command("HSET", table, "rid", master * 40)  # as if another master had written
        assert isinstance(await put(engine, topic), Appended)
    before = valkey.command("ZRANGE", epochs, 0, -1, "WITHSCORES")
    assert len(before) == 6
    old = int(before[0])
    for use in (
        lambda engine: get(engine, topic, 1),
        lambda engine: engine.log.find_time([(topic, 0, 1000)]),
        lambda engine: engine.log.epoch_end([(topic, 0, old)]),
        lambda engine: engine.log.trim([(topic, 0, 2)]),
    ):
        valkey.command("DEL", epochs)
        async with open_engine(engine.settings) as other:
            answer = await use(other)
        assert not isinstance(answer[0] if isinstance(answer, list) else answer, KafkaError | ErrorCode)
        assert valkey.command("ZRANGE", epochs, 0, -1, "WITHSCORES") == before
    assert [each.base_offset for each in (await get(engine, topic, 2)).batches] == [2, 3, 4]


async def test_a_lost_list_of_topics_is_an_error(engine: Engine, valkey: Server) -> None:
    topic = await filled(engine)
    await engine.topics.configs.change_broker({"log.retention.ms": "1000000"})
    valkey.command("DEL", "rb:{meta}:topics")
    assert isinstance(await put(engine, topic), Appended)  # a process that knows the topics continues
    with pytest.raises(KafkaError, match="lost the list of topics"):
        await engine.topics.create("users", 1)
    with pytest.raises(KafkaError, match=r"lost the list of topics .* DEL 'rb:{meta}:versions'"):
        async with open_engine(engine.settings):
            pass
    valkey.command("DEL", "rb:{meta}:versions")
    async with open_engine(engine.settings) as other:
        assert not other.topics.all()


async def test_a_running_process_reports_that_the_list_of_topics_is_lost(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_engine(Settings(storage_url=valkey.url, metadata_refresh_ms=100)) as engine:
        topic = await filled(engine)
        valkey.command("DEL", "rb:{meta}:topics")
        await until(lambda: "lost the list of topics" in caplog.text)
        assert isinstance(await put(engine, topic), Appended)  # it continues with the topics it knows


async def test_a_list_whose_last_topic_was_deleted_is_empty(engine: Engine, valkey: Server) -> None:
    await filled(engine)
    await engine.topics.delete("orders")
    await engine.topics.configs.change_broker({"log.retention.ms": "1000000"})
    assert valkey.command("EXISTS", "rb:{meta}:topics") == 0
    async with open_engine(engine.settings) as other:
        assert not other.topics.all()
        await other.topics.create("orders", 1)


async def test_topics_that_one_master_has_lost_keep_their_records_on_others(engine: Engine, valkey: Server) -> None:
    topic = await filled(engine)
    await engine.topics.create("wide", 20)
    deleted = await engine.topics.create("deleted", 1)
    assert isinstance(await put(engine, deleted), Appended)
    await engine.topics.delete("deleted")
    valkey.command("DEL", *valkey.command("KEYS", "rb:{meta}:*"))  # as if they were on another master
    async with open_engine(engine.settings) as other:
        again = await other.topics.ensure("orders")
        assert again.id == topic.id
        assert (await put(other, again)).base_offset == 3
        assert len((await get(other, again, 0)).batches) == 4
        with pytest.raises(KafkaError, match="already exists"):
            await other.topics.create("orders")
        assert (await other.topics.ensure("deleted")).id != deleted.id
        assert (await other.topics.ensure("wide")).partitions == 20


async def test_a_topic_that_is_deleted_during_its_creation_is_not_lost(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await filled(engine)
    async with open_engine(engine.settings) as other:
        call = other.storage.call

        async def delayed(*command: Any, **options: Any) -> Any:
            if command[1] == "HEXISTS" and engine.topics.get("orders"):  # the log was found before
                await engine.topics.delete("orders")
            return await call(*command, **options)

        monkeypatch.setattr(other.storage, "call", delayed)
        assert (await other.topics.create("orders")).id != topic.id
