"""A process counts each truncation that takes records that it has sent, and no failover that keeps them."""

import random
import re

import pytest

from redbroker import Admin, Connection, Producer
from redbroker.engine.interface import require_redis
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.appends import Appended
from redbroker.engine.log.written_partition import UNKNOWN_EPOCH, WrittenPartition
from tests.support.reading import FIRST, append, orders
from tests.support.servers import Server
from tests.support.truncation import save_log, start_epoch, truncate_log

STEPS = {"send": 4, "foreign": 2, "save": 2, "truncate": 2, "failover": 2}
"""The steps of a program, and how often each is drawn."""


@pytest.mark.parametrize("seed", range(8))
async def test_a_loss_is_counted_if_a_list_of_records_has_lost_an_own_one(valkey: Server, seed: int) -> None:
    draw = random.Random(seed)
    writers: list[str] = []  # of each record in the log
    saved_length = 0
    expected_count = 0
    async with Connection(valkey.url) as connection, Connection(valkey.url) as other, Producer(connection) as producer:
        storage = require_redis(other.engine).storage
        topic = await orders(other)
        await save_log(storage, FIRST)
        for step in draw.choices(list(STEPS), weights=list(STEPS.values()), k=25):
            if step == "send":
                await producer.send(topic.name, b"tea", partition=0)
                writers.append("own")
            elif step == "foreign":
                await append(other, topic, b"coffee")
                writers.append("other")
            elif step == "save":
                await save_log(storage, FIRST)
                saved_length = len(writers)
            elif step == "failover":
                await start_epoch(storage, FIRST)
            else:
                await truncate_log(storage, FIRST)
                if "own" in writers[saved_length:]:
                    expected_count += 1
                del writers[saved_length:]
            if step == "truncate" or draw.random() < 0.5:
                assert await connection.engine.lost_writes.check()
                assert connection.engine.lost_writes.counts[topic.name] == expected_count


def list_reported_ranges(caplog: pytest.LogCaptureFixture) -> list[range]:
    """Return the offsets that each error in the log names as lost."""
    matches = re.findall(r"removed the offsets (\d+) to (\d+)", caplog.text)
    return [range(int(first), int(last) + 1) for first, last in matches]


@pytest.mark.parametrize("seed", range(8))
async def test_each_of_several_losses_between_two_checks_is_reported(
    valkey: Server, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    draw = random.Random(seed)
    lost_ranges = []
    async with Connection(valkey.url) as connection, Producer(connection) as producer:
        storage = require_redis(connection.engine).storage
        topic = await orders(connection)
        await producer.send(topic.name, b"tea", partition=0)
        length = 1
        saved_length = 0
        for _ in range(5):
            if not saved_length or draw.random() < 0.5:
                await producer.send(topic.name, b"tea", partition=0)
                length += 1
                await save_log(storage, FIRST)
                saved_length = length
            for _ in range(draw.randint(1, 5)):
                await producer.send(topic.name, b"tea", partition=0)
                length += 1
            await truncate_log(storage, FIRST)
            lost_ranges.append(range(saved_length, length))
            length = saved_length
        assert await connection.engine.lost_writes.check()
        assert list_reported_ranges(caplog) == lost_ranges
        assert connection.engine.lost_writes.counts[topic.name] == len(lost_ranges)


@pytest.mark.parametrize("epoch", [UNKNOWN_EPOCH, 7])
@pytest.mark.parametrize("seed", range(20))
def test_offsets_prove_each_loss_without_a_new_leader_epoch(epoch: int, seed: int) -> None:
    draw = random.Random(seed)
    written = WrittenPartition()
    length = 0
    lost_ranges = []
    for _ in range(30):
        earlier_end = length
        if length and draw.random() < 0.4:
            length = draw.randrange(length)
            lost_ranges.append(range(length, earlier_end))
        count = draw.randint(1, 5)
        written.note_stored(Appended(length, 0, epoch, duplicate=False), count, earlier_end)
        length += count
    assert written.lost_ranges == lost_ranges


async def test_a_topic_that_redis_has_lost_is_a_loss_and_a_deleted_one_is_not(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server:
        async with Connection(server.url) as connection, Producer(connection) as producer, Admin(connection) as admin:
            for name in ("deleted", "lost"):
                await admin.create_topic(name, partitions=1)
                await producer.send(name, b"tea", partition=0)
                await producer.send(name, b"tea", partition=0)
            await admin.delete_topic("deleted")
            server.command("FLUSHALL")
            await connection.engine.topics.reload()
            await connection.engine.lost_writes.check()
            assert connection.engine.lost_writes.counts == {"lost": 1}
            assert list_reported_ranges(caplog) == [range(2)]


async def test_a_report_that_redis_loses_with_further_records_is_stored_again() -> None:
    with Server() as server:
        async with Connection(server.url) as connection, Producer(connection) as producer:
            engine = require_redis(connection.engine)
            topic = await orders(connection)
            await producer.send(topic.name, b"tea", partition=0)
            await save_log(engine.storage, FIRST)
            for _ in range(5):
                await producer.send(topic.name, b"tea", partition=0)
            for _ in range(2):
                server.command("DEL", MetaKeys(engine.settings.key_prefix).losses)
                await truncate_log(engine.storage, FIRST)
                await producer.send(topic.name, b"tea", partition=0)
                await engine.log.loss_watch.finish(timeout_s=30)
            assert [(loss.offset, loss.records) for loss in await engine.log.losses.read()] == [(1, 5)]
