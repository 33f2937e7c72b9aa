"""Batches that come out of order because an earlier call has failed for a moment, and batches that come alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log import appends
from redbroker.engine.log.appends import PendingBatches
from redbroker.engine.log.log import Append, Appended, Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.storage import RedisStorage
from redbroker.settings.config import Settings
from tests.engine.log.logs import a_batch, calls, get, log_at, log_on, put
from tests.support.clusters import a_master
from tests.support.servers import Server, started, wait_until
from tests.support.storages import opened
from tests.support.waiting import until

NOWHERE = ("REPLICAOF", "127.0.0.1", "1")
ALONE = ("REPLICAOF", "NO", "ONE")


@pytest.fixture
async def storage(valkey: Any) -> AsyncIterator[RedisStorage]:
    async with opened(valkey.url, storage_retry_ms=3_000) as storage:
        yield storage
    valkey.command(*ALONE)


def produced(sequence: int, producer: int = 7) -> bytes:
    return a_batch(producer_id=producer, producer_epoch=0, base_sequence=sequence)


async def append_while_first_fails(
    storage: RedisStorage, log: Log, topic: Topic, *batches: bytes
) -> list[Appended | KafkaError]:
    """Append batches at the same time, each in its own call. The server rejects only the first call."""
    [node] = storage.masters.nodes.values()
    results = []
    await storage.call(b"", *NOWHERE)
    for batch in batches:
        results += log.submit([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)
        log._appends._flush()
        if len(results) == 1:
            assert node.pipeline.send_control(*ALONE) is not None  # on the same connection, between the first two calls
    return await asyncio.gather(*results)


def outcomes(results: list[Appended | KafkaError]) -> list[Any]:
    return [result.base_offset if isinstance(result, Appended) else result.code for result in results]


async def test_batches_after_a_failed_one_are_stored_after_it(topic: Topic, log: Log, storage: RedisStorage) -> None:
    await put(log, topic, produced(0))
    results = await append_while_first_fails(storage, log, topic, *map(produced, range(1, 6)))
    assert outcomes(results) == [1, 2, 3, 4, 5]
    assert len((await get(log, topic, 0)).batches) == 6
    assert outcomes([await put(log, topic, produced(6))]) == [6]


async def test_the_first_batch_of_a_new_producer_is_stored_first(topic: Topic, log: Log, storage: RedisStorage) -> None:
    await put(log, topic, a_batch())
    results = await append_while_first_fails(storage, log, topic, produced(0), produced(1), produced(0, 8), produced(2))
    assert outcomes(results) == [2, 3, 1, 4]  # the batch of the other producer need not wait


async def test_a_sequence_gap_is_reported_although_other_calls_were_pending(
    topic: Topic, log: Log, storage: RedisStorage
) -> None:
    await put(log, topic, produced(0))
    results = await append_while_first_fails(storage, log, topic, produced(1), produced(3), produced(4))
    assert outcomes(results) == [1] + 2 * [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]


async def test_a_producer_whose_state_has_expired_continues_with_any_sequence(topic: Topic, log: Log) -> None:
    assert outcomes([await put(log, topic, produced(70))]) == [0]
    results = await asyncio.gather(*(put(log, topic, produced(5, producer)) for producer in (8, 9)))
    assert outcomes(results) == [1, 2]


async def test_batches_after_a_failed_first_batch_fail_with_a_retriable_error(
    topic: Topic, log: Log, storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(log, topic, a_batch())
    storage._routes._settings = Settings(storage_retry_ms=0)
    monkeypatch.setattr("redbroker.engine.redis.routing.route_table.ATTEMPTS_MIN", 0)
    results = await append_while_first_fails(storage, log, topic, produced(0), produced(1), produced(2))
    assert outcomes(results) == 3 * [ErrorCode.NOT_LEADER_OR_FOLLOWER]
    late = await put(log, topic, produced(1))  # sent before its producer received the error
    assert outcomes([late]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]
    assert outcomes([await put(log, topic, produced(n)) for n in range(3)]) == [1, 2, 3]
    monkeypatch.setattr(appends, "FAILED_S", 0.0)
    assert outcomes([await put(log, topic, produced(4, 8))]) == [4]


async def test_batches_after_a_failed_batch_get_a_retriable_error_and_not_out_of_order(
    topic: Topic, log: Log, storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(log, topic, produced(0))
    storage._routes._settings = Settings(storage_retry_ms=0)
    monkeypatch.setattr("redbroker.engine.redis.routing.route_table.ATTEMPTS_MIN", 0)
    results = await append_while_first_fails(storage, log, topic, produced(1), produced(2), produced(3))
    assert outcomes(results) == 3 * [ErrorCode.NOT_LEADER_OR_FOLLOWER]
    assert outcomes([await put(log, topic, produced(2))]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]
    assert outcomes([await put(log, topic, produced(n)) for n in (1, 2, 3)]) == [1, 2, 3]
    monkeypatch.setattr(appends, "FAILED_S", 0.0)
    assert outcomes([await put(log, topic, produced(5))]) == [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]


async def test_a_batch_that_may_be_stored_times_out(topic: Topic) -> None:
    server = Server()
    with started([server]):
        async with log_at(server, storage_retry_ms=200) as log:
            await put(log, topic, produced(0))
            server.stop()
            [sent] = log.submit([Append.of(topic, 0, produced(1))], acks=1, timeout_ms=5_000)
            await asyncio.sleep(0.05)
            server.kill()
            [never] = log.submit([Append.of(topic, 1, produced(0))], acks=1, timeout_ms=5_000)
            assert outcomes([await sent]) == [ErrorCode.REQUEST_TIMED_OUT]
            assert outcomes([await never]) in ([ErrorCode.NOT_LEADER_OR_FOLLOWER], [ErrorCode.REQUEST_TIMED_OUT])
            assert outcomes([await put(log, topic, produced(0), partition=2)]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]


async def test_a_batch_that_was_stored_before_a_rejected_retry_times_out(topic: Topic) -> None:
    with a_master() as (master, replica):
        async with log_at(master, copies=2) as log:
            assert outcomes([await put(log, topic, produced(0), acks=-1)]) == [0]
            replica.stop()
            [sent] = log.submit([Append.of(topic, 0, produced(1))], acks=-1, timeout_ms=9_000)
            await until(lambda: bool(master.command("XLEN", log.partitions.get(topic, 0).keys.log) == 2))
            replica.kill()
            wait_until(lambda: master.info("connected_slaves") == "0", what="the master notices the missing replica")
            await asyncio.to_thread(master.command, "CLIENT", "KILL", "TYPE", "normal")
            assert outcomes([await sent]) == [ErrorCode.REQUEST_TIMED_OUT]
            assert outcomes([await put(log, topic, produced(2), acks=-1)]) == [ErrorCode.NOT_ENOUGH_REPLICAS]


async def test_a_batch_may_follow_one_that_a_failover_has_lost(topic: Topic) -> None:
    with a_master() as (master, replica):
        async with log_at(master, copies=2) as log:
            await put(log, topic, produced(0), acks=-1)
            keys = log.partitions.get(topic, 0).keys
            had = {key: master.command("DUMP", key) for key in (keys.log, keys.state, keys.producers)}
            replica.stop()
            [late] = await log.append([Append.of(topic, 0, produced(1))], acks=-1, timeout_ms=300)
            assert outcomes([late]) == [ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND]
            for key, value in had.items():  # as on the replica, which is promoted
                master.command("RESTORE", key, 0, value, "REPLACE")
            assert outcomes([await put(log, topic, produced(2))]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]
            assert outcomes([await put(log, topic, produced(n)) for n in (1, 2)]) == [1, 2]


async def test_a_batch_may_follow_a_failed_one_even_if_its_reply_is_late(
    topic: Topic, log: Log, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(appends, "FAILED_S", 0.1)
    await put(log, topic, produced(0))
    log._appends.note_failure(log.partitions.get(topic, 0))
    valkey.stop()
    late = asyncio.ensure_future(put(log, topic, produced(2)))
    await asyncio.sleep(0.2)
    next_one = asyncio.ensure_future(put(log, topic, produced(3)))
    await asyncio.sleep(0.01)
    valkey.cont()
    assert outcomes([await late, await next_one]) == 2 * [ErrorCode.NOT_LEADER_OR_FOLLOWER]
    await asyncio.sleep(0.2)
    assert outcomes([await put(log, topic, produced(2))]) == [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]


async def test_batches_keep_their_order_if_the_log_is_created_between_them(topic: Topic, log: Log) -> None:
    results = []
    for batch in map(produced, range(3)):
        results += log.submit([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)
        log._appends._flush()
        if len(results) == 1:
            opening = asyncio.ensure_future(log.partitions.open(topic, 0))
            await asyncio.sleep(0)  # sent on the same connection, between the first two calls
    assert outcomes(await asyncio.gather(*results)) == [0, 1, 2]
    await opening


async def test_batches_after_a_log_could_not_be_created_get_a_retriable_error(
    topic: Topic, storage: RedisStorage
) -> None:
    async def away(topic: Topic) -> bool:
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "Redis is unreachable.")

    async with log_on(storage, exists=away) as log:
        assert outcomes([await put(log, topic, produced(0))]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]
        await log.partitions.open(topic, 0)
        assert outcomes([await put(log, topic, produced(1))]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]
        assert outcomes([await put(log, topic, produced(n)) for n in (0, 1)]) == [0, 1]


async def test_close_fails_batches_that_wait_to_be_sent_again(
    topic: Topic, log: Log, storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(log, topic, produced(0))
    monkeypatch.setattr(log._appends, "_resend_out_of_order", lambda partition: None)
    waiting = asyncio.ensure_future(append_while_first_fails(storage, log, topic, produced(1), produced(2)))
    await until(lambda: log._appends._out_of_order)
    await log.close()
    assert outcomes(await waiting) == [1, ErrorCode.NOT_LEADER_OR_FOLLOWER]


async def test_a_batch_may_follow_one_that_was_sent_to_a_worker_that_hangs(
    topic: Topic, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(log, topic, produced(0))
    assert outcomes([await put(log, topic, produced(2))]) == [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]
    log.note_worker_gone()
    assert outcomes([await put(log, topic, produced(n)) for n in (2, 1, 2)]) == [ErrorCode.NOT_LEADER_OR_FOLLOWER, 1, 2]
    monkeypatch.setattr(log._appends, "_clock", lambda: asyncio.get_running_loop().time() + appends.WORKER_GONE_S)
    assert outcomes([await put(log, topic, produced(4))]) == [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]


# --- lone batches -----------------------------------------------------------------------------------------------

NEXT_OFFSET = 2


@pytest.fixture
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


@pytest.mark.usefixtures("earlier_batches")
async def test_a_lone_batch_is_written_at_once_and_ends_when_its_reply_is_read(
    log: Log, topic: Topic, redis_connection: Connection
) -> None:
    result = submit(log, topic)
    [command] = redis_connection.pending
    assert not redis_connection._unsent and not result.done()
    while not command.done():  # noqa: ASYNC110 - it must look in each iteration
        await asyncio.sleep(0)
    assert result.result().base_offset == NEXT_OFFSET


@pytest.mark.usefixtures("earlier_batches")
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


@pytest.mark.usefixtures("earlier_batches")
async def test_the_reply_to_a_lone_batch_is_not_handled_before_an_earlier_one(
    storage: RedisStorage, log: Log, topic: Topic
) -> None:
    order = []
    storage.call(b"", "PING").add_done_callback(lambda _: order.append("ping"))
    group = PendingBatches([a_batch()], done=lambda _: order.append("append"))
    log.submit_repeated(topic, 0, group, acks=1, timeout_ms=5_000)
    await until(lambda: len(order) == 2)
    assert order == ["ping", "append"]


@pytest.mark.usefixtures("earlier_batches")
async def test_an_immediate_failure_is_not_reported_inside_the_call(
    storage: RedisStorage, log: Log, topic: Topic
) -> None:
    await storage.close()
    result = submit(log, topic)
    assert not result.done()
    assert (await result).code is ErrorCode.NOT_LEADER_OR_FOLLOWER


@pytest.mark.usefixtures("earlier_batches")
async def test_a_lone_batch_is_stored_once_if_its_reply_is_lost(
    valkey: Server, log: Log, topic: Topic, redis_connection: Connection
) -> None:
    log_key = log.partitions.get(topic, 0).keys.log
    result = submit(log, topic, producer_id=7, producer_epoch=0, base_sequence=0)
    redis_connection.abort(ConnectionError("lost"))
    assert (await result).base_offset == NEXT_OFFSET
    assert valkey.command("XLEN", log_key) == NEXT_OFFSET + 1


@pytest.mark.usefixtures("earlier_batches")
async def test_a_lone_batch_is_sent_again_if_redis_has_forgotten_the_script(
    valkey: Server, log: Log, topic: Topic
) -> None:
    valkey.command("SCRIPT", "FLUSH")
    assert (await submit(log, topic)).base_offset == NEXT_OFFSET
    assert (await submit(log, topic)).base_offset == NEXT_OFFSET + 1
