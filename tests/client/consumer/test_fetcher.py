"""Fetching: buffer sizes, missing partitions, and truncated logs."""

import asyncio
import contextlib
import itertools
import random
import time
from typing import Any
from unittest import mock
from unittest.mock import MagicMock

import pytest

from redbroker import Connection, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.consumer.fetcher import Fetcher
from redbroker.client.consumer.partition_state import PartitionState
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.fetches import LogFetches
from redbroker.engine.log.log import Log, ReadResult
from tests.support.reading import FIRST, append, orders, reader, values
from tests.support.repetitions import quick_and_long
from tests.support.slow_storage import SlowStorage
from tests.support.transactions import begun
from tests.support.truncation import save_log, start_epoch, truncate_log
from tests.support.waiting import until


def test_a_buffer_is_filled_again_when_it_is_half_empty() -> None:
    partitions = [TopicPartition("orders", number) for number in range(4)]
    states = {each: PartitionState(each, None) for each in partitions}
    unused: Any = None
    fetcher = Fetcher(MagicMock(), ConsumerConfig(prefetch_bytes=400), states, unused, unused, count_truncation=unused)
    assert fetcher.partition_bytes == 100
    woken: list[int] = []
    fetcher.wakeup.wake = lambda: woken.append(1)  # type: ignore[method-assign]
    first = states[FIRST]
    for before, after, times in ((100, 60, 0), (60, 49, 1), (49, 10, 1), (100, 0, 2)):
        first.buffered_bytes = after
        fetcher.on_taken(first, before)
        assert len(woken) == times


async def test_a_seek_before_the_topic_exists(connection: Connection) -> None:
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        await consumer.seek(FIRST, 1)
        await until(lambda: consumer.health().last_error is not None)
        assert "does not exist (yet)" in str(consumer.health().last_error)
        topic = await orders(connection)
        await append(connection, topic, b"a", b"b")
        assert await values(consumer, 1) == [b"b"]


async def test_a_consumer_that_waits_for_a_transaction_explains_it(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("redbroker.client.consumer.fetcher.EXPLAIN_AFTER_S", 0.2)
    await orders(connection, b"a", b"b")
    producer = await begun(connection)
    await producer.commit_offset("billing", Commit("orders", 0, 1))
    async with reader(connection, "orders", group_id="billing") as consumer:
        await until(lambda: "waiting for the end of a transaction" in caplog.text)
        assert "redbroker transaction list" in str(consumer.health().last_error)
        await producer.end()
        assert await values(consumer, 1) == [b"b"]
    assert caplog.text.count("waiting for the end of a transaction") == 1


async def test_records_fetched_before_a_seek_are_discarded(connection: Connection) -> None:
    await orders(connection, *(b"%d" % number for number in range(50)))
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        for offset in range(50):
            for _ in range(offset % 7):
                await asyncio.sleep(0)
            await consumer.seek(FIRST, offset)
            assert await values(consumer, 1) == [b"%d" % offset]


@pytest.mark.parametrize("seeks", [False, True])
async def test_a_published_batch_is_polled_unless_the_position_has_changed(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, seeks: bool
) -> None:
    if connection.engine.is_remote:
        pytest.skip("only Redis publishes batches")
    await orders(connection, b"old")
    published_values = []
    wait = LogFetches.wait

    async def seek_during_wait(fetches: LogFetches, reads: Any, timeout_s: float, take: Any) -> None:
        def seek_and_take(index: int, result: ReadResult) -> bool:
            published_values.append(result)
            if seeks and len(published_values) == 1:
                consumer._partitions[FIRST].seek(0)  # as a truncation does, without waking the fetcher
            return take(index, result)

        await wait(fetches, reads, timeout_s, seek_and_take)

    monkeypatch.setattr(LogFetches, "wait", seek_during_wait)
    async with reader(connection, "orders") as consumer, Producer(connection.settings.storage_url) as producer:
        assert await values(consumer, 1) == [b"old"]
        expected = [b"old"] if seeks else []
        while not published_values:  # the first batches may come before the subscription
            expected.append(b"%d" % len(expected))
            await producer.send("orders", expected[-1], partition=0)
            await until(lambda: consumer._partitions[FIRST].fetch_offset == len(expected) + (not seeks))
        assert await values(consumer, len(expected)) == expected


async def test_auto_offset_reset_by_duration(connection: Connection) -> None:
    topic = await orders(connection, partitions=2)
    now_ms = int(time.time() * 1000)
    for hours, value in ((48, b"old"), (23, b"a"), (1, b"b")):
        await append(connection, topic, value, at_ms=now_ms - hours * 3_600_000)
    await append(connection, topic, b"old", partition=1, at_ms=now_ms - 48 * 3_600_000)
    async with reader(connection, "orders", auto_offset_reset="by_duration:P1D") as consumer:
        assert await values(consumer, 2) == [b"a", b"b"]
        assert await consumer.position(TopicPartition("orders", 1)) == 1  # no record is young enough, so it is the end
        await connection.engine.log.trim([(topic, 0, 1)])
        await consumer.seek(FIRST, 0)
        assert await values(consumer, 2) == [b"a", b"b"]


async def test_reads_use_the_current_configs_of_the_topic(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The high watermark depends on min.insync.replicas."""
    topic = await orders(connection, b"a")
    log = connection.engine.log
    read = mock.AsyncMock(wraps=log.read)
    monkeypatch.setattr(log, "read", read)
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        assert await values(consumer, 1) == [b"a"]
        changed = await connection.engine.topics.configure("orders", {"min.insync.replicas": "1"})
        await append(connection, topic, b"b")
        assert await values(consumer, 1) == [b"b"]
        [last] = read.call_args.args[0]
        assert last.topic is changed


async def test_a_position_after_the_end_is_kept_if_the_log_grows_meanwhile(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await orders(connection, b"a", b"b")
    log = connection.engine.log

    async def bounds(partitions: Any, **how: Any) -> Any:
        monkeypatch.undo()
        await append(connection, topic, b"c", b"d")
        return await log.bounds(partitions, **how)

    async with reader(connection) as consumer:
        monkeypatch.setattr(log, "bounds", bounds)
        consumer.assign([FIRST])
        await consumer.seek(FIRST, 3)
        assert await values(consumer, 1) == [b"d"]


async def test_decoded_records_are_fetched_again_after_a_truncation(
    connection: Connection,
) -> None:
    topic = await orders(connection, b"a", b"b")
    await save_log(connection.engine.storage, FIRST)
    await append(connection, topic, b"c", b"d")
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        state = consumer._partitions[FIRST]
        await until(lambda: state.fetch_offset == 4)
        assert (await anext(consumer)).value == b"a"
        await truncate_log(connection.engine.storage, FIRST)
        await append(connection, topic, b"e", b"f", b"g")
        await until(lambda: state.leader_epoch > 1)
        assert [(await anext(consumer)).value for _ in range(4)] == [b"b", b"e", b"f", b"g"]


@pytest.mark.parametrize("meanwhile", ["Redis is unreachable", "the caller pauses"])
async def test_a_failed_truncation_check_is_repeated(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    topic = await orders(connection, b"a", b"b")
    log = connection.engine.log
    await save_log(connection.engine.storage, FIRST)
    await append(connection, topic, b"c", b"d")
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        assert await values(consumer, 4) == [b"a", b"b", b"c", b"d"]

        async def epoch_end(wants: Any, **how: Any) -> Any:
            monkeypatch.undo()
            if meanwhile == "Redis is unreachable":
                return [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is unreachable.")] * len(wants)
            consumer.pause(FIRST)
            consumer.resume(FIRST)
            return await log.epoch_end(wants, **how)

        monkeypatch.setattr(log, "epoch_end", epoch_end)
        await truncate_log(connection.engine.storage, FIRST)
        await append(connection, topic, b"e", b"f", b"g")
        assert await values(consumer, 3) == [b"e", b"f", b"g"]


@pytest.mark.slow
@pytest.mark.parametrize("seconds", quick_and_long(1.5, 5))
async def test_consumers_read_the_whole_log_despite_truncations(connection: Connection, seconds: float) -> None:
    """Consumers poll one or many records, pause and are slow, while logs are truncated or get new leader epochs."""
    chance = random.Random(1)
    engine = connection.engine
    changing = True
    reading = True
    partitions = [TopicPartition("orders", number) for number in range(4)]
    topic = await engine.topics.create("orders", len(partitions), {"retention.ms": "-1"})
    slow: Any = SlowStorage(engine.storage, chance)
    engine.log = Log(slow, engine.notifications, engine.settings)
    sent = itertools.count()

    async def pause(most_s: float) -> None:
        await asyncio.sleep(chance.random() * most_s)

    async def produce() -> None:
        while changing:
            values = [b"%d" % next(sent) for _ in range(chance.randint(1, 4))]
            await append(connection, topic, *values, partition=chance.randrange(len(partitions)))
            await pause(0.004)

    async def fail_over() -> None:
        while changing:
            await start_epoch(engine.storage, chance.choice(partitions[2:]))
            await pause(0.1)

    async def cut() -> None:
        while changing:
            partition = chance.choice(partitions[:2])
            await save_log(engine.storage, partition)
            await pause(0.2)
            await truncate_log(engine.storage, partition)
            await pause(0.2)

    async def consume(read: dict[tuple[int, int], Any]) -> None:
        """Store the last record read at each offset."""
        quiet = 0
        async with reader(connection, prefetch_bytes=chance.choice((2_000, 20_000, 1 << 20))) as consumer:
            consumer.assign(partitions)
            while quiet < 100:  # until 2 s after the last change
                some = []
                if chance.random() < 0.5:
                    some = await consumer.getmany(chance.choice((1, 7, 500)), timeout_ms=20)
                else:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(0.02):
                            for _ in range(chance.choice((3, 30, 300))):
                                some.append(await anext(consumer))
                                await pause(0.02 if chance.random() < 0.05 else 0)
                for each in some:
                    assert each.offset == 0 or (each.partition, each.offset - 1) in read, "records were skipped"
                    read[each.partition, each.offset] = each.value
                quiet = 0 if some or reading else quiet + 1
                if chance.random() < 0.1:
                    partition = chance.choice(partitions)
                    consumer.pause(partition)
                    await pause(0.02)
                    consumer.resume(partition)

    reads: list[dict[tuple[int, int], Any]] = [{} for _ in range(6)]
    changes = [asyncio.create_task(each) for each in (produce(), produce(), fail_over(), cut())]
    consumers = [asyncio.create_task(consume(read)) for read in reads]
    await asyncio.wait([*changes, *consumers], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    changing = False
    await asyncio.gather(*changes)
    for partition in partitions:
        await append(connection, topic, b"the end", partition=partition.partition)
    reading = False
    await asyncio.gather(*consumers)
    stored: dict[tuple[int, int], Any] = {}
    async with reader(connection) as consumer:
        consumer.assign(partitions)
        ends = await consumer.end_offsets()
        while len(stored) < sum(ends.values()):
            stored |= {(each.partition, each.offset): each.value for each in await consumer.getmany()}
    for read in reads:
        assert {key: read.get(key) for key in stored} == stored
    await engine.log.close()
    await slow.close()


async def test_a_new_member_detects_a_truncation_after_redis_errors(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await orders(connection, b"a", b"b")
    log = connection.engine.log
    await save_log(connection.engine.storage, FIRST)
    await append(connection, topic, b"c", b"d")
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert await values(consumer, 4) == [b"a", b"b", b"c", b"d"]
        await consumer.commit()
    await truncate_log(connection.engine.storage, FIRST)
    await append(connection, topic, b"e", b"f", b"g")

    failed = [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis does not respond.")]
    replies = itertools.chain([failed, failed], itertools.repeat(mock.DEFAULT))
    monkeypatch.setattr(log, "epoch_end", mock.AsyncMock(wraps=log.epoch_end, side_effect=replies))
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert await values(consumer, 3) == [b"e", b"f", b"g"]


async def test_a_partition_whose_position_is_not_found_does_not_delay_others(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await orders(connection, b"a", partitions=2)
    await append(connection, topic, b"b", partition=1)
    bounds = connection.engine.log.bounds
    responding = False

    async def fail_for_one(partitions: Any, **how: Any) -> list[Any]:
        if partitions[0][1] == 0 and not responding:
            return [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis does not respond.")]
        return list(await bounds(partitions, **how))

    monkeypatch.setattr(connection.engine.log, "bounds", fail_for_one)
    async with reader(connection, "orders") as consumer:
        assert await values(consumer, 1) == [b"b"]
        responding = True
        assert await values(consumer, 1) == [b"a"]


@pytest.mark.virtual_time
async def test_a_position_after_the_end_is_logged_and_reset(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await orders(connection, partitions=1)
    await append(connection, topic, b"a", b"b")
    async with reader(connection, "orders") as consumer:
        assert await values(consumer, 2) == [b"a", b"b"]
        await consumer.seek(FIRST, 9)
        assert await values(consumer, 2) == [b"a", b"b"]
    assert "its position 9 is after the high watermark 2" in caplog.text
