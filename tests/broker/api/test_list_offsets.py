"""ListOffsets: special timestamps, timestamps inside batches, and errors."""

from pathlib import Path
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.list_offsets import API
from tests.broker.api.calls import put
from tests.support.servers import Server
from tests.support.tiered import TIERED, copy, tiered_engine
from tests.support.tiered import put as put_many
from tests.support.worker import DirectWorker, a_batch, only

pytestmark = pytest.mark.slow

Topic = API.request.struct("topics")
Partition = API.request.struct("topics.partitions")
START_MS = 1_700_000_000_000


async def ask(
    worker: DirectWorker, version: int, timestamp: int, current: int = -1, topic: str = "orders", index: int = 0
) -> Any:
    wanted = Partition(partition_index=index, timestamp=timestamp, current_leader_epoch=current)
    response = await worker.send(API, version, replica_id=-1, topics=[Topic(name=topic, partitions=[wanted])])
    return only(response, "topics", "partitions")


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_latest_is_the_offset_after_the_last_record(worker: DirectWorker, version: int) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a"))
    await put(worker, a_batch(b"b", b"c", b"d"))
    response = await ask(worker, version, -1)
    assert (response.error_code, response.offset, response.timestamp) == (ErrorCode.NONE, 4, -1)
    assert (response.leader_epoch > 0) == (version >= 4)


@pytest.mark.parametrize(("timestamp", "version"), [(-2, 1), (-4, 8)])
async def test_earliest_is_the_log_start_offset(worker: DirectWorker, timestamp: int, version: int) -> None:
    topic = await worker.topic()
    assert (await ask(worker, version, timestamp)).offset == 0
    for _ in range(3):
        await put(worker, a_batch(b"a", b"b"))
    assert await worker.engine.log.trim([(topic, 0, 4)]) == [4]
    response = await ask(worker, version, timestamp)
    assert (response.offset, response.leader_epoch) == (4, -1)


async def test_a_timestamp_returns_a_record_inside_a_batch(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a", b"b", b"c", timestamp=START_MS, step=10, codec="zstd"))
    await put(worker, a_batch(b"d", b"e", timestamp=START_MS + 100, step=10))
    for wanted, offset, found in [(0, 0, 0), (1, 1, 10), (10, 1, 10), (15, 2, 20), (21, 3, 100), (105, 4, 110)]:
        response = await ask(worker, 5, START_MS + wanted)
        assert (response.offset, response.timestamp) == (offset, START_MS + found)
        assert response.leader_epoch > 0


async def test_a_timestamp_after_all_records_has_no_offset(worker: DirectWorker) -> None:
    await worker.topic()
    assert (await ask(worker, 5, START_MS)).offset == -1
    await put(worker, a_batch(b"a", timestamp=START_MS))
    response = await ask(worker, 5, START_MS + 1)
    assert (response.error_code, response.offset, response.timestamp) == (ErrorCode.NONE, -1, -1)


async def test_the_maximum_timestamp_returns_the_record_inside_its_batch(worker: DirectWorker) -> None:
    await worker.topic()
    assert (await ask(worker, 7, -3)).offset == -1
    await put(worker, a_batch(b"a", b"b", b"c", timestamp=START_MS, step=-10))
    response = await ask(worker, 7, -3)
    assert (response.offset, response.timestamp) == (0, START_MS)
    await put(worker, a_batch(b"d", b"e", timestamp=START_MS + 5, step=5))
    response = await ask(worker, 11, -3)
    assert (response.offset, response.timestamp) == (4, START_MS + 10)


@pytest.mark.parametrize(("timestamp", "version"), [(-5, 9), (-6, 11)])
async def test_other_topics_have_nothing_in_the_bucket(worker: DirectWorker, timestamp: int, version: int) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a"))
    response = await ask(worker, version, timestamp)
    assert (response.error_code, response.offset, response.timestamp) == (ErrorCode.NONE, -1, -1)


async def test_the_offsets_of_a_tiered_topic(valkey: Server, tmp_path: Path) -> None:
    """Apache Kafka 4.4 returns the same, with two exceptions: the leader epoch of -2, and -5 after the last step.

    There, it returns the last offset that it has copied, although the record is deleted.
    """
    async with tiered_engine(valkey.unix_url, tmp_path) as engine:
        worker = DirectWorker(engine, engine.settings)

        async def offsets() -> list[int]:
            """The offsets of -2, -4, -5 and -6. Each must have a leader epoch if it exists."""
            found = [await ask(worker, 11, timestamp) for timestamp in (-2, -4, -5, -6)]
            assert all((each.leader_epoch > 0) == (each.offset >= 0) for each in found[1:])
            return [each.offset for each in found]

        topic = await engine.topics.create("orders", configs=TIERED)
        assert await offsets() == [0, 0, -1, -1]
        await put_many(engine, topic, 20)
        assert await offsets() == [0, 0, -1, 0]
        await copy(engine, topic)
        await put_many(engine, topic, 1)
        assert await offsets() == [0, 0, 39, 40]
        await engine.topics.configure("orders", {"local.retention.ms": "1"})
        topic = engine.topics.all()["orders"]
        await copy(engine, topic)
        assert await offsets() == [0, 42, 41, -1]
        await engine.log.trim([(topic, 0, 10)])
        await put_many(engine, topic, 5)
        assert await offsets() == [10, 42, 41, 42]
        await engine.log.trim([(topic, 0, 46)])
        assert await offsets() == [46, 46, -1, 46]


@pytest.mark.parametrize(("timestamp", "version"), [(-3, 6), (-4, 7), (-5, 8), (-6, 10), (-7, 11)])
async def test_a_special_timestamp_is_unsupported_in_older_versions(
    worker: DirectWorker, timestamp: int, version: int
) -> None:
    await worker.topic()
    assert (await ask(worker, version, timestamp)).error_code == ErrorCode.UNSUPPORTED_VERSION


async def test_an_old_leader_epoch_is_fenced_and_a_newer_one_unknown(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a"))
    epoch = (await ask(worker, 4, -1)).leader_epoch
    assert (await ask(worker, 4, -1, current=epoch)).error_code == ErrorCode.NONE
    for timestamp in (-1, -2, START_MS):
        fenced = await ask(worker, 4, timestamp, current=epoch - 1)
        assert (fenced.error_code, fenced.offset) == (ErrorCode.FENCED_LEADER_EPOCH, -1)
        assert (await ask(worker, 4, timestamp, current=epoch + 1)).error_code == ErrorCode.UNKNOWN_LEADER_EPOCH


async def test_unknown_partitions_do_not_affect_the_others(worker: DirectWorker) -> None:
    await worker.topic()
    wanted = [Partition(partition_index=index, timestamp=-1) for index in (0, 1, -1)]
    response = await worker.send(API, 5, topics=[Topic("orders", wanted), Topic("missing", wanted)])
    unknown = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert [part.error_code for part in response.topics[0].partitions] == [0, unknown, unknown]
    assert [part.error_code for part in response.topics[1].partitions] == [unknown] * 3


async def test_a_partition_that_occurs_twice_is_rejected(worker: DirectWorker) -> None:
    await worker.topic(partitions=2)
    wanted = [Partition(partition_index=index, timestamp=-1) for index in (0, 1, 0)]
    response = await worker.send(API, 5, topics=[Topic("orders", wanted), Topic("missing", wanted)])
    errors = [[part.error_code for part in topic.partitions] for topic in response.topics]
    twice = ErrorCode.INVALID_REQUEST
    assert errors == [[twice, ErrorCode.NONE, twice], [twice, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, twice]]
