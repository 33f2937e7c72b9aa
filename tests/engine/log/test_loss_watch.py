"""Each loss of records that a process or a commit can know of is reported, and nothing else is."""

import asyncio
import random
import time
from collections.abc import Iterator

import pytest

from redbroker import Connection
from redbroker.admin.doctor.lost_records import find_losses
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.health.losses import Loss
from redbroker.engine.interface import require_redis
from redbroker.engine.log.reading import Read
from tests.support.reading import FIRST, append, orders
from tests.support.servers import Server
from tests.support.truncation import save_log, start_epoch, truncate_log
from tests.support.waiting import until

LONG_S = 60


@pytest.fixture
def server() -> Iterator[Server]:
    """A server that stores its data only at SAVE."""
    with Server() as server:
        yield server


async def read_losses(connection: Connection) -> list[Loss]:
    log = require_redis(connection.engine).log
    await log.loss_watch.finish(LONG_S)
    return await log.losses.read()


def count_by_offset(losses: list[Loss]) -> dict[int, int]:
    return {loss.offset: loss.records for loss in losses}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_the_report_has_what_a_list_of_records_has_lost(valkey: Server, seed: int) -> None:
    draw = random.Random(seed)
    expected: dict[int, int] = {}
    length = saved_length = 0
    async with Connection(valkey.url) as writer, Connection(valkey.url) as reader:
        storage = require_redis(writer.engine).storage
        topic = await orders(writer)
        await save_log(storage, FIRST)
        for step in draw.choices(["append", "save", "truncate", "failover"], weights=[4, 1, 2, 2], k=25):
            if step == "append":
                count = draw.randint(1, 5)
                await append(writer, topic, *[b"tea"] * count)
                length += count
            elif step == "save":
                await save_log(storage, FIRST)
                saved_length = length
            elif step == "failover":
                await start_epoch(storage, FIRST)
            else:
                await truncate_log(storage, FIRST)
                if length > saved_length:
                    expected[saved_length] = max(expected.get(saved_length, 0), length - saved_length)
                length = saved_length
            if draw.random() < 0.5:  # a second process that has seen less must not add to the count
                await reader.engine.log.bounds([(topic, 0)])
                await read_losses(reader)
            await writer.engine.log.bounds([(topic, 0)])
            assert count_by_offset(await read_losses(writer)) == expected, step


@pytest.mark.parametrize("has_all", [False, True], ids=["older snapshot", "clean restart"])
async def test_a_producer_reports_what_a_restart_has_lost(server: Server, has_all: bool) -> None:
    async with Connection(server.url) as connection:
        topic = await orders(connection, b"a", b"b")
        server.command("SAVE")
        await append(connection, topic, b"c", b"d", b"e")
        if has_all:
            server.command("SAVE")
        killed_ms = int(time.time()) * 1000
        await asyncio.to_thread(server.restart)
        await append(connection, topic, *[b"new"] * 9)
    async with Connection(server.url) as later:  # the producer has stored its report although it has ended at once
        losses = await read_losses(later)
    assert [loss[:4] for loss in losses] == ([] if has_all else [("orders", 0, 2, 3)])
    assert all(killed_ms <= loss.time_ms <= time.time() * 1000 for loss in losses)


@pytest.mark.parametrize("has_snapshot", [False, True], ids=["empty", "snapshot before the topic"])
async def test_a_topic_that_a_restart_has_lost_is_reported_and_a_deleted_one_is_not(
    server: Server, has_snapshot: bool
) -> None:
    async with Connection(server.url) as connection:
        topics = require_redis(connection.engine).topics
        deleted = await topics.create("deleted", 1)
        await append(connection, deleted, b"a")
        await topics.delete("deleted")
        await topics.create("other", 1)
        if has_snapshot:
            server.command("SAVE")
        await orders(connection, b"a", b"b", partitions=2)
        await topics.reload()
        await asyncio.to_thread(server.restart)
        await until(lambda: topics.get("orders") is None)
        assert [loss[:4] for loss in await read_losses(connection)] == [("orders", 0, 0, 2)]


async def commit(connection: Connection, group: str, offset: int) -> None:
    assert await connection.engine.offsets.commit(group, [Commit(*FIRST, offset, leader_epoch=1)]) == [None]


async def test_a_commit_shows_a_loss_that_no_running_process_has_seen(valkey: Server) -> None:
    async with Connection(valkey.url) as earlier:
        storage = require_redis(earlier.engine).storage
        topic = await orders(earlier, b"a")
        await save_log(storage, FIRST)
        await append(earlier, topic, b"b", b"c", b"d")
        await commit(earlier, "behind", 1)
        await commit(earlier, "billing", 3)
    async with Connection(valkey.url) as later:
        engine = require_redis(later.engine)
        await truncate_log(engine.storage, FIRST)
        await asyncio.sleep(1)  # leader epochs have the time in seconds
        await append(later, topic, *[b"new"] * 9)
        assert count_by_offset(await find_losses(engine)) == {1: 2}


async def test_a_commit_with_an_outdated_epoch_is_no_loss(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        engine = require_redis(connection.engine)
        topic = await orders(connection, b"a")
        await start_epoch(engine.storage, FIRST)
        await append(connection, topic, b"b")
        await commit(connection, "billing", 2)
        assert await find_losses(engine) == []


async def test_a_commit_reports_its_loss_only_once(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    async with Connection(valkey.url) as earlier:
        storage = require_redis(earlier.engine).storage
        topic = await orders(earlier, b"a")
        await save_log(storage, FIRST)
        await append(earlier, topic, b"b")
        await commit(earlier, "billing", 2)
    async with Connection(valkey.url) as later:
        engine = require_redis(later.engine)
        await truncate_log(engine.storage, FIRST)
        await asyncio.sleep(1)  # leader epochs have the time in seconds
        await append(later, topic, b"new")
        assert count_by_offset(await find_losses(engine)) == {1: 1}
        async with Connection(valkey.url) as another:
            assert count_by_offset(await find_losses(require_redis(another.engine))) == {1: 1}
        valkey.command("DEL", "rb:{meta}:losses")  # a restart can lose the report, too
        await start_epoch(engine.storage, FIRST)
        await append(later, topic, b"after a restart that has kept all records")
        await read_losses(later)
    assert caplog.text.count("Redis has lost") == 1


@pytest.mark.parametrize(("explained_by", "expected"), [("", {1: 2}), ("start", {}), ("cleaned", {})])
async def test_a_log_without_its_last_records_is_reported_unless_they_were_deleted_or_compacted(
    valkey: Server, explained_by: str, expected: dict[int, int], caplog: pytest.LogCaptureFixture
) -> None:
    async with Connection(valkey.url) as connection:
        topic = await orders(connection, b"a")
        await append(connection, topic, b"b", b"c")
        valkey.command("XDEL", "rb:{orders:0}:log", "1-1", "1-2")
        if explained_by:
            valkey.command("HSET", "rb:{orders:0}:state", explained_by, 3)
        await start_epoch(require_redis(connection.engine).storage, FIRST)
        await append(connection, topic, b"new")
        assert count_by_offset(await read_losses(connection)) == expected
    assert ("Redis has lost at least 2 offsets" in caplog.text) == bool(expected)


async def test_a_failover_without_the_table_of_epochs_hides_no_record(valkey: Server) -> None:
    async with Connection(valkey.url) as writer:
        topic = await orders(writer, b"a")
        valkey.commands(("DEL", "rb:{orders:0}:epochs"), ("HSET", "rb:{orders:0}:state", "rid", "former master"))
        await append(writer, topic, b"new")
        assert not await read_losses(writer)
    async with Connection(valkey.url) as reader:
        [result] = await reader.engine.log.read([Read(topic, 0, 0, 1_000)], max_bytes=1_000)
        assert [batch.base_offset for batch in result.batches] == [0, 1]
