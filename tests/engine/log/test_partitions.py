"""The stored log of a partition: if its topic is replaced, if keys are lost, and if Redis is full."""

import asyncio
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import script
from tests.engine.log.logs import a_batch, a_successor, a_topic, bounds_of, get, put, with_configs
from tests.engine.log.simulated import PAUSED, SimulatedMaster
from tests.support.errors import code_of, error_of
from tests.support.failures import configured
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.servers import Server
from tests.support.truncation import start_epoch


@pytest.mark.virtual_time
@pytest.mark.parametrize("first_request", ["trim", "epoch_end"])
async def test_a_worker_that_knows_only_the_old_topic_neither_reads_nor_changes_the_new_one(
    simulated: SimulatedMaster, topic: Topic, first_request: str
) -> None:
    """The topic is replaced amid the first request."""
    log, other = (simulated.start_worker(copies=2) for _ in range(2))
    new_topic = a_successor(topic)
    old_keys = simulated.save()
    simulated.restore({})
    await other.open_partitions(new_topic)
    await put(other, new_topic, a_batch(5))
    new_keys = simulated.save()
    simulated.restore(old_keys)
    await put(log, topic, a_batch(3), acks=-1)

    simulated.before_scripts = [lambda: None, lambda: simulated.restore(new_keys)]
    results = await getattr(log, first_request)([(topic, 0, 1)])
    results += await log.load_leader_epochs([(topic, 0)])
    results += [await get(log, topic, 0), await get(log, topic, 0, partition=1), await put(log, topic, a_batch())]
    assert set(map(code_of, results)) == {ErrorCode.UNKNOWN_TOPIC_ID}
    assert await error_of(log.open_partitions(topic)) is ErrorCode.UNKNOWN_TOPIC_ID
    assert not await log.partitions.confirm(log.partitions.get(topic, 0))
    await simulated.run_retention(log, with_configs(topic, {"retention.ms": "1"}))
    await log.close()
    simulated.replica_delay_s = PAUSED
    bounds = await bounds_of(other, new_topic)
    assert (bounds.log_start_offset, bounds.high_watermark, bounds.log_end_offset) == (0, 0, 5)


@pytest.mark.virtual_time
async def test_a_trim_outside_the_log_deletes_nothing_even_if_the_log_was_just_truncated(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log = simulated.start_worker()
    await put(log, topic, a_batch())
    snapshot = simulated.save()
    await put(log, topic, a_batch())
    simulated.before_scripts = [lambda: None, lambda: simulated.restore(snapshot)]
    for offset in (2, -2):
        assert code_of(*await log.trim([(topic, 0, offset)])) is ErrorCode.OFFSET_OUT_OF_RANGE
    assert (await bounds_of(log, topic))[:2] == (0, 1)


@pytest.mark.parametrize(("has_state", "again"), [(True, True), (True, False), (False, False)])
async def test_a_new_topic_replaces_the_records_that_an_older_one_has_left(
    log: Log, topic: Topic, valkey: Server, has_state: bool, again: bool
) -> None:
    await put(log, topic, a_batch(5))
    if not has_state:
        valkey.command("DEL", log.partitions.get(topic, 0).keys.state)
    new_topic = a_successor(topic)
    assert await log.partitions.open(new_topic, 0, again=again)
    await put(log, new_topic, a_batch())
    assert [stored.batch for stored in (await get(log, new_topic, 0)).batches] == [a_batch()]


@pytest.mark.parametrize("lost_key", ["log", "state", "field"])
async def test_a_log_with_a_lost_key_is_an_error_and_not_empty(
    log: Log, topic: Topic, valkey: Server, lost_key: str
) -> None:
    await put(log, topic, a_batch())
    keys = log.partitions.get(topic, 0).keys
    if lost_key == "field":
        valkey.command("HDEL", keys.state, "written")
    else:
        valkey.command("DEL", getattr(keys, lost_key))
    assert code_of(await get(log, topic, 0)) is ErrorCode.CORRUPT_MESSAGE
    assert code_of(await put(log, topic, a_batch()))


@pytest.mark.parametrize("first_request", ["read", "append"])
async def test_a_log_that_redis_has_lost_begins_again_with_one_warning(
    log: Log, topic: Topic, valkey: Server, caplog: pytest.LogCaptureFixture, first_request: str
) -> None:
    await put(log, topic, a_batch())
    partition = log.partitions.get(topic, 0)
    caplog.clear()
    await log.partitions.reopen(partition)  # as when another process was faster
    assert not caplog.messages
    valkey.command("DEL", partition.keys.log, partition.keys.state)
    if first_request == "read":
        await get(log, topic, 0)
    else:
        await put(log, topic, a_batch())
    [warning] = [record for record in caplog.records if "was missing in Redis" in record.getMessage()]
    assert warning.levelname == "WARNING"
    assert warning.getMessage().startswith(f"{partition.name} was missing in Redis and is now empty.")


async def test_a_log_is_created_only_for_partitions_of_the_topic(log: Log, topic: Topic) -> None:
    ends: list[Any] = await log.epoch_end([(topic, topic.partitions - 1, 1), (topic, topic.partitions, 1)])
    assert ends[0].end_offset == 0
    assert code_of(ends[1]) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


@pytest.mark.parametrize("loses_table", [False, True])
async def test_each_leader_epoch_ends_where_the_next_one_with_records_begins(
    log: Log, topic: Topic, storage: RedisStorage, valkey: Server, loses_table: bool
) -> None:
    epochs = []
    for count in (2, 0, 3, 1, 0):
        epochs.append((await bounds_of(log, topic)).leader_epoch)
        if count:
            await put(log, topic, a_batch(count))
        await start_epoch(storage, TopicPartition(topic.name, 0))
    await bounds_of(log, topic)
    expected = [(epochs[0], 2), (epochs[0], 2), (epochs[2], 5), (epochs[3], 6), (epochs[3], 6)]
    keys = log.partitions.get(topic, 0).keys
    if loses_table:
        valkey.command("DEL", keys.epochs)
    ends: list[Any] = await log.epoch_end([(topic, 0, epoch) for epoch in epochs])
    assert [end[:2] for end in ends] == expected
    if loses_table:
        valkey.command("DEL", keys.epochs)
    await log.trim([(topic, 0, 3)])
    assert [stored.base_offset for stored in (await get(log, topic, 3)).batches] == [2, 5]
    assert valkey.command("XLEN", keys.log) == 2


async def test_a_trim_in_a_full_redis_frees_only_the_aborted_transactions_before_it(
    log: Log, topic: Topic, valkey: Server
) -> None:
    writer = LogWriter(log, topic, 1)
    for commit in (False, False, True):
        await writer.write((None, b"v"), (None, b"v"))
        await writer.end(commit=commit)
    for offset, aborted_count in ((1, 2), (3, 1), (6, 0)):
        with configured(valkey, "maxmemory", "1"):
            assert await log.trim([(topic, 0, offset)]) == [offset]
        assert (await bounds_of(log, topic)).log_start_offset == offset
        assert await read_committed(log, topic, offset) == [(6, b"v"), (7, b"v")]
        assert valkey.command("ZCARD", log.partitions.get(topic, 0).keys.aborted) == aborted_count


async def test_epochs_and_high_watermarks_are_confirmed_with_a_write_even_if_redis_is_full(
    log: Log, topic: Topic, storage: RedisStorage, valkey: Server
) -> None:
    """WAIT covers only the last write of its connection. Without one, it would count replicas that lack the epoch."""
    await log.open_partitions(topic)
    await put(log, topic, a_batch())
    keys = log.partitions.get(topic, 0).keys
    assert not await storage.run(script("confirm_epoch"), (keys.state,), (b"",)), "there is no barrier"
    valkey.command("HSET", keys.state, "bumped", 1)
    with configured(valkey, "maxmemory", "1"):
        for name, script_keys, args in (
            ("confirm_epoch", (keys.state,), (b"",)),
            ("store_watermark", (keys.state, keys.epochs), (topic.hex, 1, 1, b"1 90")),
        ):
            changes = valkey.info("rdb_changes_since_last_save")
            await storage.run(script(name), script_keys, args)
            assert valkey.info("rdb_changes_since_last_save") != changes


async def test_a_log_continues_at_an_offset_that_is_stored_with_an_exponent(
    log: Log, topic: Topic, valkey: Server
) -> None:
    await log.open_partitions(topic)
    valkey.command("HSET", log.partitions.get(topic, 0).keys.state, "start", 10**8, "next", "1e+8")
    await put(log, topic, a_batch())
    assert [stored.base_offset for stored in (await get(log, topic, 10**8)).batches] == [10**8]


async def test_a_worker_frees_the_records_of_deleted_topics_and_no_others(log: Log) -> None:
    records = log.keep_recent(1 << 20)
    kept, dropped, deleted_elsewhere = (a_topic(name) for name in "abc")
    sizes = []
    for topic in (kept, dropped, deleted_elsewhere):
        await put(log, topic, a_batch())
        sizes.append(records.nbytes)
    await asyncio.gather(log.drop_partitions(dropped), log.drop_partitions(dropped))
    assert records.nbytes == sizes[1]
    log.partitions.forget_deleted({kept.hex: kept})
    assert records.nbytes == sizes[0] > 0
    assert [len(log.partitions.list_used(topic)) for topic in (kept, dropped, deleted_elsewhere)] == [1, 0, 0]
