"""Witnesses outlast deletions, stay bounded, and never claim a loss for what they have dropped."""

import time
from uuid import uuid4

from redbroker import Connection
from redbroker.base.errors import ErrorCode, value_or_raise
from redbroker.broker.api.produce import convert_batch
from redbroker.engine.log.log import Append
from redbroker.engine.log.witnesses import UNKNOWN, pin_batch
from redbroker.features.outbox.ownership import create_witnesses
from redbroker.wire.records import Record, build_batch
from tests.support.servers import Server


async def test_only_a_topic_that_has_existed_is_remembered(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        witnesses = create_witnesses(connection.engine)
        topic = await connection.engine.topics.ensure("orders", 1)
        assert not await witnesses.witness_topic("orders", uuid4())
        assert await witnesses.witness_topic("orders", topic.id)
        await connection.engine.topics.delete("orders")
        assert await witnesses.witness_topic("orders", topic.id)


async def test_a_number_grows_only_in_its_epoch_and_is_unknown_when_it_is_dropped(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        witnesses = create_witnesses(connection.engine)
        topic = await connection.engine.topics.ensure("orders", 1)
        [end] = await connection.engine.log.epoch_end([(topic, 0, -1)])
        epoch = value_or_raise(end).leader_epoch
        assert [await witnesses.witness_partition(topic, 0, epoch, 1, number) for number in (0, 5, 3)] == [0, 5, 5]
        assert await witnesses.witness_partition(topic, 0, epoch + 1, writer=1, number=5) == 0
        for writer in range(2, 102):
            await witnesses.witness_partition(topic, 0, epoch, writer, number=1)
        numbers = [await witnesses.witness_partition(topic, 0, epoch, writer, number=0) for writer in (1, 2, 102)]
        assert numbers == [UNKNOWN, 1, 0]


async def test_a_batch_stays_pinned_if_a_worker_compresses_it(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        log = connection.engine.log
        topic = await connection.engine.topics.create("orders", 1, {"compression.type": "gzip"})
        [end] = await log.epoch_end([(topic, 0, -1)])
        epoch = value_or_raise(end).leader_epoch
        now_ms = int(time.time() * 1000)
        batch = build_batch([Record(0, now_ms, None, b"order", ())])
        appends = [convert_batch(Append.of(topic, 0, pin_batch(batch, pin)), now_ms) for pin in (epoch + 1, epoch)]
        fenced, stored = await log.append(appends, acks=-1, timeout_ms=5_000)
        assert (getattr(fenced, "code", None), value_or_raise(stored).base_offset) == (ErrorCode.FENCED_LEADER_EPOCH, 0)
