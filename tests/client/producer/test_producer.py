"""A producer with a real Valkey: offsets, order, errors, the buffer, closing."""

import asyncio
import contextlib
import gc
import random
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import Connection, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.errors import BufferFullError, DeliveryError, SerializationError
from redbroker.client.producer.delivery import UNREAD_FAILURES_MAX, Delivery
from redbroker.client.producer.partitioning import STICK_BYTES
from redbroker.engine.slots import key_slot
from redbroker.settings.config import SettingsError
from redbroker.wire.compression import CODECS
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.records import Record, iter_records, read_header
from tests.support.engines import read_partition
from tests.support.failures import paused
from tests.support.repetitions import in_long, in_real_time
from tests.support.servers import Server, wait_until
from tests.support.storages import impatient
from tests.support.waiting import until

SMALL_BYTES = 12_000_000


async def stored(producer: Producer, topic: str, partition: int = 0) -> list[Record]:
    """Every record of a partition, as the log stores it."""
    found = producer._engine.topics.all()[topic]
    read = await read_partition(producer._engine, found, partition)
    return [
        record._replace(offset=record.offset - read_header(batch.batch).base_offset + batch.base_offset)
        for batch in read.batches
        for record in iter_records(batch.batch)
    ]


async def test_a_record_is_stored_unchanged_and_send_returns_its_offset(valkey: Server) -> None:
    async with Producer(valkey.unix_url) as producer:
        sent = await producer.send("t", b"v", key=b"k", headers={"a": b"1", "b": None}, partition=2, timestamp_ms=7)
        assert sent == ("t", 2, 0, 7)
        again = await producer.send("t", "é", key="k", headers=[("a", "1")], partition=2)
        assert again.offset == 1
        first, second = await stored(producer, "t", 2)
    assert first == Record(0, 7, b"k", b"v", [("a", b"1"), ("b", None)])
    assert (second.key, second.value, second.headers) == (b"k", "é".encode(), [("a", b"1")])
    assert second.timestamp == again.timestamp_ms


@pytest.mark.parametrize("codec", ["none", "zstd", *in_long("gzip", "snappy", "lz4")])
async def test_many_records_keep_the_order_of_their_partition(valkey: Server, codec: str) -> None:
    async with Producer(valkey.unix_url, compression=codec, batch_bytes=4_000, num_partitions=3) as producer:
        futures = [producer.send_nowait("t", b"%d" % n, key=b"%d" % (n % 10)) for n in range(3_000)]
        await producer.flush()
        places = [future.result() for future in futures]
        for partition in range(3):
            records = await stored(producer, "t", partition)
            values = [int(record.value or b"") for record in records]
            assert values == sorted(values)
            for record in records:
                assert partition == choose_partition(record.key or b"", 3)
                assert places[int(record.value or b"")][:3] == ("t", partition, record.offset)
    assert {sent.partition for sent in places} == {0, 1, 2}


async def test_the_codec_of_a_topic_overrides_the_producers(valkey: Server) -> None:
    async with Producer(valkey.unix_url, compression="zstd") as producer:
        for wanted, codec in (("producer", "zstd"), ("uncompressed", "none"), ("gzip", "gzip")):
            topic = await producer._engine.topics.create(wanted, 1, {"compression.type": wanted})
            await producer.send(wanted, b"v" * 500)
            read = await read_partition(producer._engine, topic)
            assert [read_header(each.batch).codec for each in read.batches] == [CODECS[codec]]


async def test_keyless_records_spread_over_the_partitions(valkey: Server) -> None:
    async with Producer(valkey.unix_url, num_partitions=3) as producer:
        # Each record is large enough to change the partition; 40 random choices of one in two reach all three.
        used = {(await producer.send("t", b"x" * STICK_BYTES)).partition for _ in range(40)}
    assert used == {0, 1, 2}


async def test_a_custom_partitioner_chooses_the_partition(valkey: Server) -> None:
    async with Producer(valkey.unix_url, partitioner=lambda topic, key, count: count - 1) as producer:
        assert (await producer.send("t", b"v", key=b"k")).partition == 3
        assert (await producer.send("t", b"v", partition=0)).partition == 0
    async with Producer(valkey.unix_url, partitioner=lambda topic, key, count: count) as producer:
        with pytest.raises(DeliveryError, match="t has partitions 0 to 3, not 4"):
            await producer.send("t", b"v")


async def test_an_invalid_record_is_rejected_and_the_error_carries_it(valkey: Server) -> None:
    async with Producer(valkey.unix_url, message_bytes_max=1_000) as producer:
        await producer.send("t", b"x" * 920)
        with pytest.raises(DeliveryError, match=r"exceeds max\.message\.bytes of t, 1000") as large:
            await producer.send("t", b"x" * 1_000)
        assert large.value.message.endswith(" Fix: redbroker topic config t --set max.message.bytes=2048")
        assert large.value.code is ErrorCode.MESSAGE_TOO_LARGE and large.value.record.value == b"x" * 1_000
        with pytest.raises(SerializationError, match="value of a record for t could not be encoded: dict") as unfit:
            await producer.send("t", {"a": 1}, key=b"k")
        assert unfit.value.record.value == {"a": 1}
        for wrong in (1.5, 1 << 63):
            with pytest.raises(DeliveryError, match="is not a 64-bit integer"):
                producer.send_nowait("t", b"v", timestamp_ms=wrong)  # type: ignore[arg-type]
        with pytest.raises(SerializationError, match="headers"):
            producer.send_nowait("t", b"v", headers={"\ud800": b"1"})
        for headers in ({1: b""}, {"a": 1}, [(b"a", b"1")], [("a",)]):
            with pytest.raises(SerializationError, match=r"headers of a record .*: each is a str with bytes, str"):
                await producer.send("t", b"", headers=headers)  # type: ignore[arg-type]
        with pytest.raises(DeliveryError, match="partitions 0 to 3, not -1"):
            await producer.send("t", b"", partition=-1)
        with pytest.raises(DeliveryError, match=r"before 1970\. Fix: pass milliseconds since 1970"):
            await producer.send("t", b"", timestamp_ms=-5)
        with pytest.raises(DeliveryError, match="contains characters other than"):
            await producer.send("no/topic", b"")
        with pytest.raises(DeliveryError, match=r"A topic is a str, not b'topic'"):
            await producer.send(b"topic", b"")  # type: ignore[arg-type]


async def test_a_failed_look_up_is_logged_unless_the_caller_waits(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with Producer(valkey.unix_url, auto_create_topics=False) as producer:
        with pytest.raises(DeliveryError):
            await producer.send("missing", b"watched")
        assert not caplog.records

        producer.send_nowait("missing", b"a")
        producer.send_nowait("missing", b"b")
        with pytest.raises(DeliveryError):
            await producer.flush()
        [message] = caplog.messages
        assert message.startswith("An attempt to send 2 records to missing has failed")
        assert producer.counts() == ({}, {"missing": 3})


async def test_a_missing_topic_is_created_only_if_that_is_allowed(valkey: Server) -> None:
    async with Producer(valkey.unix_url, auto_create_topics=False) as producer:
        futures = [producer.send_nowait("t", b"v"), producer.send_nowait("t", b"w")]
        results = await asyncio.gather(*futures, return_exceptions=True)
        assert {each.code for each in results if isinstance(each, DeliveryError)} == {
            ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        }
        assert [each.record.value for each in results if isinstance(each, DeliveryError)] == [b"v", b"w"]
        with pytest.raises(KafkaError, match="auto_create_topics is off"):
            await producer.partitions_for("t")
    async with Producer(valkey.unix_url, num_partitions=2) as producer:
        futures = [producer.send_nowait("t", b"%d" % n, partition=1) for n in range(3)]
        assert [sent.offset for sent in await asyncio.gather(*futures)] == [0, 1, 2]
        assert await producer.partitions_for("t") == [TopicPartition("t", 0), TopicPartition("t", 1)]


async def test_the_configs_of_a_topic_are_applied(valkey: Server) -> None:
    async with Producer(valkey.unix_url) as producer:
        await producer._engine.topics.create("compact", 1, {"cleanup.policy": "compact"})
        await producer._engine.topics.create("stamped", 1, {"message.timestamp.type": "LogAppendTime"})
        await producer._engine.topics.create("young", 1, {"message.timestamp.before.max.ms": "1000"})
        with pytest.raises(DeliveryError, match="compact is compacted, so its records need a key"):
            await producer.send("compact", b"v")
        await producer.send("compact", None, key=b"k")
        sent = await producer.send("stamped", b"v", timestamp_ms=5)
        assert sent.timestamp_ms > 1_000_000
        assert [record.timestamp for record in await stored(producer, "stamped")] == [sent.timestamp_ms]
        with pytest.raises(DeliveryError, match=r"message\.timestamp\.before\.max\.ms of young"):
            await producer.send("young", b"v", timestamp_ms=5)


async def test_the_producer_uses_added_partitions_and_a_recreated_topic(valkey: Server) -> None:
    async with Producer(valkey.unix_url) as producer:
        topics = producer._engine.topics
        await topics.create("t", 1)
        await producer.send("t", b"v")
        await topics.grow("t", 2)
        assert (await producer.send("t", b"v", partition=1)).offset == 0
        await topics.delete("t")
        assert (await producer.send("t", b"v", partition=3)).offset == 0


async def test_records_in_flight_go_to_a_topic_that_another_client_recreated(valkey: Server) -> None:
    async with Producer(valkey.unix_url) as producer, Connection(valkey.unix_url) as other:
        await producer.send("t", b"old", partition=0)
        producer._engine.topics.changed = lambda: None  # type: ignore[method-assign]  # it gets no notifications
        await other.engine.topics.delete("t")
        await other.engine.topics.create("t", 1)
        assert (await producer.send("t", b"new", partition=0)).offset == 0
        assert [record.value for record in await stored(producer, "t")] == [b"new"]


async def test_if_the_buffer_is_full_send_nowait_raises_and_send_waits(valkey: Server) -> None:
    async with Producer(valkey.unix_url, buffer_bytes=2_000, linger_ms=200) as producer:
        await producer.partitions_for("t")
        futures: list[Delivery] = []
        with pytest.raises(BufferFullError, match=r"buffer_bytes \(2000\)"):
            futures.extend(producer.send_nowait("t", b"x" * 100) for _ in range(100))
        assert 10 <= len(futures) <= 20
        assert await asyncio.gather(*(producer.send("t", b"y" * 100) for _ in range(50)))
        assert all(future.done() for future in futures)
        with pytest.raises(DeliveryError, match=r"exceeds buffer_bytes, 2000\. Fix: .* buffer_bytes=2048"):
            await producer.send("t", b"x" * 2_000)
        assert producer._pool.free == producer._pool.size


async def test_waiting_sends_keep_their_order_and_flush_and_close_wait_for_them(valkey: Server) -> None:
    async with Producer(valkey.unix_url, buffer_bytes=10_000, num_partitions=1) as producer:
        sizes = [50 + 997 * number % 3_000 for number in range(300)]
        sends = [asyncio.create_task(producer.send("t", bytes(size))) for size in sizes]
        await asyncio.sleep(0)
        sends[-1].cancel()
        await asyncio.wait({sends[-1]})
        await producer.flush()
        await asyncio.sleep(0)
        assert [send.result().offset for send in sends[:-1]] == list(range(299))
        sends = [asyncio.create_task(producer.send("t", bytes(size))) for size in sizes]
        await asyncio.sleep(0)
    assert [send.result().offset for send in sends] == list(range(299, 599))


async def test_with_max_block_ms_0_a_record_for_an_unknown_topic_is_stored(valkey: Server) -> None:
    async with Producer(valkey.unix_url, max_block_ms=0) as producer, Connection(valkey.unix_url) as other:
        assert (await producer.send("new", b"v", partition=0)).offset == 0
        producer._engine.topics.changed = lambda: None  # type: ignore[method-assign]  # it gets no notifications
        await other.engine.topics.create("existing", 1)
        assert (await producer.send("existing", b"v")).offset == 0


async def test_an_error_of_the_partitioner_fails_only_its_record(valkey: Server) -> None:
    def first_byte(topic: str, key: bytes | None, partitions: int) -> int:
        assert key is not None
        return key[0] % partitions

    async with Producer(valkey.unix_url, partitioner=first_byte) as producer:
        without, with_key = (producer.send_nowait("new", b"v", key=key) for key in (None, b"\1"))
        with pytest.raises(DeliveryError, match="The partitioner failed: AssertionError"):
            await asyncio.wait_for(without, 10)
        assert (await asyncio.wait_for(with_key, 10)).partition == 1
        assert producer._pool.free == producer._pool.size


async def test_wrong_timestamps_for_a_new_topic_fail_only_their_records(valkey: Server) -> None:
    async with Producer(valkey.unix_url, num_partitions=1) as producer:
        wrong: list[Any] = ["now", 1.5, 1 << 63, -1 << 64]
        late = [producer.send_nowait("t", b"v", timestamp_ms=each) for each in wrong]
        right = producer.send_nowait("t", b"v", headers=None)
        async with asyncio.timeout(20):
            for each in late:
                with pytest.raises(DeliveryError, match="is not a 64-bit integer"):
                    await each
            assert (await right).offset == 0
            assert (await producer.send("t", "text", headers=None)).offset == 1


async def test_the_record_of_a_cancelled_send_is_still_stored(valkey: Server) -> None:
    async with Producer(valkey.unix_url) as producer:
        await producer.partitions_for("t")
        tasks = [asyncio.create_task(producer.send("t", b"%d" % n, partition=0)) for n in range(10)]
        await asyncio.sleep(0)
        for task in tasks[::2]:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert [isinstance(each, asyncio.CancelledError) for each in results] == [True, False] * 5
        assert (await producer.send("t", b"10", partition=0)).offset == 10
        assert [record.value for record in await stored(producer, "t")] == [b"%d" % n for n in range(11)]


async def test_close_delivers_accepted_records_and_rejects_new_ones(valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection:
        async with Producer(connection, {"linger.ms": 60_000}) as producer:
            future = producer.send_nowait("t", b"v")
        assert future.result().offset == 0
        with pytest.raises(RuntimeError, match="not open"):
            await producer.send("t", b"v")
        async with producer:
            again = producer.send_nowait("t", b"again")
        assert again.done()


async def test_close_does_not_hang_while_redis_hangs() -> None:
    with Server() as server:
        producer = Producer(server.unix_url)
        async with producer:
            await producer.send("t", b"v", partition=0)
            with paused(server), impatient(producer._engine.storage, 300):
                future = producer.send_nowait("t", b"w", partition=0)
                async with asyncio.timeout(30):
                    with pytest.raises(DeliveryError, match="closed before"):
                        await producer.close(0.1)
            with pytest.raises(DeliveryError, match="closed before") as lost:
                future.result()
            assert lost.value.record.value == b"w"


async def test_acks_0_does_not_wait_for_the_log(valkey: Server) -> None:
    async with Producer(valkey.unix_url, acks=0) as producer:
        sent = await producer.send("t", b"v", partition=0)
        assert sent[:3] == ("t", 0, -1)
        await producer.flush()
        await until(lambda: stored(producer, "t"))
        assert [record.value for record in await stored(producer, "t")] == [b"v"]


async def test_serializers_encode_keys_and_values(valkey: Server) -> None:
    def fail(value: Any) -> bytes:
        raise ValueError("not today")

    async with Producer(valkey.unix_url, value_serializer=lambda value: b"<%d>" % value) as producer:
        await producer.send("t", 7, partition=0)
        assert [record.value for record in await stored(producer, "t")] == [b"<7>"]
    async with Producer(valkey.unix_url, key_serializer=fail) as producer:
        with pytest.raises(SerializationError, match="The key of a record for t could not be encoded: not today"):
            await producer.send("t", b"", key=7)


def test_a_wrong_setting_raises_in_the_constructor() -> None:
    with pytest.raises(SettingsError, match="acks must be all, 1 or 0"):
        Producer(acks=2)
    with pytest.raises(SettingsError, match="linger is not a setting of a producer; did you mean linger_ms"):
        Producer(None, {"linger": 1})
    assert Producer(None, {"compression.type": "zstd", "batch.size": 1}).config.compression == "zstd"


# --- Redis fails ------------------------------------------------------------------------------------------------


async def test_after_redis_hung_each_record_is_stored_once() -> None:
    with Server() as server:
        async with Producer(server.unix_url, batch_bytes=500, retry_backoff_ms=20) as producer:
            await producer.send("t", b"0", partition=0)
            with paused(server), impatient(producer._engine.storage, 300):
                futures = [producer.send_nowait("t", b"%d" % n, partition=0) for n in range(1, 200)]
                await asyncio.sleep(1)
            await producer.flush(30)
            assert [future.result().offset for future in futures] == list(range(1, 200))
            assert [record.value for record in await stored(producer, "t")] == [b"%d" % n for n in range(200)]


def fail_over(cluster: Any, slot: int) -> None:
    """Wait for the failover, then start the killed node as a replica: acks=all needs two copies."""

    def promoted() -> bool:
        with contextlib.suppress(AssertionError):
            return cluster.master_of(slot).command("ROLE")[0] == b"master"
        return False

    wait_until(promoted, 30, "failover")
    cluster.heal()


@pytest.mark.slow
async def test_after_a_failover_each_record_is_stored_once(cluster: Any) -> None:

    async with Producer(cluster.url, batch_bytes=2_000, num_partitions=3, storage_timeout_ms=1_000) as producer:
        await producer.partitions_for("t")
        found = producer._engine.topics.all()["t"]
        log_key = producer._engine.log.partitions.get(found, 0).keys.log
        futures = []
        for n in range(3_000):
            futures.append(producer.send_nowait("t", b"%d" % n, partition=n % 3))
            if n % 100 == 0:
                await asyncio.sleep(0.005)
            if n == 1_000:
                cluster.master_of(key_slot(log_key)).kill()
                back = asyncio.create_task(asyncio.to_thread(fail_over, cluster, key_slot(log_key)))
        await back
        await producer.flush(60)
        for partition in range(3):
            numbers = [int(record.value or b"") for record in await stored(producer, "t", partition)]
            assert numbers == list(range(partition, 3_000, 3))
        for n, future in enumerate(futures):
            assert future.result().offset == n // 3


# --- reserved buffer space ------------------------------------------------------------------------------------------


async def test_plain_records_between_others_keep_their_order_and_timestamps(valkey: Server) -> None:
    async with Producer(valkey.unix_url, num_partitions=1, batch_bytes=2_000) as producer:
        for name in ("t", "u"):
            await producer.partitions_for(name)
        deliveries: dict[str, list[Delivery]] = {"t": [], "u": []}
        rng = random.Random(7)
        variants: list[dict[str, Any]] = [{}] * 6
        variants += [{"key": b"k"}, {"headers": [("h", b"v")]}, {"timestamp_ms": 1_000}, {"partition": 0}]
        for number in range(3_000):
            name = rng.choice("tttttu")
            deliveries[name].append(producer.send_nowait(name, b"%d" % number, **rng.choice(variants)))
            if not number % 500:
                deliveries[name].append(producer.send_nowait(name, None, key=b"gone"))
                await asyncio.sleep(0)
            if not number % 700:
                await producer.flush()
        await producer.flush()
        assert producer._pool.free == producer._pool.size
        for name, sent in deliveries.items():
            records = await stored(producer, name)
            assert [(each.offset, each.timestamp) for each in records] == [
                (each.result().offset, each.result().timestamp_ms) for each in sent
            ]
            numbers = [int(each.value) for each in records if each.value is not None]
            assert numbers == sorted(numbers)
            assert {each.timestamp for each in records} & {1_000}
            assert all(abs(each.timestamp - time.time() * 1_000) < 60_000 for each in records if each.timestamp > 1_000)


async def test_reserved_space_is_released_when_other_records_need_it(valkey: Server) -> None:
    async with Producer(valkey.unix_url, num_partitions=1, buffer_bytes=2_000, linger_ms=60_000) as producer:
        for name in ("t", "u"):
            await producer.partitions_for(name)
        deliveries = [producer.send_nowait("t", bytes(100)) for _ in range(3)]
        assert producer._pool.free == 0
        deliveries += [producer.send_nowait("u", bytes(100), key=b"k") for _ in range(11)]
        assert producer._pool.free == 2_000 - 11 * 134 - 3 * 133
        with pytest.raises(BufferFullError):
            producer.send_nowait("t", bytes(100))
        await producer.ready()
        deliveries.append(producer.send_nowait("t", bytes(100)))
        await producer.flush()
        assert deliveries[-1].result().offset == 3
        assert all(each.done() for each in deliveries) and producer._pool.free == producer._pool.size


async def test_new_configs_of_a_topic_apply_to_the_next_record(valkey: Server) -> None:
    async with Producer(valkey.unix_url, num_partitions=1, linger_ms=60_000) as producer:
        topics = producer._engine.topics
        await producer.partitions_for("t")
        first = [producer.send_nowait("t", b"v") for _ in range(2)]
        await topics.delete("t")
        await topics.create("t", 1, {"cleanup.policy": "compact"})
        with pytest.raises(DeliveryError, match="so its records need a key"):
            producer.send_nowait("t", b"v")
        await producer.flush(30)
        assert all(each.done() for each in first)


async def test_records_need_no_objects_and_are_freed_once_they_are_stored(valkey: Server) -> None:
    async with Producer(valkey.unix_url, num_partitions=1) as producer:
        await producer.send("t", b"first")
        value = bytes(1_000)
        alone = sys.getrefcount(value)
        gc.collect()
        gc.disable()
        try:
            before = len(gc.get_objects())
            for _ in range(5_000):
                producer.send_nowait("t", value)
            assert len(gc.get_objects()) - before < 1_000  # a few per batch
            held = producer.send_nowait("t", value)
            await producer.flush()
            assert held.result().offset == 5_001
            assert sys.getrefcount(value) == alone
        finally:
            gc.enable()


# --- a full Redis -----------------------------------------------------------------------------------------------------


@pytest.fixture
def small() -> Iterator[Server]:
    with Server("--maxmemory", str(SMALL_BYTES), "--maxmemory-policy", "noeviction") as server:
        yield server


@pytest.mark.parametrize("refuse_share", [0.9, 1.0], ids=["rejected by the engine", "rejected by Redis"])
async def test_while_redis_is_full_the_buffer_fills_up_and_each_record_is_stored_once(
    small: Server, refuse_share: float
) -> None:
    settings: dict[str, Any] = {"memory_check_ms": 20, "memory_throttle_share": refuse_share}
    settings |= {"memory_refuse_share": refuse_share, "retry_backoff_max_ms": 100}
    async with Producer(
        small.unix_url, compression="none", num_partitions=1, buffer_bytes=3_000_000, **settings
    ) as producer:
        futures = []
        with pytest.raises(TimeoutError):  # the buffer is full and stays full
            for number in range(1_000):
                while True:
                    try:
                        futures.append(producer.send_nowait("t", b"%6d" % number + bytes(100_000), partition=0))
                    except BufferFullError:
                        await asyncio.wait_for(producer.ready(), 2)
                    else:
                        break
        left = sum(not future.done() for future in futures)
        assert 0 < left <= 30
        assert len(futures) - left > 10
        small.command("CONFIG", "SET", "maxmemory", 10 * SMALL_BYTES)
        await producer.flush(30)
        assert [future.result().offset for future in futures] == list(range(len(futures)))
        records = await stored(producer, "t")
    assert [int((record.value or b"")[:6]) for record in records] == list(range(len(futures)))


async def test_a_producer_pauses_while_redis_fills_up(small: Server) -> None:
    settings: dict[str, Any] = {"memory_check_ms": 60_000, "memory_throttle_share": 0.01, "memory_refuse_share": 0.99}
    async with Producer(small.unix_url, num_partitions=1, throttle_ms_max=10_000, **settings) as producer:
        pressure = producer._engine.pressure
        await pressure.check()
        assert pressure.is_memory_short  # an empty server uses a tenth of its memory: the pause is about a second
        await producer.send("t", b"1", partition=0)
        later = producer.send_nowait("t", b"2", partition=0)
        with pytest.raises(KafkaError, match="1 records are not stored"):
            await producer.flush(0.1)
        pressure.short.clear()
        assert (await later).offset == 1


@pytest.mark.parametrize("fault", ["hangs", "killed"])
@pytest.mark.parametrize(("storage_timeout_ms", "limit_s"), [(15_000, 12), in_real_time("measures timeouts", 5_000, 4)])
async def test_while_redis_is_unreachable_records_fail_at_their_timeouts(
    fault: str, storage_timeout_ms: int, limit_s: float
) -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        async with Producer(
            server.unix_url,
            delivery_timeout_ms=600,
            max_block_ms=300,
            buffer_bytes=2_000,
            storage_timeout_ms=storage_timeout_ms,
        ) as producer:
            await until_sent(producer, b"first")  # on a busy machine, this can take longer than 0.6 s
            earlier = len(await stored(producer, "t")) - 1
            (server.stop if fault == "hangs" else server.kill)()
            began_s = time.monotonic()
            late = [producer.send_nowait("t", b"x" * 1_000, partition=0), producer.send_nowait("other", b"x")]
            with pytest.raises(BufferFullError, match=r"buffer_bytes \(2000\) were in use for max_block_ms \(300\)"):
                await producer.send("t", b"x" * 1_000)
            with pytest.raises(DeliveryError, match=r"Topic other was not found within 0\.6 s"):
                await late[1]
            with pytest.raises(DeliveryError, match=r"Not stored within delivery_timeout_ms \(600\)") as failed:
                await late[0]
            assert ("is unreachable" in failed.value.message) == (fault == "killed")
            assert time.monotonic() - began_s < limit_s, "it must not wait for storage_timeout_ms"
            (server.cont if fault == "hangs" else server.restart)()
            attempts = await until_sent(producer, b"last")
            values = [record.value for record in await stored(producer, "t")][earlier:]
        others = [value for value in values if value != b"x" * 1_000]
        assert others in [[b"first", *[b"last"] * times] for times in range(1, attempts + 1)]
        assert len(values) - len(others) <= 1  # a record that timed out may still be stored, once


async def test_the_producer_recovers_if_redis_restarts_without_its_topic() -> None:
    with Server() as server:
        async with Producer(server.unix_url, delivery_timeout_ms=600) as producer:
            await producer.send("t", b"first", partition=0)
            server.kill()
            server.restart()
            await until_sent(producer, b"last")
            assert [record.value for record in await stored(producer, "t")] == [b"last"]


async def until_sent(producer: Producer, value: bytes) -> int:
    """Send one record; retry while Redis starts. Return the number of attempts."""
    attempts = 0
    async with asyncio.timeout(20):
        while True:
            attempts += 1
            with contextlib.suppress(KafkaError):
                await producer.send("t", value, partition=0)
                return attempts


@pytest.mark.parametrize("end", ["flush", "close", "block"])
async def test_an_unread_error_is_raised_once(valkey: Server, end: str) -> None:
    async with Producer(valkey.unix_url, auto_create_topics=False) as producer:
        read = producer.send_nowait("missing", b"read")
        unread = producer.send_nowait("missing", b"unread")
        unread.add_done_callback(lambda _: None)
        with pytest.raises(DeliveryError):
            await read
        ends = {"flush": producer.flush, "close": producer.close, "block": lambda: producer.__aexit__(None, None, None)}
        with pytest.raises(DeliveryError, match=r"has not read: 1\.") as raised:
            await ends[end]()
        assert raised.value.record.value == b"unread"
        assert unread.exception() is not None


async def test_errors_that_waiting_callers_read_are_not_raised_again(valkey: Server) -> None:
    async with Producer(valkey.unix_url, linger_ms=60_000) as producer:
        errors = list[BaseException | None]()
        producer.send_nowait("t", b"callback", partition=0).add_done_callback(lambda it: errors.append(it.exception()))
        gathered = asyncio.gather(producer.send_nowait("t", b"gathered", partition=0), return_exceptions=True)
        waiting = asyncio.create_task(producer.send("t", b"awaited", partition=0))
        await until(lambda: producer._state.incomplete)
        producer._topics.fail_unstored_records(KafkaError(ErrorCode.REQUEST_TIMED_OUT, "given up"))
        await producer.flush()
    assert [type(error) for error in (*errors, *await gathered, waiting.exception())] == [DeliveryError] * 3


async def test_the_exception_of_a_block_is_not_hidden(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ZeroDivisionError):
        async with Producer(valkey.unix_url, auto_create_topics=False) as producer:
            producer.send_nowait("missing", b"")
            raise ZeroDivisionError
    assert "a send has failed" in caplog.text


async def test_few_unread_errors_are_kept_and_all_are_counted(valkey: Server) -> None:
    async with Producer(valkey.unix_url, auto_create_topics=False) as producer:
        deliveries = [producer.send_nowait("missing", b"") for _ in range(100)]
        await asyncio.gather(*deliveries[:-1], return_exceptions=True)
        assert producer._state.unread_errors.count == 1
        with pytest.raises(KafkaError, match="does not exist"):
            await producer.flush()
        await asyncio.wait([asyncio.ensure_future(producer.send_nowait("missing", b"")) for _ in range(100)])
        assert len(producer._state.unread_errors._failures) == UNREAD_FAILURES_MAX
        with pytest.raises(DeliveryError, match="has not read: 100"):
            await producer.flush()


async def test_a_send_without_await_is_stored_or_raised_by_flush(valkey: Server) -> None:
    async with Producer(valkey.unix_url, auto_create_topics=False) as producer:
        producer.send("missing", b"forgotten")  # type: ignore[unused-coroutine]
        with pytest.raises(DeliveryError):
            await producer.flush()
    async with Producer(valkey.unix_url) as producer:
        producer.send("t", b"forgotten", partition=0)  # type: ignore[unused-coroutine]
        producer.send("t", b"called off", partition=0).close()
        assert (await producer.send("t", b"awaited", partition=0)).offset == 1


async def test_lone_sends_leave_in_the_turn_of_their_caller_and_concurrent_ones_share_batches(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = connection.engine.log
    submit_batch = log.submit_batch
    senders = []
    counts = []

    def note_batch(topic: Any, partition: int, batch: bytes, *arguments: Any) -> None:
        senders.append(asyncio.current_task())
        counts.append(read_header(batch).count)
        submit_batch(topic, partition, batch, *arguments)

    await connection.engine.topics.create("orders", 1)
    monkeypatch.setattr(log, "submit_batch", note_batch)
    async with Producer(connection) as producer:
        for _ in range(3):
            await producer.send("orders", b"alone")
        assert senders[1:] == [asyncio.current_task()] * 2
        for _ in range(3):
            await asyncio.gather(*(producer.send("orders", b"together") for _ in range(4)))
        assert counts[3:] == [1, 3, 4, 4]
