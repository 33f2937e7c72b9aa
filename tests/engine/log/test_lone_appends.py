"""A batch that comes alone waits for no iteration of the event loop. Batches that come together still share a call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.log.appends import PendingBatches
from redbroker.engine.log.log import Append, Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.storage import RedisStorage
from tests.engine.log.logs import a_batch, calls, put
from tests.support.servers import Server
from tests.support.waiting import until

NEXT_OFFSET = 2


@pytest.fixture(autouse=True)
async def earlier_batches(log: Log, topic: Topic) -> None:
    """Create the log with one batch, and append another one alone."""
    for _ in range(NEXT_OFFSET):
        await put(log, topic, a_batch())


@pytest.fixture
def redis_connection(storage: RedisStorage) -> Connection:
    [(_, connection)] = storage.masters.list_connections()
    return connection


def submit(log: Log, topic: Topic, **producer: int) -> asyncio.Future[Any]:
    [result] = log.submit([Append.of(topic, 0, a_batch(**producer))], acks=1, timeout_ms=5_000)
    return result


def submit_with_callback(log: Log, topic: Topic, done: Callable[[PendingBatches], object]) -> None:
    log.submit_repeated(topic, 0, PendingBatches([a_batch()], done), acks=1, timeout_ms=5_000)


async def test_it_is_written_at_once_and_ends_when_its_reply_is_read(
    log: Log, topic: Topic, redis_connection: Connection
) -> None:
    result = submit(log, topic)
    [command] = redis_connection.pending
    assert not redis_connection._unsent and not result.done()
    while not command.done():  # noqa: ASYNC110 - it must look in each iteration
        await asyncio.sleep(0)
    assert result.result().base_offset == NEXT_OFFSET


async def test_only_the_first_of_several_bursts_needs_a_second_call(valkey: Server, log: Log, topic: Topic) -> None:
    call_counts = []
    offsets = []
    for batch_count in (10, 10, 10, 1, 10):
        calls_before = calls(valkey, "evalsha")
        results = await asyncio.gather(*(submit(log, topic) for _ in range(batch_count)))
        offsets += [result.base_offset for result in results]
        call_counts.append(calls(valkey, "evalsha") - calls_before)
    assert call_counts == [2, 1, 1, 1, 2]
    assert offsets == list(range(NEXT_OFFSET, NEXT_OFFSET + 41))


async def test_its_reply_is_not_handled_before_an_earlier_one(storage: RedisStorage, log: Log, topic: Topic) -> None:
    order = []
    storage.call(b"", "PING").add_done_callback(lambda _: order.append("ping"))
    submit_with_callback(log, topic, lambda _: order.append("append"))
    await until(lambda: len(order) == 2)
    assert order == ["ping", "append"]


async def test_an_immediate_failure_is_not_reported_inside_the_call(
    storage: RedisStorage, log: Log, topic: Topic
) -> None:
    await storage.close()
    result = submit(log, topic)
    assert not result.done()
    assert (await result).code is ErrorCode.NOT_LEADER_OR_FOLLOWER


async def test_it_is_stored_once_if_its_reply_is_lost(
    valkey: Server, log: Log, topic: Topic, redis_connection: Connection
) -> None:
    log_key = log.partitions.get(topic, 0).keys.log
    result = submit(log, topic, producer_id=7, producer_epoch=0, base_sequence=0)
    redis_connection.abort(ConnectionError("lost"))
    assert (await result).base_offset == NEXT_OFFSET
    assert valkey.command("XLEN", log_key) == NEXT_OFFSET + 1


async def test_it_is_sent_again_if_redis_has_forgotten_the_script(valkey: Server, log: Log, topic: Topic) -> None:
    valkey.command("SCRIPT", "FLUSH")
    assert (await submit(log, topic)).base_offset == NEXT_OFFSET
    assert (await submit(log, topic)).base_offset == NEXT_OFFSET + 1
