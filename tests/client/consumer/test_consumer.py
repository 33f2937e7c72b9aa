"""The consumer on real servers: polls, seeks, commits, failovers, and closing."""

import asyncio
import contextlib
from typing import Any

import pytest

from redbroker import Connection, Consumer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.consumer import CLOSED, RebalanceListener
from redbroker.client.consumer.partition_state import LogTruncatedError
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.reconciliation import LEAVE
from redbroker.settings.config import SettingsError
from tests.support.clusters import Cluster
from tests.support.errors import raises_code
from tests.support.reading import FIRST, append, orders, reader, values
from tests.support.servers import Server
from tests.support.through import FIRST_EPOCH
from tests.support.waiting import until


async def test_records_arrive_in_order_and_new_ones_end_the_wait(connection: Connection) -> None:
    topic = await orders(connection, b"a", b"b", b"c")
    async with reader(connection, "orders") as consumer:
        assert await values(consumer, 1) == [b"a"]
        assert (await anext(consumer)).value == b"b"
        assert await values(consumer, 1) == [b"c"]
        waiting = asyncio.create_task(anext(consumer))
        await asyncio.sleep(0.05)
        await append(connection, topic, b"d")
        record = await asyncio.wait_for(waiting, 5)
        assert (record.topic, record.partition, record.offset, record.value) == ("orders", 0, 3, b"d")
        assert record.timestamp_ms == 1_000


async def test_repr_shows_the_state_and_no_password(connection: Connection) -> None:
    assert repr(Consumer(storage="redis://:secret@127.0.0.1:1", group_id="g")) == "<Consumer of group 'g': closed>"
    topic = await orders(connection, b"a")
    async with reader(connection, "orders") as consumer:
        await values(consumer, 1)
        assert repr(consumer).endswith(", 1 partitions>")
    assert repr(consumer).endswith(": closed>")
    assert "log start 0, high watermark 1," in repr(connection.engine.log.partitions.get(topic, 0))


async def test_a_cancelled_poll_loses_no_records(connection: Connection) -> None:
    topic = await orders(connection)
    async with reader(connection, "orders") as consumer:
        for attempt in range(20):
            waiting = asyncio.create_task(consumer.getmany(10, timeout_ms=5_000))
            await asyncio.sleep(0.001 * (attempt % 3))
            waiting.cancel()
            await asyncio.wait({waiting})
        await append(connection, topic, b"a", b"b")
        assert await values(consumer, 2) == [b"a", b"b"]


async def test_seek_by_offset_and_time_and_to_both_ends(connection: Connection) -> None:
    topic = await orders(connection, b"a", b"b", b"c")
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        assert await values(consumer, 1) == [b"a"]
        await consumer.seek(FIRST, 2)
        assert await values(consumer, 1) == [b"c"]
        await consumer.seek_to_time(1_001)
        assert await values(consumer, 2) == [b"b", b"c"]
        await consumer.seek_to_beginning()
        assert await values(consumer, 3) == [b"a", b"b", b"c"]
        await consumer.seek_to_end(FIRST)
        assert await consumer.position(FIRST) == 3
        await append(connection, topic, b"d")
        assert await values(consumer, 1) == [b"d"]
        assert await consumer.offsets_for_times({FIRST: 1_001}) == {FIRST: 1}
        assert await consumer.end_offsets() == {FIRST: 4}
        assert await consumer.beginning_offsets(FIRST) == {FIRST: 0}


async def test_a_seek_overrides_a_position_that_is_being_looked_up(connection: Connection) -> None:
    await orders(connection, b"a", b"b", b"c")
    async with reader(connection, auto_offset_reset="latest") as consumer:
        for attempt in range(20):
            consumer.assign([FIRST])
            for _ in range(attempt % 4):
                await asyncio.sleep(0)
            await consumer.seek_to_time(1_001)
            assert await values(consumer, 2) == [b"b", b"c"]
            consumer.assign([])


@pytest.mark.virtual_time
@pytest.mark.parametrize("ending", ["close", "unassign"])
async def test_the_wait_for_a_position_ends_with_the_consumer_or_its_assignment(
    connection: Connection, ending: str
) -> None:
    async with reader(connection) as consumer:
        consumer.assign([FIRST])  # its topic does not exist
        waiting = asyncio.create_task(consumer.position(FIRST))
        await asyncio.sleep(1)
        if ending == "unassign":
            consumer.assign([])
            await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert waiting.done()
    assert ("is closed" if ending == "close" else "is not assigned") in str(waiting.exception())


async def test_a_pause_can_keep_fetched_records(connection: Connection) -> None:
    topic = await orders(connection, b"a", b"b", b"c", partitions=2)
    async with reader(connection) as consumer:
        consumer.assign([FIRST, TopicPartition("orders", 1)])
        assert await values(consumer, 1) == [b"a"]
        consumer.pause(FIRST, keep=True)
        await append(connection, topic, b"d", partition=1)
        assert await values(consumer, 1) == [b"d"]
        assert await consumer.position(FIRST) == 1
        assert consumer.health().lag_s > 0
        consumer.resume(FIRST)
        assert await values(consumer, 2) == [b"b", b"c"]
        await consumer.seek(FIRST, 0)
        assert await values(consumer, 1) == [b"a"]
        consumer.pause(FIRST, keep=True)
        await consumer.seek(FIRST, 2)
        consumer.resume(FIRST)
        assert await values(consumer, 1) == [b"c"]


async def test_a_paused_partition_does_not_delay_others(connection: Connection) -> None:
    topic = await orders(connection, b"a", b"b", partitions=2)
    await append(connection, topic, b"c", partition=1)
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        assert await values(consumer, 1) == [b"a"]
        consumer.pause(FIRST)
        consumer.assign([FIRST, TopicPartition("orders", 1)])
        assert await values(consumer, 1) == [b"c"]
        assert await consumer.getmany(timeout_ms=50) == []
        consumer.resume(FIRST)
        assert await values(consumer, 1) == [b"b"]


async def test_an_error_in_the_block_leaves_the_last_record_uncommitted(connection: Connection) -> None:
    await orders(connection, b"a", b"b", b"c")
    settings = {"group_id": "billing", "auto_commit_interval_ms": 20}
    with pytest.raises(RuntimeError, match="mine"):
        async with reader(connection, "orders", **settings) as consumer:
            assert (await anext(consumer)).value == b"a"
            assert (await anext(consumer)).value == b"b"
            raise RuntimeError("mine")
    async with reader(connection, "orders", **settings) as consumer:
        assert (await anext(consumer)).value == b"b"
    async with reader(connection, "orders", **settings) as consumer:  # the last one left without an error
        assert (await anext(consumer)).value == b"c"
        await consumer.commit()
        committed = (await consumer.committed(FIRST))[FIRST]
        assert committed is not None
        assert (committed.offset, committed.leader_epoch) == (3, FIRST_EPOCH)


async def test_deleted_records_before_the_position_apply_auto_offset_reset(connection: Connection) -> None:
    topic = await orders(connection, b"a", b"b")
    await append(connection, topic, b"c")
    await connection.engine.log.trim([(topic, 0, 2)])
    async with reader(connection, auto_offset_reset="none") as consumer:
        consumer.assign([FIRST])
        consumer.default_to_beginning(FIRST)  # only for the first position
        assert await values(consumer, 1) == [b"c"]
        await consumer.seek(FIRST, 0)
        with raises_code(ErrorCode.OFFSET_OUT_OF_RANGE, match="auto_offset_reset is none"):
            await consumer.getmany()
        await consumer.seek_to_beginning(FIRST)
        assert await values(consumer, 1) == [b"c"]
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        await consumer.seek(FIRST, 0)
        assert await values(consumer, 1) == [b"c"]


async def test_a_record_that_cannot_be_decoded_raises_or_is_skipped(connection: Connection) -> None:
    await orders(connection, b"1", b"x", b"3")
    async with reader(connection, "orders", value_deserializer=int) as consumer:
        assert await values(consumer, 1) == [1]
        for _ in range(2):
            with raises_code(ErrorCode.CORRUPT_MESSAGE, "orders:0:1: the deserializer failed with ValueError") as error:
                await consumer.getmany()
            assert isinstance(error.value.__cause__, ValueError)
        assert await consumer.position(FIRST) == 1
        await consumer.seek(FIRST, 2)
        assert await values(consumer, 1) == [3]
    async with reader(connection, "orders", value_deserializer=int, undecodable="skip") as consumer:
        assert await values(consumer, 2) == [1, 3]
        assert consumer.skipped() == {"orders": 1}


async def test_buffers_are_limited_to_prefetch_bytes(connection: Connection) -> None:
    topic = await orders(connection, partitions=3)
    for number in range(60):
        await append(connection, topic, bytes(20_000), partition=number % 3)
    async with reader(connection, "orders", prefetch_bytes=200_000) as consumer:
        seen = 0
        most = 0
        while seen < 60:
            await asyncio.sleep(0.01)
            most = max(most, sum(each.buffered_bytes for each in consumer._partitions.values()))
            seen += len(await consumer.getmany(1))
        assert 60_000 < most <= 200_000 + 21_000


async def test_a_commit_for_a_partition_of_another_member_is_rejected(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    settings = {"group_id": "billing", "enable_auto_commit": False}
    async with reader(connection, "orders", **settings) as first, reader(connection, **settings) as second:
        assert await values(first, 1) == [b"a"]
        second.subscribe(["orders"])
        lost: list[TopicPartition] = []

        class Listener(RebalanceListener):
            async def on_lost(self, partitions: Any) -> None:
                lost.extend(partitions)

        first._assignment.listener = Listener()
        await until(lambda: second.health().state == "standby")
        assert first.membership is not None
        out = ConsumerHeartbeat(first.membership.member_id, LEAVE)  # as if an administrator removed the member
        await connection.engine.groups.handle("billing", out)
        await until(lambda: second.assignment())
        with pytest.raises(KafkaError) as raised:
            await first.commit({FIRST: 1})
        assert raised.value.code in (ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.STALE_MEMBER_EPOCH)
        assert await values(second, 2) == [b"a", b"b"]
        assert await second.committed(FIRST) == {FIRST: None}
        await until(lambda: first.health().state == "standby")
        assert lost == [FIRST]


async def test_reading_from_a_cluster(cluster: Cluster) -> None:
    async with Connection(cluster.url) as connection:
        topic = await orders(connection, partitions=6)
        for number in range(6):
            await append(connection, topic, b"%d" % number, partition=number)
        async with reader(connection, "orders", group_id="billing") as consumer:
            assert sorted(await values(consumer, 6)) == [b"%d" % number for number in range(6)]


async def test_a_redis_restart_loses_and_repeats_no_records() -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        async with Connection(server.unix_url) as connection:
            topic = await orders(connection, b"a")
            async with reader(connection, "orders", group_id="billing") as consumer:
                assert await values(consumer, 1) == [b"a"]
                await consumer.commit()
                server.kill()
                waiting = asyncio.create_task(values(consumer, 1))
                await asyncio.sleep(0.5)
                server.restart()
                await append(connection, topic, b"b")
                assert await waiting == [b"b"]
                await consumer.commit()
                committed = (await consumer.committed(FIRST))[FIRST]
                assert committed is not None and committed.offset == 2


async def test_close_timeout_ms_applies_if_redis_does_not_respond() -> None:
    with Server() as server:
        async with Connection(server.unix_url, storage_timeout_ms=1_000) as connection:
            await orders(connection, b"a")
            async with asyncio.timeout(5):
                async with reader(connection, "orders", group_id="billing", close_timeout_ms=200) as consumer:
                    assert await values(consumer, 1) == [b"a"]
                    server.stop()
            server.cont()


@pytest.mark.parametrize("reset", ["earliest", "none"])
async def test_a_truncated_log_raises_or_reading_continues_there(reset: str, caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server:
        async with Connection(server.unix_url) as connection:
            topic = await orders(connection, b"a", b"b")
            server.command("SAVE")
            await append(connection, topic, b"c", b"d")
            async with reader(connection, auto_offset_reset=reset) as consumer:
                consumer.assign([FIRST])
                await consumer.seek(FIRST, 0)
                assert await values(consumer, 4) == [b"a", b"b", b"c", b"d"]
                server.restart()  # c and d are gone, as after a failover to a replica without them
                async with asyncio.timeout(10):
                    while (await connection.engine.log.bounds([(topic, 0)]))[0].leader_epoch == 1:  # type: ignore[union-attr]  # noqa: ASYNC110
                        await asyncio.sleep(0.02)
                await append(connection, topic, b"e")
                if reset == "none":
                    with pytest.raises(
                        LogTruncatedError, match="truncated the log to offset 2, but records before offset 4 were read"
                    ):
                        await values(consumer, 1)
                    await consumer.seek(FIRST, 2)
                else:
                    assert await values(consumer, 1) == [b"e"]
                    assert "Reading continues at offset 2" in caplog.text
                    await consumer.seek(FIRST, 2)
                assert await values(consumer, 1) == [b"e"]


async def test_a_consumer_with_lag_and_no_progress_is_stuck(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    async with reader(connection, "orders", stuck_after_ms=50) as consumer:
        assert (await anext(consumer)).value == b"a"
        await until(lambda: consumer.health().state == "stuck")
        health = consumer.health()
        assert health.lag_records == 1
        assert health.lag_s > 0
        assert not health.healthy
        assert (await anext(consumer)).value == b"b"
        await consumer.getmany(timeout_ms=20)
        assert consumer.health().lag_records == 0
        assert consumer.health().state == "joined"


async def test_invalid_topics_and_settings_are_rejected(connection: Connection) -> None:
    with pytest.raises(KafkaError, match="A URL is not the name of a topic"):
        Consumer("orders", "redis://:secret@localhost:6379")
    with pytest.raises(KafkaError, match="'no/topic' contains characters other than"):
        Consumer("no/topic")
    with pytest.raises(SettingsError, match="storage_url is wrong"):
        Consumer("orders", storage=5)  # type: ignore[arg-type]
    with pytest.raises(SettingsError, match="key_prefix is a setting of the connection that a consumer shares"):
        Consumer("orders", storage=connection, key_prefix="other")
    async with Consumer(storage=connection, group_id="billing") as consumer:
        with pytest.raises(KafkaError, match="contains characters other than"):
            consumer.subscribe(["no/topic"])
        with pytest.raises(TypeError, match=r"Topics must be a list. Fix: subscribe\(\['orders'\]\)"):
            consumer.subscribe("orders")


async def test_a_poll_without_partitions_raises(connection: Connection) -> None:
    await orders(connection, b"a")
    async with reader(connection, default_api_timeout_ms=100) as consumer:
        for read in (consumer.getmany, consumer.__anext__):
            with pytest.raises(RuntimeError, match="This consumer has no partitions"):
                await asyncio.wait_for(read(), 5)
        consumer.assign([FIRST])
        assert await values(consumer, 1) == [b"a"]
        nowhere = TopicPartition("nowhere", 0)
        consumer.assign([nowhere])
        with raises_code(ErrorCode.REQUEST_TIMED_OUT, match=r"nowhere:0: its position was not found within .* \(100\)"):
            await consumer.position(nowhere)


@pytest.mark.parametrize("method", ["anext", "getmany"])
async def test_each_record_goes_to_one_of_several_tasks(connection: Connection, method: str) -> None:
    topic = await orders(connection)
    found: list[int] = []
    async with reader(connection, "orders") as consumer:

        async def work() -> None:
            while True:
                records = [await anext(consumer)] if method == "anext" else await consumer.getmany(3)
                found.extend(each.offset for each in records)
                await asyncio.sleep(0.001)

        tasks = [asyncio.create_task(work()) for _ in range(3)]
        for _ in range(10):
            await append(connection, topic, *[b"v"] * 20)
        await until(lambda: len(found) >= 200)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert sorted(found) == list(range(200))


async def test_closing_ends_waiting_polls(connection: Connection) -> None:
    await orders(connection)
    for topics in (("orders",), ()):
        async with reader(connection, *topics) as consumer:
            if not topics:
                consumer.assign([FIRST])
            waiting = [asyncio.create_task(anext(consumer)), asyncio.create_task(consumer.getmany(1, 60_000))]
            await asyncio.sleep(0.05)
        done, late = await asyncio.wait(waiting, timeout=10)
        assert not late
        assert {str(task.exception()) for task in done} == {CLOSED}


async def test_unsubscribing_ends_waiting_polls(connection: Connection) -> None:
    await orders(connection)
    async with reader(connection, "orders", group_id="g") as consumer:
        await until(consumer.assignment)
        for unsubscribe in (True, False):
            waiting = asyncio.create_task(anext(consumer))
            await asyncio.sleep(0.05)
            if unsubscribe:
                await consumer.unsubscribe()
            else:
                consumer.assign([])
            with pytest.raises(RuntimeError, match="This consumer has no partitions"):
                await asyncio.wait_for(waiting, 10)
            consumer.assign([FIRST])


async def test_no_tasks_remain_after_a_failed_start_or_a_cancelled_close(
    connection: Connection, valkey: Server
) -> None:
    await orders(connection)
    connection.engine.start_reading()  # the tasks of this role stay with the connection
    before = asyncio.all_tasks()
    consumer = Consumer(storage=valkey.unix_url)
    consumer.subscribe(pattern="ord.*")
    with pytest.raises(KafkaError, match="A pattern needs a group"):
        await consumer.__aenter__()
    await until(lambda: asyncio.all_tasks() <= before)

    async def read() -> None:
        async with reader(connection, "orders", group_id="g") as consumer:
            opened.set()
            await anext(consumer)

    opened = asyncio.Event()
    reading = asyncio.create_task(read())
    await opened.wait()
    await asyncio.sleep(0.05)
    reading.cancel()
    await asyncio.sleep(0)
    reading.cancel()  # while it closes
    await asyncio.wait({reading})
    await until(lambda: asyncio.all_tasks() <= before)


async def test_a_listener_can_request_and_change_the_position_of_new_partitions(connection: Connection) -> None:
    await orders(connection, b"a", b"b")

    class Listener(RebalanceListener):
        async def on_assigned(self, partitions: Any) -> None:
            for each in partitions:
                await consumer.seek(each, await consumer.position(each) + 1)

    async with reader(connection, group_id="g", default_api_timeout_ms=5_000) as consumer:
        consumer.subscribe(["orders"], listener=Listener())
        assert await values(consumer, 1) == [b"b"]


async def test_a_corrupt_record_does_not_finish_the_polled_ones_before_it(connection: Connection) -> None:
    topic = await orders(connection, *[b"v"] * 500)
    await append(connection, topic, b"broken")
    settings = {"group_id": "g", "value_deserializer": {b"v": 1}.__getitem__}
    with pytest.raises(RuntimeError, match="mine"):
        async with reader(connection, "orders", **settings) as consumer:
            await until(lambda: consumer.health().lag_records == 501)
            assert len(await consumer.getmany(300)) == 300
            assert len(await consumer.getmany(300)) == 200  # the corrupt record follows them
            raise RuntimeError("mine")
    async with reader(connection, "orders", **settings) as consumer:
        assert (await anext(consumer)).offset == 300


@pytest.mark.parametrize(
    ("settings", "first_offset"),
    [({"group_id": "g"}, 0), ({}, 2), ({"group_id": "g", "auto_offset_reset": "latest"}, 2)],
)
async def test_a_new_group_begins_with_the_oldest_record(
    connection: Connection, settings: dict[str, Any], first_offset: int
) -> None:
    await orders(connection, b"a", b"b")
    async with Consumer("orders", storage=connection, **settings) as consumer:
        await until(consumer.assignment)
        assert await consumer.position(FIRST) == first_offset


async def test_a_group_whose_position_is_not_in_the_log_continues_with_the_oldest(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    async with Consumer(storage=connection, group_id="g") as consumer:
        await consumer.commit({FIRST: 100})
        consumer.assign([FIRST])
        assert await values(consumer, 2) == [b"a", b"b"]


@pytest.mark.parametrize("commits", [True, False])
async def test_a_second_reader_is_refused_if_commits_are_automatic(connection: Connection, commits: bool) -> None:
    await orders(connection)
    async with reader(connection, "orders", group_id="g", enable_auto_commit=commits) as consumer:
        waiting = asyncio.create_task(anext(consumer))
        await asyncio.sleep(0.01)
        with pytest.raises(RuntimeError, match="its own consumer") if commits else contextlib.nullcontext():
            await consumer.getmany(timeout_ms=0)
        waiting.cancel()
        assert await consumer.getmany(timeout_ms=0) == []
