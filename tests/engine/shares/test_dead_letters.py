"""Records that a share group could not handle are copied to its dead-letter topic."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.dead_letters import DeadLetters
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records
from tests.engine.shares.members import GROUP, SETTINGS, SHORT_LOCKS, Member, put
from tests.support.servers import Server
from tests.support.waiting import until

ENABLED = {"errors.deadletterqueue.group.enable": "true"}


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    settings = SETTINGS | {"group_share_dlq_topic": "dlq.jobs", "group_share_delivery_count_limit": 2}
    async with open_engine(Settings(storage_url=valkey.url, **settings)) as engine:
        yield engine


async def reject_all(engine: Engine, topic: Topic, count: int, size: int = 1) -> Member:
    """A member that rejects `count` records, and then asks for more."""
    records = [Record(index, 1000, b"k%d" % index, b"%0*d" % (size, index)) for index in range(count)]
    for record in records:
        entry = Append.of(topic, 0, build_batch([record._replace(offset=0)]))
        assert not isinstance((await engine.log.append([entry], acks=-1, timeout_ms=5000))[0], KafkaError)
    ann = Member(engine, topic)
    await ann.read(count, max_bytes=1 << 24)
    await ann.say("reject", 0, count - 1)
    await ann.read(count)
    return ann


async def letters(engine: Engine, count: int) -> list[Record]:
    """The records of the dead-letter topic, when there are `count`."""
    found: list[Record] = []
    async with asyncio.timeout(10):
        while len(found) < count:
            found = []
            if dlq := await engine.topics.find("dlq.jobs"):
                results = await engine.log.read(
                    [Read(dlq, number, 0, 1 << 24) for number in range(dlq.partitions)], max_bytes=1 << 24
                )
                for result in results:
                    assert not isinstance(result, KafkaError)
                    found += [record for stored in result.batches for record in iter_records(stored.batch)]
            await asyncio.sleep(0.02)
    return found


async def in_flight(engine: Engine, topic: Topic) -> int:
    return (await engine.shares.of(topic, 0, GROUP).describe()).in_flight


async def until_finished(engine: Engine, topic: Topic) -> None:
    async with asyncio.timeout(10):
        while await in_flight(engine, topic):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@pytest.mark.parametrize("with_records", [False, True])
async def test_a_letter_says_where_its_record_is(engine: Engine, topic: Topic, with_records: bool) -> None:
    await engine.topics.create("dlq.jobs", 1, ENABLED)
    copied = "true" if with_records else "false"
    await engine.topics.configs.change_group(GROUP, {"errors.deadletterqueue.copy.record.enable": copied})
    await reject_all(engine, topic, 3)
    first, _, last = await letters(engine, 3)
    assert dict(first.headers) == {
        "__dlq.errors.topic": b"jobs",
        "__dlq.errors.partition": b"0",
        "__dlq.errors.offset": b"0",
        "__dlq.errors.group": GROUP.encode(),
        "__dlq.errors.delivery.count": b"1",
        "__dlq.errors.message": b"Offset rejected by client.",
    }
    assert (last.key, last.value) == ((b"k2", b"2") if with_records else (None, None))
    await until_finished(engine, topic)


async def test_records_without_attempts_left_have_letters(engine: Engine, topic: Topic) -> None:
    await engine.topics.create("dlq.jobs", 1, ENABLED)
    await put(engine, topic, 1)
    ann = Member(engine, topic)
    for _ in range(2):
        assert await ann.next() == [1]
        await ann.say("release", 0)
    await ann.read()
    [letter] = await letters(engine, 1)
    assert dict(letter.headers)["__dlq.errors.message"] == b"Offset delivery count exceeded the threshold."
    await until_finished(engine, topic)


async def test_large_records_need_several_batches(engine: Engine, topic: Topic) -> None:
    await engine.topics.create("dlq.jobs", 1, ENABLED | {"max.message.bytes": "10000"})
    await engine.topics.configs.change_group(GROUP, {"errors.deadletterqueue.copy.record.enable": "true"})
    await reject_all(engine, topic, 20, size=2000)
    found = await letters(engine, 20)
    assert sorted(dict(each.headers)["__dlq.errors.offset"] for each in found) == sorted(b"%d" % n for n in range(20))


@pytest.mark.parametrize(
    ("configs", "reason"),
    [(None, "dlq.jobs does not exist"), ({}, "does not have errors.deadletterqueue.group.enable=true")],
)
async def test_without_a_usable_topic_records_are_finished(
    engine: Engine, topic: Topic, configs: Any, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    """As in Kafka: otherwise they would block the partition."""
    if configs is not None:
        await engine.topics.create("dlq.jobs", 1, configs)
    with caplog.at_level(logging.WARNING):
        await reject_all(engine, topic, 3)
        await until_finished(engine, topic)
    assert reason in caplog.text


@pytest.mark.virtual_time
async def test_letters_that_could_not_be_written_are_written_later(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await engine.topics.create("dlq.jobs", 1, ENABLED)
    append = engine.log.append

    async def full(*args: Any, **options: Any) -> Any:
        return [KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "Redis is full.")]

    await put(engine, topic, 1)
    ann = Member(engine, topic)
    await ann.read()
    ann.settings = engine.settings.model_copy(update=SHORT_LOCKS)
    await ann.say("reject", 0)
    monkeypatch.setattr(engine.log, "append", full)
    await ann.read()
    await until(lambda: "will be copied later" in caplog.text)
    assert await in_flight(engine, topic) == 1
    monkeypatch.setattr(engine.log, "append", append)
    waiting = asyncio.create_task(ann.next())  # meanwhile, the lock of the first attempt to copy it ends
    assert len(await letters(engine, 1)) == 1
    waiting.cancel()


@pytest.mark.virtual_time
async def test_only_a_record_that_retention_has_deleted_gets_a_dead_letter_without_its_value(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    await engine.topics.create("dlq.jobs", 1, ENABLED)
    await engine.topics.configs.change_group(GROUP, {"errors.deadletterqueue.copy.record.enable": "true"})
    read_records = DeadLetters._read_records

    async def trim_and_read(*arguments: Any) -> Any:
        await engine.log.trim([(topic, 0, 1)])
        return await read_records(*arguments)

    monkeypatch.setattr(DeadLetters, "_read_records", trim_and_read)
    await reject_all(engine, topic, 3)
    found = await letters(engine, 3)
    values = {dict(letter.headers)["__dlq.errors.offset"]: letter.value for letter in found}
    assert values == {b"0": None, b"1": b"1", b"2": b"2"}
