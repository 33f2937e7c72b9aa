"""Produce: valid batches are appended, and invalid ones have an error and do not affect the others."""

import asyncio
import threading
import time
import uuid
from typing import Any

import anyio
import anyio.lowlevel
import pytest
from fastcrc import crc32

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import create_topics, produce
from redbroker.broker.api.produce import API
from redbroker.broker.session import CloseConnection
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header, with_append_time, with_max_timestamp
from redbroker.wire.schema import NULL_UUID
from tests.support.engines import ignore_memory_measurements
from tests.support.failures import paused
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.storages import impatient
from tests.support.waiting import until
from tests.support.worker import DirectWorker, a_batch, only

Data = API.request.struct("topic_data")
Part = API.request.struct("topic_data.partition_data")


async def put(
    worker: DirectWorker, *batches: bytes | None, topic: str = "orders", version: int = 9, **fields: Any
) -> list[Any]:
    """Send one batch for each partition, beginning with 0. Return the results of the partitions."""
    known = worker.engine.topics.get(topic)
    data = Data(
        name=topic,
        topic_id=known.id if known and version >= 13 else NULL_UUID,
        partition_data=[Part(index, batch) for index, batch in enumerate(batches)],
    )
    response = await worker.send(API, version, **{"acks": 1, "timeout_ms": 1000, "topic_data": [data]} | fields)
    return list(only(response, "responses").partition_responses)


async def put_one(worker: DirectWorker, batch: bytes | None, **fields: Any) -> Any:
    [result] = await put(worker, batch, **fields)
    return result


async def stored(worker: DirectWorker, topic: Topic, partition: int = 0) -> list[bytes]:
    [result] = await worker.engine.log.read([Read(topic, partition, 0, 1 << 20)], max_bytes=1 << 20)
    return [each.batch for each in result.batches]  # type: ignore[union-attr]


@pytest.fixture
async def topic(worker: DirectWorker) -> Topic:
    return await worker.topic()


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_every_version_returns_offsets(worker: DirectWorker, topic: Topic, version: int) -> None:
    first = await put_one(worker, a_batch(b"a", b"b"), version=version)
    second = await put_one(worker, a_batch(b"c"), version=version)
    assert [(each.error_code, each.base_offset) for each in (first, second)] == [(0, 0), (0, 2)]
    assert second.log_append_time_ms == -1
    assert second.log_start_offset == (0 if version >= 5 else -1)
    assert await stored(worker, topic) == [a_batch(b"a", b"b"), a_batch(b"c")]


def test_v0_is_advertised_because_librdkafka_needs_it_to_compress() -> None:
    assert API.advertised == (0, 13)
    assert (API.low, API.high) == (3, 13)


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
async def test_batches_of_every_codec_are_stored_unchanged(worker: DirectWorker, topic: Topic, codec: str) -> None:
    batch = a_batch(b"v" * 1000, None, codec=codec)
    assert (await put_one(worker, batch)).error_code == 0
    assert await stored(worker, topic) == [batch]


async def test_a_worker_that_stops_sends_producers_to_the_new_leader(worker: DirectWorker, topic: Topic) -> None:
    """But with acks=0, no client would repeat the record."""
    worker.broker.leaving = True
    assert (await put_one(worker, a_batch(b"refused"))).error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
    data = Data(name="orders", topic_id=NULL_UUID, partition_data=[Part(0, a_batch(b"without response"))])
    assert await worker.send(API, 9, acks=0, timeout_ms=1000, topic_data=[data]) is None
    assert await stored(worker, topic) == [a_batch(b"without response")]


@pytest.mark.parametrize("acks", [2, -2, 32767])
async def test_with_invalid_acks_nothing_is_appended(worker: DirectWorker, topic: Topic, acks: int) -> None:
    result = await put_one(worker, a_batch(), acks=acks)
    assert (result.error_code, result.base_offset) == (ErrorCode.INVALID_REQUIRED_ACKS, -1)
    assert await stored(worker, topic) == []


async def test_with_acks_0_records_are_appended_without_a_response(worker: DirectWorker, topic: Topic) -> None:
    data = Data("orders", partition_data=[Part(0, a_batch())])
    assert await worker.send(API, 9, acks=0, timeout_ms=1000, topic_data=[data]) is None
    assert len(await stored(worker, topic)) == 1


async def test_with_acks_0_an_error_closes_the_connection_and_valid_batches_are_appended(worker: DirectWorker) -> None:
    topic = await worker.topic(partitions=2)
    broken = bytearray(a_batch())
    broken[-1] ^= 1
    data = Data("orders", partition_data=[Part(0, bytes(broken)), Part(1, a_batch())])
    with pytest.raises(CloseConnection):
        await worker.send(API, 9, acks=0, timeout_ms=1000, topic_data=[data])
    assert await stored(worker, topic, 0) == []
    assert len(await stored(worker, topic, 1)) == 1


async def test_an_invalid_batch_does_not_affect_the_others(worker: DirectWorker) -> None:
    topic = await worker.topic(partitions=3)
    broken = bytearray(a_batch())
    broken[-1] ^= 1
    results = await put(worker, a_batch(b"a"), bytes(broken), a_batch(b"c"), a_batch(b"no such partition"))
    assert [each.error_code for each in results] == [
        ErrorCode.NONE,
        ErrorCode.CORRUPT_MESSAGE,
        ErrorCode.NONE,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert [each.base_offset for each in results] == [0, -1, 0, -1]
    assert [len(await stored(worker, topic, index)) for index in range(3)] == [1, 0, 1]


async def test_the_metrics_count_a_request_under_its_first_error(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, b"", a_batch(), a_batch(b"no such partition"))
    assert worker.broker.metrics.requests["Produce"].by_error == {ErrorCode.INVALID_RECORD: 1}


async def test_produce_does_not_create_topics(worker: DirectWorker) -> None:
    assert (await put_one(worker, a_batch(), topic="missing")).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert await worker.engine.topics.find("missing") is None


async def test_an_unknown_topic_id_has_its_own_error(worker: DirectWorker) -> None:
    await worker.topic()
    for topic_id in (uuid.uuid4(), NULL_UUID):
        data = Data(topic_id=topic_id, partition_data=[Part(0, a_batch())])
        response = await worker.send(API, 13, acks=1, timeout_ms=1000, topic_data=[data])
        assert only(response, "responses").topic_id == topic_id
        assert only(response, "responses", "partition_responses").error_code == ErrorCode.UNKNOWN_TOPIC_ID


async def test_a_topic_that_another_worker_has_just_created_is_found(workers: list[DirectWorker]) -> None:
    topic = await workers[0].topic()
    assert (await put_one(workers[1], a_batch())).error_code == 0
    data = Data(topic_id=topic.id, partition_data=[Part(0, a_batch())])
    response = await workers[1].send(API, 13, acks=1, timeout_ms=1000, topic_data=[data])
    assert only(response, "responses", "partition_responses").base_offset == 1


@pytest.mark.parametrize("version", [9, 12, 13])
async def test_after_a_topic_was_created_again_clients_receive_a_retriable_error(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    await workers[0].topic()
    await workers[1].engine.topics.reload()
    assert (await put_one(workers[1], a_batch(b"old"), version=version)).base_offset == 0
    with monkeypatch.context() as patch:
        patch.setattr(workers[1].engine.topics, "reload", lambda **_: anyio.lowlevel.checkpoint())
        await workers[0].engine.topics.delete("orders")
        again = await workers[0].topic()
        expected = ErrorCode.UNKNOWN_TOPIC_ID if version >= 13 else ErrorCode.NOT_LEADER_OR_FOLLOWER
        assert (await put_one(workers[1], a_batch(b"stale"), version=version)).error_code == expected
    with anyio.fail_after(3):  # much less than metadata_refresh_ms
        while (await put_one(workers[1], a_batch(b"new"), version=version)).error_code:  # noqa: ASYNC110
            await anyio.sleep(0.01)
    assert await stored(workers[0], again) == [a_batch(b"new")]


async def test_requests_of_one_connection_keep_their_order_if_one_has_an_unknown_topic(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch
) -> None:
    await workers[0].topic("orders")
    await workers[1].engine.topics.reload()
    topics = workers[1].engine.topics
    released = anyio.Event()
    found = {}

    monkeypatch.setattr(topics, "reload", lambda **_: released.wait())

    async def put_next(number: int) -> None:
        batch = a_batch(producer_id=9, producer_epoch=0, base_sequence=number)
        named = [
            Data(name, partition_data=[Part(0, batch)]) for name in (("new", "orders") if number == 1 else ("orders",))
        ]
        response = await workers[1].send(API, 9, acks=1, timeout_ms=1000, topic_data=named)
        found[number] = response.responses[-1].partition_responses[0].base_offset

    with anyio.fail_after(5):
        async with anyio.create_task_group() as tasks:
            for number in range(4):
                tasks.start_soon(put_next, number)
            await until(lambda: found)
            await anyio.sleep(0.05)
            assert list(found) == [0]
            released.set()
    assert found == {number: number for number in range(4)}
    assert not workers[1].connection.append_order.reserved


async def test_a_batch_above_max_message_bytes_is_too_large(worker: DirectWorker) -> None:
    await worker.topic(max_message_bytes="1000")
    rejected = await put_one(worker, a_batch(bytes(1000)))
    assert rejected.error_code == ErrorCode.MESSAGE_TOO_LARGE
    assert "--set max.message.bytes=2048" in rejected.error_message
    assert (await put_one(worker, a_batch(bytes(800)))).error_code == 0


@pytest.mark.parametrize(
    ("batch", "error"),
    [
        (None, ErrorCode.INVALID_RECORD),
        (b"", ErrorCode.INVALID_RECORD),
        (a_batch() + a_batch(), ErrorCode.INVALID_RECORD),
        (a_batch(producer_id=7, producer_epoch=0, base_sequence=0, control=True), ErrorCode.INVALID_RECORD),
        (a_batch()[:-1], ErrorCode.CORRUPT_MESSAGE),
        (a_batch()[:16] + b"\1" + a_batch()[17:], ErrorCode.UNSUPPORTED_FOR_MESSAGE_FORMAT),
    ],
    ids=["null", "empty", "two batches", "control", "cut", "magic 1"],
)
async def test_an_invalid_batch_is_rejected(
    worker: DirectWorker, topic: Topic, batch: bytes | None, error: ErrorCode
) -> None:
    result = await put_one(worker, batch)
    assert result.error_code == error
    assert result.error_message
    assert await stored(worker, topic) == []


async def test_zstd_needs_version_7(worker: DirectWorker) -> None:
    await worker.topic()
    batch = a_batch(codec="zstd")
    assert (await put_one(worker, batch, version=6)).error_code == ErrorCode.UNSUPPORTED_COMPRESSION_TYPE
    assert (await put_one(worker, batch, version=7)).error_code == 0


async def test_no_other_client_can_use_the_producer_id_of_a_transactional_id(
    worker: DirectWorker, topic: Topic
) -> None:
    """With a higher epoch, a plain batch would fence its producer in this partition."""
    producer = await worker.engine.transactions.init_producer("billing", 60_000)
    batch = a_batch(producer_id=producer.id, producer_epoch=0, base_sequence=0, transactional=True)
    assert (await put_one(worker, batch)).error_code == ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    batch = a_batch(producer_id=producer.id, producer_epoch=32_767, base_sequence=0)
    assert (await put_one(worker, batch)).error_code == ErrorCode.INVALID_TXN_STATE
    assert await stored(worker, topic) == []


async def test_records_without_key_in_a_compacted_topic_are_listed(worker: DirectWorker) -> None:
    topic = await worker.topic(cleanup_policy="compact")
    result = await put_one(worker, a_batch(b"a", b"b", key=None, codec="lz4"))
    assert result.error_code == ErrorCode.INVALID_RECORD
    assert [each.batch_index for each in result.record_errors] == [0, 1]
    assert result.record_errors[0].batch_index_error_message == result.error_message
    assert (await put_one(worker, a_batch(b"a"))).error_code == 0
    assert len(await stored(worker, topic)) == 1


async def test_a_timestamp_too_far_in_the_future_is_invalid(worker: DirectWorker) -> None:
    await worker.topic(message_timestamp_after_max_ms="60000")
    now_ms = int(time.time() * 1000)
    late = await put_one(worker, a_batch(timestamp=now_ms + 120_000))
    assert late.error_code == ErrorCode.INVALID_TIMESTAMP
    assert (await put_one(worker, a_batch(timestamp=now_ms + 30_000))).error_code == 0


async def test_an_old_timestamp_anywhere_in_the_batch_is_invalid(worker: DirectWorker) -> None:
    await worker.topic(message_timestamp_before_max_ms="60000")
    now_ms = int(time.time() * 1000)
    result = await put_one(worker, a_batch(b"a", b"b", b"c", timestamp=now_ms, step=-50_000))
    assert result.error_code == ErrorCode.INVALID_TIMESTAMP
    assert [each.batch_index for each in result.record_errors] == [2]
    assert (await put_one(worker, a_batch(b"a", b"b", timestamp=now_ms, step=-50_000))).error_code == 0
    assert (await put_one(worker, a_batch(timestamp=-1))).error_code == 0


async def test_log_append_time_is_written_into_the_batch_and_returned(worker: DirectWorker) -> None:
    topic = await worker.topic(message_timestamp_type="LogAppendTime", message_timestamp_after_max_ms="0")
    before_ms = int(time.time() * 1000)
    result = await put_one(worker, a_batch(b"a", b"b", timestamp=before_ms + 10**9))
    assert result.error_code == 0
    assert before_ms <= result.log_append_time_ms <= time.time() * 1000
    [batch] = await stored(worker, topic)
    assert read_header(batch).log_append_time
    assert {record.timestamp for record in iter_records(batch)} == {result.log_append_time_ms}
    assert read_header(batch).crc == crc32.iscsi(batch[21:])


@pytest.mark.parametrize("codec", ["none", "gzip"])
async def test_records_are_found_by_timestamp_if_the_client_did_not_set_the_maximum(
    worker: DirectWorker, topic: Topic, codec: str
) -> None:
    for first_ms in (1_000, 2_000, 3_000):
        batch = with_max_timestamp(a_batch(b"a", b"b", codec=codec, timestamp=first_ms, step=500), -1)
        assert (await put_one(worker, batch)).error_code == 0
    found = await worker.engine.log.find_time([(topic, 0, 2_400)])
    assert [each[:2] for each in found] == [(3, 2_500)]  # type: ignore[index]
    assert [read_header(each).max_timestamp for each in await stored(worker, topic)] == [1_500, 2_500, 3_500]


async def test_timestamps_before_1970_are_stored(worker: DirectWorker, topic: Topic) -> None:
    assert (await put_one(worker, a_batch(b"eagle", timestamp=-14_182_940_000))).error_code == 0
    [batch] = await stored(worker, topic)
    assert [record.timestamp for record in iter_records(batch)] == [-14_182_940_000]


async def test_the_topic_decides_the_timestamp_type(worker: DirectWorker, topic: Topic) -> None:
    assert (await put_one(worker, with_append_time(a_batch(b"a", timestamp=5), 9))).error_code == 0
    assert await stored(worker, topic) == [a_batch(b"a", timestamp=5)]


@pytest.mark.parametrize("sent", ["gzip", *in_long("none", "snappy")])
@pytest.mark.parametrize("wanted", ["uncompressed", "gzip", "snappy", "lz4", "zstd"])
async def test_batches_are_stored_with_the_codec_of_the_topic(worker: DirectWorker, sent: str, wanted: str) -> None:
    topic = await worker.topic(compression_type=wanted)
    fields: dict[str, Any] = {"producer_id": 5, "producer_epoch": 0}
    batches = [a_batch(b"v" * 500, codec=sent, base_sequence=number, **fields) for number in (0, 1, 0)]
    assert [(await put_one(worker, batch)).base_offset for batch in batches] == [0, 1, 0], "the last is a duplicate"
    codec = "none" if wanted == "uncompressed" else wanted
    assert await stored(worker, topic) == [
        a_batch(b"v" * 500, codec=codec, base_sequence=number, **fields) for number in (0, 1)
    ]


@pytest.mark.parametrize(
    ("configs", "codec", "max_ms", "apart"),
    [
        ({}, "none", -1, False),
        ({}, "zstd", None, False),
        ({}, "zstd", -1, True),
        ({"cleanup_policy": "compact"}, "zstd", None, True),
        ({"message_timestamp_before_max_ms": "1000000000000"}, "zstd", None, True),
        ({"compression_type": "gzip"}, "zstd", None, True),
        ({"compression_type": "gzip"}, "gzip", None, False),
    ],
)
async def test_threads_decompress_records(
    worker: DirectWorker,
    monkeypatch: pytest.MonkeyPatch,
    configs: dict[str, str],
    codec: str,
    max_ms: int | None,
    apart: bool,
) -> None:
    """A few KiB may contain 128 MiB of records. Decompressing them would block the event loop."""
    main = []
    converted = produce.convert_batch

    def watched(entry: Append, now_ms: int) -> Append:
        main.append(threading.current_thread() is threading.main_thread())
        return converted(entry, now_ms)

    await worker.topic(**configs)
    monkeypatch.setattr(produce, "convert_batch", watched)
    batch = a_batch(b"a", b"b", codec=codec)
    assert (await put_one(worker, batch if max_ms is None else with_max_timestamp(batch, max_ms))).error_code == 0
    assert main == [not apart]


async def test_a_thread_reads_the_records_of_a_large_request(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = []
    monkeypatch.setattr(produce, "has_null_keys", lambda _: threads.append(threading.current_thread()))
    await worker.topic(partitions=2, cleanup_policy="compact")
    assert [each.error_code for each in await put(worker, *[a_batch(bytes(600_000))] * 2)] == [0, 0]
    assert [each is threading.main_thread() for each in threads] == [True, False]


async def test_requests_of_one_connection_keep_their_order_if_one_is_recompressed(worker: DirectWorker) -> None:
    topic = await worker.topic(compression_type="gzip", compression_gzip_level="9")
    sizes = (900_000, 10, 400_000, 20, 30)
    batches = [a_batch(bytes(size), codec="gzip" if size == 20 else "none") for size in sizes]
    async with anyio.create_task_group() as tasks:
        for batch in batches:
            tasks.start_soon(put_one, worker, batch)
            await anyio.lowlevel.checkpoint()
    values = [record.value for batch in await stored(worker, topic) for record in iter_records(batch)]
    assert [len(value or b"") for value in values] == list(sizes)


async def test_a_batch_that_is_too_large_after_recompression_does_not_affect_the_others(worker: DirectWorker) -> None:
    topic = await worker.topic(partitions=2, compression_type="uncompressed", max_message_bytes="10000")
    results = await put(worker, a_batch(bytes(20_000), codec="zstd"), a_batch(b"a", codec="zstd"))
    assert [each.error_code for each in results] == [ErrorCode.MESSAGE_TOO_LARGE, 0]
    assert "compression.type" in results[0].error_message
    assert [len(await stored(worker, topic, number)) for number in (0, 1)] == [0, 1]


async def test_requests_sent_without_waiting_keep_their_order_and_are_stored_once(
    worker: DirectWorker, topic: Topic
) -> None:
    batches = [a_batch(b"v%d" % number, producer_id=7, producer_epoch=0, base_sequence=number) for number in range(22)]
    results = await asyncio.gather(*(put_one(worker, batch) for batch in batches[:20]))
    assert [each.base_offset for each in results] == list(range(20))
    again = await put_one(worker, batches[15])
    gap = await put_one(worker, batches[21])
    assert (again.error_code, again.base_offset) == (ErrorCode.NONE, 15)
    assert (gap.error_code, gap.base_offset) == (ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
    assert len(await stored(worker, topic)) == 20


@pytest.mark.parametrize(
    ("level", "error", "pause"), [(0, 0, 0), (1, 0, 500), (2, ErrorCode.KAFKA_STORAGE_ERROR, 1000)]
)
async def test_if_redis_is_nearly_full_producers_are_throttled_and_then_rejected(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch, level: int, error: int, pause: int
) -> None:
    topic = await worker.topic(retention_ms="-1")  # otherwise old records would be deleted because memory is short
    ignore_memory_measurements(worker.engine, monkeypatch)
    pressure = worker.engine.pressure
    [address] = worker.engine.storage.slots()
    pressure.shares = {address: 0.85 + level * 0.05}
    pressure.levels = {address: level}
    if level:
        pressure.short.set()
    data = Data(name="orders", partition_data=[Part(0, a_batch())])
    response = await worker.send(API, 9, acks=1, timeout_ms=1000, topic_data=[data])
    assert only(response, "responses").partition_responses[0].error_code == error
    assert abs(response.throttle_time_ms - pause) <= 1
    assert len(await stored(worker, topic)) == (0 if error else 1)


async def test_errors_of_redis_do_not_name_the_server() -> None:
    """Who may write to a topic need not know where Redis is."""
    with Server() as storage:
        settings = Settings(storage_url=storage.url)
        async with open_engine(settings) as engine:
            worker = DirectWorker(engine, settings)
            await worker.topic()
            with paused(storage), impatient(engine.storage, 300):
                result = await put_one(worker, a_batch())
                new = create_topics.API.request.struct("topics")(name="new", num_partitions=1, replication_factor=1)
                created = only(await worker.send(create_topics.API, 7, topics=[new]), "topics")
    for message in (result.error_message, created.error_message):
        assert message.startswith("Redis ")
        assert storage.address not in message
