"""The lag of groups, with real records."""

import time

import pytest

from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.lag import GroupLag
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.settings.config import Settings
from tests.support.errors import code_of
from tests.support.failures import paused
from tests.support.log_transactions import LogWriter
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker import a_batch


async def write(engine: Engine, name: str, partition: int, records: int, ago_s: float = 60) -> None:
    topic = engine.topics.all()[name]
    batch = a_batch(*[b"v"] * records, timestamp=int((time.time() - ago_s) * 1000))
    [appended] = await engine.log.append([Append.of(topic, partition, batch)], acks=1, timeout_ms=5_000)
    assert not isinstance(appended, KafkaError)


def numbers(found: GroupLag | KafkaError) -> dict[TopicPartition, tuple[int, int, int]]:
    """Partition -> committed offset, high watermark, lag."""
    assert isinstance(found, GroupLag)
    rows = {}
    for at, lag in found.partitions.items():
        assert not isinstance(lag, KafkaError), lag
        rows[at] = (lag.committed.offset, lag.high_watermark, lag.records)
    return rows


async def check_positions(engine: Engine) -> None:
    await engine.topics.create("orders", 3)
    await engine.topics.create("others", 1)
    for partition, records in enumerate((5, 4, 0)):
        if records:
            await write(engine, "orders", partition, records)
    await write(engine, "orders", 0, 2, ago_s=30)
    await engine.offsets.commit("readers", [Commit("orders", 0, 5)])
    await engine.offsets.commit("done", [Commit("orders", 0, 7), Commit("orders", 1, 9)])

    readers, done, unknown = await engine.lags.read(["readers", "done", "unknown"])
    at = [TopicPartition("orders", number) for number in range(3)]
    assert numbers(readers) == {at[0]: (5, 7, 2), at[1]: (-1, 4, 4), at[2]: (-1, 0, 0)}
    assert numbers(done) == {
        at[0]: (7, 7, 0),
        at[1]: (9, 4, 0),
        at[2]: (-1, 0, 0),
    }  # committed after the high watermark: no lag
    assert unknown == GroupLag(None, {})
    assert isinstance(readers, GroupLag)
    ages = [lag.seconds for lag in readers.partitions.values() if not isinstance(lag, KafkaError)]
    assert 30 <= ages[0] < 50 and 60 <= ages[1] < 80 and ages[2] == 0

    await engine.log.trim([(engine.topics.all()["orders"], 1, 3)])
    [readers] = await engine.lags.read(["readers"])
    assert numbers(readers)[at[1]] == (-1, 4, 1)
    limited = await engine.lags.read(["readers", "done"], partitions_max=4)
    assert [len(numbers(each)) for each in limited] == [3, 1]


async def test_partitions_without_a_commit_count_from_the_log_start_offset(engine: Engine) -> None:
    await check_positions(engine)


async def test_the_engine_in_memory_returns_the_same() -> None:
    async with open_in_memory(Settings(), now_ms=lambda: int(time.time() * 1000)) as engine:
        await check_positions(engine)


async def test_records_after_the_high_watermark_are_no_lag() -> None:
    with Server() as master, Server("--replicaof", f"127.0.0.1 {master.port}") as replica:
        await until(lambda: "state=online" in master.info("slave0"))
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            await engine.topics.create("orders", 1)
            await write(engine, "orders", 0, 3)
            await engine.offsets.commit("readers", [Commit("orders", 0, 1)])
            [before] = await engine.lags.read(["readers"])
            with paused(replica):
                await write(engine, "orders", 0, 5)
                [after] = await engine.lags.read(["readers"])
    assert numbers(before) == numbers(after) == {TopicPartition("orders", 0): (1, 3, 2)}


async def test_an_invalid_name_is_an_error_of_that_group_only(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        invalid, unknown = await engine.lags.read(["", "unknown"])
    assert code_of(invalid) is ErrorCode.INVALID_GROUP_ID
    assert unknown == GroupLag(None, {})


@pytest.mark.parametrize("commits", [True, False])
async def test_a_group_that_has_read_everything_has_no_lag(engine: Engine, commits: bool) -> None:
    topic = await engine.topics.create("orders", 1)
    writer = LogWriter(engine.log, topic, 7)
    for commit in (True, commits):
        await writer.write((None, b"v"), (None, b"v"))
        await writer.end(commit=commit)
    for offset in (2, 3, 5):
        await engine.offsets.commit("readers", [Commit("orders", 0, offset)])
        [readers] = await engine.lags.read(["readers"])
        assert isinstance(readers, GroupLag)
        [lag] = readers.partitions.values()
        assert not isinstance(lag, KafkaError)
        left = 2 if commits and offset < 5 else 0
        assert (lag.records, lag.seconds > 0, lag.offsets) == (left, left > 0, 6 - offset)
