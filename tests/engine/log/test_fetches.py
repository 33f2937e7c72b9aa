"""A consumer that takes batches from notifications gets what a read from Redis returns."""

import asyncio
import random
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Appended, Log, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.storage import RedisStorage
from tests.engine.log.logs import a_batch, calls, log_at, log_on, put
from tests.support.log_transactions import LogWriter
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.truncation import start_epoch
from tests.support.waiting import until

MAX_BYTES = 1 << 20


class Reader:
    """Follows partition 0 as a consumer of the SDK does, in another process than the writer."""

    def __init__(self, log: Log, topic: Topic, *, committed: bool = True) -> None:
        self.log = log
        self.read = Read(topic, 0, 0, MAX_BYTES, committed=committed)
        self.fetches = log.create_fetches()
        self.channel = log.partitions.get(topic, 0).keys.tail
        self.last_result: Any = None

    async def fetch(self) -> Any:
        """Read once, and advance."""
        [result] = await self.fetches.read([self.read], MAX_BYTES)
        return self.advance(result)

    def advance(self, result: Any) -> Any:
        self.last_result = result
        if not isinstance(self.last_result, KafkaError) and self.last_result.batches:
            self.read = self.read._replace(offset=self.last_result.batches[-1].next_offset)
        return self.last_result

    async def catch_up(self) -> None:
        """Read until there are no more records, with an active subscription."""
        notifications = self.log._notifications
        notifications.watch(self.channel)
        await until(lambda: notifications.get_subscription(self.channel))
        while (await self.fetch()).batches:
            pass

    async def wait(self, reads: list[Any], timeout_s: float) -> dict[int, ReadResult]:
        """Wait once, and return the first published result of each read."""
        published = {}

        def take(index: int, result: ReadResult) -> bool:
            published[index] = result
            return False

        await self.fetches.wait(reads, timeout_s, take)
        return published

    async def fetch_after_wait(self) -> Any:
        """Read again, after all messages that Redis has published so far have arrived."""
        notifications = self.log._notifications
        later_channel = self.channel + b" later"  # its subscription is confirmed behind those messages
        notifications.watch(later_channel)
        await until(lambda: notifications.get_subscription(later_channel))
        notifications.release(later_channel)
        published = await self.wait([(self.read, self.last_result)], timeout_s=0.001)
        return self.advance(published[0]) if published else await self.fetch()


@pytest.fixture
async def reader(storage: RedisStorage, topic: Topic) -> AsyncIterator[Reader]:
    async with log_on(storage) as log:
        reader = Reader(log, topic)
        await reader.catch_up()
        yield reader


@pytest.mark.slow
@pytest.mark.parametrize("step_count", quick_and_long(150, 3_000))
@pytest.mark.parametrize("committed", [False, True])
async def test_each_result_is_that_of_a_read_from_redis(
    storage: RedisStorage, log: Log, topic: Topic, reader: Reader, committed: bool, step_count: int
) -> None:
    dice = random.Random(step_count + committed)
    reader.read = reader.read._replace(committed=committed)
    writer = LogWriter(log, topic, id=7)
    for _ in range(step_count):
        await reader.catch_up()
        read = reader.read
        step = dice.choice(["small"] * 5 + ["large", "transaction", "transaction", "trim", "failover"])
        if step == "transaction" and writer.number:
            await writer.end(commit=dice.random() < 0.5)
        elif step == "transaction":
            await writer.write((None, b"x"))
        elif step == "trim":
            await log.trim([(topic, 0, read.offset)])
        elif step == "failover":
            await start_epoch(storage, TopicPartition(topic.name, 0))
        await put(log, topic, a_batch(dice.randint(1, 3), size=3_000 if step == "large" else dice.randrange(50)))
        assert [await reader.fetch_after_wait()] == await log.read([read], max_bytes=MAX_BYTES), step


async def test_small_batches_need_no_request(valkey: Server, log: Log, topic: Topic, reader: Reader) -> None:
    await put(log, topic, a_batch())
    assert (await reader.fetch_after_wait()).batches  # until its notification arrives, the reader seems caught up
    await reader.catch_up()
    before = calls(valkey, "evalsha"), calls(valkey, "xrange")
    for _ in range(3):
        await put(log, topic, a_batch())
        assert (await reader.fetch_after_wait()).batches
        assert not (await reader.fetch()).batches
    assert (calls(valkey, "evalsha") - 3, calls(valkey, "xrange")) == before


async def test_one_wait_takes_small_batches_until_one_needs_a_read(log: Log, topic: Topic, reader: Reader) -> None:
    taken: list[ReadResult] = []

    def take(index: int, result: ReadResult) -> bool:
        taken.append(result)
        return True

    waiting = asyncio.create_task(reader.fetches.wait([(reader.read, reader.last_result)], 60, take))
    for count in range(1, 4):
        await put(log, topic, a_batch())
        await until(lambda count=count: len(taken) == count)
    [stored] = await log.read([reader.read], max_bytes=MAX_BYTES)
    assert [batch for result in taken for batch in result.batches] == stored.batches
    assert not waiting.done()
    await put(log, topic, a_batch(size=3_000))
    await until(waiting.done)
    assert len(taken) == 3


async def test_a_batch_is_offered_once_if_it_is_announced_twice(log: Log, topic: Topic, reader: Reader) -> None:
    """A process that has appended the batch itself learns of it from the reply, and from the notification."""
    notifications = reader.log._notifications
    await put(log, topic, a_batch())
    await until(lambda: notifications.get_batch(reader.channel))
    offered = []

    def take_and_end_wait(index: int, result: ReadResult) -> bool:
        offered.append(result)
        return False

    waiting = asyncio.create_task(reader.fetches.wait([(reader.read, reader.last_result)], 60, take_and_end_wait))
    await asyncio.sleep(0)
    for _ in range(2):
        notifications.advance(reader.channel, 1, notifications.get_counter(reader.channel))
    await waiting
    assert len(offered) == 1


async def test_no_batch_is_skipped_if_several_arrive(log: Log, topic: Topic, reader: Reader) -> None:
    for size in (10, 3_000, 10):
        await put(log, topic, a_batch(size=size))
    assert (await reader.fetch_after_wait()).batches[0].base_offset == 0


async def test_a_batch_of_a_new_topic_with_the_same_name_is_not_used(
    valkey: Server, log: Log, topic: Topic, reader: Reader
) -> None:
    await log.drop_partitions(topic)
    new_topic = Topic(topic.name, uuid4(), 1, {}, topic.created_ms + 1)
    await log.open_partitions(new_topic)
    state = log.partitions.get(new_topic, 0).keys.state
    valkey.command("HSET", state.decode(), "epoch", str(reader.last_result.leader_epoch))
    assert isinstance(await put(log, new_topic, a_batch()), Appended)
    assert (await reader.fetch_after_wait()).code is ErrorCode.UNKNOWN_TOPIC_ID


async def test_a_batch_of_another_database_is_not_used(valkey: Server, topic: Topic, reader: Reader) -> None:
    async with log_at(SimpleNamespace(url=f"{valkey.url}/1")) as other_log:
        assert isinstance(await put(other_log, topic, a_batch()), Appended)
    assert not (await reader.fetch_after_wait()).batches
    assert reader.log._notifications.get_batch(reader.channel) is None


async def test_a_reader_that_needs_replicas_takes_no_published_batch(
    storage: RedisStorage, log: Log, topic: Topic
) -> None:
    async with log_on(storage, copies=lambda topic, slot: 2) as replicated_log:
        reader = Reader(replicated_log, topic)
        await reader.catch_up()
        await put(log, topic, a_batch())  # this writer knows of no replica
        await until(lambda: replicated_log._notifications.get_batch(reader.channel))
        assert replicated_log.read_published(reader.read, reader.last_result) is None


@pytest.mark.parametrize("has_large_batch", [False, True])
async def test_a_wait_offers_the_published_batches_and_leaves_the_others_to_a_read(
    log: Log, topic: Topic, reader: Reader, has_large_batch: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.notifications.RETAINED_S", 600)
    notifications = reader.log._notifications
    other_channel = reader.log.partitions.get(topic, 1).keys.tail
    notifications.watch(other_channel)
    await until(lambda: notifications.get_subscription(other_channel))
    reads = [Read(topic, 1, 0, MAX_BYTES), reader.read]
    empty_results = await reader.fetches.read(reads, MAX_BYTES)
    if has_large_batch:
        await put(log, topic, a_batch(size=3_000), partition=1)
    await put(log, topic, a_batch())
    await until(lambda: notifications.get_batch(reader.channel))
    published = await reader.wait(list(zip(reads, empty_results, strict=True)), timeout_s=5)
    other, own = await log.read(reads, max_bytes=MAX_BYTES)
    assert published == {1: own}
    assert await reader.fetches.read(reads, MAX_BYTES) == [other, own]
