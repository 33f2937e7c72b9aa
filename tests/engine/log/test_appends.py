"""Batches that come out of order because an earlier call has failed for a moment, and batches that come alone."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.health.pressure import Pressure
from redbroker.engine.log import appends
from redbroker.engine.log.appends import PendingBatches
from redbroker.engine.log.log import Append, Appended, Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.storage import RedisStorage
from redbroker.settings.config import Settings
from tests.engine.log.logs import a_batch, a_successor, bounds_of, calls, get, log_at, log_on, put, with_configs
from tests.engine.log.simulated import PAUSED, SimulatedMaster
from tests.support.clusters import a_master
from tests.support.failures import configured
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.servers import Server, started, wait_until
from tests.support.storages import opened
from tests.support.truncation import start_epoch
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


# --- what a partition knows of its producers --------------------------------------------------------------------

MIRROR = 2**62 - 1
OUT_OF_ORDER = ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
RETRIABLE = ErrorCode.NOT_LEADER_OR_FOLLOWER


async def put_each(log: Log, topic: Topic, *batches: bytes, transaction: bytes = b"") -> list[Any]:
    """Append one batch after the other, and return their outcomes."""
    results = []
    for batch in batches:
        append = Append.of(topic, 0, batch)._replace(transaction=transaction)
        results += await log.append([append], acks=1, timeout_ms=5_000)
    return outcomes(results)


async def list_producers(log: Log, topic: Topic) -> set[int]:
    [producers] = await log.load_producers([(topic, 0)], limit=100)
    assert isinstance(producers, list)
    return {producer.id for producer in producers}


async def test_a_batch_that_only_overlaps_a_stored_one_is_no_duplicate(log: Log, topic: Topic) -> None:
    ranges = [(0, 3), (0, 4), (1, 2), (0, 3)]
    batches = [a_batch(count, producer_id=7, producer_epoch=0, base_sequence=first) for first, count in ranges]
    assert await put_each(log, topic, *batches) == [0, OUT_OF_ORDER, OUT_OF_ORDER, 0]
    assert [await log.load_last_sequences(topic, 0, producer) for producer in (7, 8)] == [(0, 2), None]
    await log.expect_sequence(topic, 0, 7, sequence=9)
    assert await put_each(log, topic, produced(3), produced(9)) == [OUT_OF_ORDER, 3]


@pytest.mark.virtual_time
async def test_only_expired_producers_and_the_oldest_of_too_many_are_removed(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = simulated.start_worker(producers_max=3, producer_id_expiration_ms=100_000)
    for idle_s, producer, sequence, expected in (
        (0, 1, 0, {1}),
        (5, 2, 0, {1, 2}),
        (5, 3, 0, {1, 2, 3}),
        (5, 3, 1, {1, 2, 3}),
        (5, 1, 1, {1, 2, 3}),
        (5, 4, 0, {1, 3, 4}),
        (98, 5, 0, {4, 5}),
    ):
        await asyncio.sleep(idle_s)
        await put(log, topic, produced(sequence, producer))
        assert await list_producers(log, topic) == expected


@pytest.mark.virtual_time
async def test_a_mirror_and_an_open_transaction_never_expire(simulated: SimulatedMaster, topic: Topic) -> None:
    log = simulated.start_worker(producers_max=1, producer_id_expiration_ms=100_000)
    await log.claim(topic, 0, epoch=-1)
    writers = [LogWriter(log, topic, producer) for producer in (1, 2)]
    for writer in writers:
        await writer.write((None, b"v"))
        await asyncio.sleep(200)
    for writer in writers:
        await writer.end(commit=True)
    assert await read_committed(log, topic) == [(0, b"v"), (1, b"v")]
    assert MIRROR in await list_producers(log, topic)


async def test_a_mirror_stores_each_record_at_its_own_offset_or_not_at_all(log: Log, topic: Topic) -> None:
    assert await log.claim(topic, 0, epoch=-1) == (0, 0)
    batches = [produced(0, MIRROR), produced(0, MIRROR), produced(1, MIRROR), a_batch(), produced(2, MIRROR)]
    assert await put_each(log, topic, *batches) == [0, 0, 1, 2, OUT_OF_ORDER]


async def test_a_producer_of_a_deleted_topic_continues_and_is_checked_again(log: Log, topic: Topic) -> None:
    await put(log, topic, produced(0))
    new_topic = a_successor(topic)
    await log.open_partitions(new_topic)
    assert await list_producers(log, new_topic) == set()
    log.note_worker_gone()  # now an unknown producer must begin with sequence 0
    batches = [produced(1, producer=8), produced(1), produced(1), produced(3)]
    assert await put_each(log, new_topic, *batches) == [RETRIABLE, 0, 0, RETRIABLE]


@pytest.mark.parametrize(("step", "expected"), [(b"write", [0, OUT_OF_ORDER]), (b"write0", [RETRIABLE, 0])])
async def test_a_producer_with_a_new_epoch_in_each_transaction_begins_with_sequence_0(
    log: Log, topic: Topic, step: bytes, expected: list[Any]
) -> None:
    assert await put_each(log, topic, produced(1), produced(0), transaction=step + b" 1 id") == expected


async def test_late_and_rejected_batches_and_repeated_markers_open_and_end_no_transaction(
    log: Log, topic: Topic, valkey: Server
) -> None:
    for transaction, sequence, expected, last_stable_offset in (
        (b"abort 1 id", 0, -1, 0),
        (b"write 1 id", 0, ErrorCode.INVALID_TXN_STATE, 0),
        (b"write 2 id", 0, 0, 0),
        (b"abort 1 id", 0, -1, 0),
        (b"write 3 id", 1, ErrorCode.CONCURRENT_TRANSACTIONS, 0),
        (b"commit:abc 2 id", 0, ErrorCode.INVALID_TXN_STATE, 0),
        (b"commit 2 id", 0, 1, 2),
        (b"commit 2 id", 0, -1, 2),
        (b"write 3 id", 0, 0, 2),
        (b"", 1, 2, 3),
    ):
        changes = valkey.info("rdb_changes_since_last_save")
        assert await put_each(log, topic, produced(sequence), transaction=transaction) == [expected], transaction
        if not isinstance(expected, ErrorCode):
            assert valkey.info("rdb_changes_since_last_save") != changes, "WAIT needs a write to cover"
        assert (await bounds_of(log, topic)).last_stable_offset == last_stable_offset


# --- rejections, errors and late replies ------------------------------------------------------------------------


@pytest.mark.parametrize("reason", ["mirror", "nearly full", "full", "full after a failover"])
async def test_a_partition_that_rejects_records_still_accepts_markers(
    log: Log, topic: Topic, storage: RedisStorage, valkey: Server, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    writer = LogWriter(log, topic, 1)
    await writer.write((None, b"v"))
    if reason == "mirror":
        writer.topic = with_configs(topic, {"mirror.source": "127.0.0.1:1 id"})
    elif reason == "nearly full":
        monkeypatch.setattr(Pressure, "get_rejection", lambda *_: KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "full"))
    elif reason == "full after a failover":
        await start_epoch(storage, TopicPartition(topic.name, 0))
    with configured(valkey, "maxmemory", "1" if reason.startswith("full") else "0"):
        for transaction in (b"", b"write 1 id"):
            rejected = await put_each(log, writer.topic, produced(0), transaction=transaction)
            assert rejected == [ErrorCode.KAFKA_STORAGE_ERROR]
        assert await writer.end(commit=True) == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("cause", ["nearly full", "unexpected error"])
async def test_after_any_failure_a_gap_is_retriable_for_a_while_and_an_old_epoch_is_not(
    simulated: SimulatedMaster, topic: Topic, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    log = simulated.start_worker()
    await put_each(log, topic, produced(0), a_batch(producer_id=8, producer_epoch=1, base_sequence=0))
    with monkeypatch.context() as patch:
        if cause == "nearly full":
            patch.setattr(Pressure, "get_rejection", lambda *_: KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "full"))
        else:
            simulated.next_error = ValueError("unexpected")
        assert isinstance(await asyncio.wait_for(put(log, topic, produced(1)), 60), KafkaError)
    for expected in (RETRIABLE, OUT_OF_ORDER):
        await asyncio.sleep(0.6 * appends.FAILED_S)
        assert await put_each(log, topic, produced(2), produced(0, 8)) == [expected, ErrorCode.INVALID_PRODUCER_EPOCH]


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize("late_call", [0, 1])
async def test_batches_keep_their_order_whichever_reply_is_late(
    simulated: SimulatedMaster, topic: Topic, is_missing: bool, late_call: int
) -> None:
    """The state of producer 7 has expired, so any of its sequences could be the first. Its log may be missing, too."""
    log = simulated.start_worker()
    if is_missing:
        simulated.restore({})
    results = []
    for number, (producer, sequence) in enumerate([(8, 0), (7, 5), (7, 6), (7, 7)]):
        simulated.next_reply_delay_s = 1 if number == late_call else 0.15
        results.append(submit(log, topic, producer_id=producer, producer_epoch=0, base_sequence=sequence))
        await asyncio.sleep(0.1)
    offsets = outcomes(await asyncio.wait_for(asyncio.gather(*results), 60))
    assert sorted(offsets) == [0, 1, 2, 3]
    assert offsets[1:] == sorted(offsets[1:])


@pytest.mark.virtual_time
async def test_batches_that_share_a_call_get_their_own_results_although_a_callback_fails(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = simulated.start_worker()
    await put(log, topic, a_batch(2))
    await log.trim([(topic, 0, 1)])
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(type(context["exception"])))
    results = []
    for is_duplicate in (False, True):
        submit(log, topic, producer_id=6, producer_epoch=0, base_sequence=0).cancel()
        failing = PendingBatches([produced(0, 8)], done=lambda _: 1 / 0)
        working = PendingBatches([produced(0), produced(1)], done=lambda group: results.append(group.results()[:]))
        for group in (failing, working):
            log.submit_repeated(topic, 0, group, acks=1, timeout_ms=1_000)
        await asyncio.sleep(1)
        assert results == [[Appended(offset, 1, 1, is_duplicate) for offset in (4, 5)]]
        results.clear()
    assert errors == 2 * [ZeroDivisionError]


@pytest.mark.virtual_time
@pytest.mark.parametrize("timeouts_ms", [(100, 9_000), (9_000, 100)])
async def test_a_short_timeout_of_one_producer_fails_no_other(
    simulated: SimulatedMaster, topic: Topic, timeouts_ms: tuple[int, int]
) -> None:
    log = simulated.start_worker(copies=2)
    simulated.replica_delay_s = 1
    results = {ms: log.submit([Append.of(topic, 0, a_batch())], acks=-1, timeout_ms=ms)[0] for ms in timeouts_ms}
    assert isinstance(await results[9_000], Appended)


@pytest.mark.virtual_time
async def test_transactions_and_repeated_requests_wait_for_the_replica(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = simulated.start_worker(copies=2)
    simulated.replica_delay_s = PAUSED
    unconfirmed = [ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND]
    assert await put_each(log, topic, produced(0), transaction=b"write 1 id") == unconfirmed
    for acks, expected in ((1, [1]), (-1, unconfirmed)):
        group = PendingBatches([a_batch()], done=lambda _: None)
        log.submit_repeated(topic, 0, group, acks=acks, timeout_ms=100)
        await asyncio.sleep(1)
        assert outcomes(group.results()) == expected


async def test_close_fails_batches_that_wait_for_a_missing_log(topic: Topic, storage: RedisStorage) -> None:
    called = asyncio.Event()

    async def hang(topic: Topic) -> bool:
        called.set()
        return await asyncio.Event().wait()

    async with log_on(storage, exists=hang) as log:
        result = submit(log, topic)
        await called.wait()
    assert result.result().code is RETRIABLE


async def test_a_burst_of_more_batches_than_a_script_can_return_is_stored_in_order(log: Log, topic: Topic) -> None:
    results = await log.append([Append.of(topic, 0, a_batch())] * 8_100, acks=1, timeout_ms=30_000)
    assert outcomes(results) == list(range(8_100))
