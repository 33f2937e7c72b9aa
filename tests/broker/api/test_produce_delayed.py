"""ProduceDelayed: valid events are stored as the topic wants them, and an invalid one rejects its partition's call."""

import time
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.produce_delayed import API, DUE_MS_MAX, EVENTS_MAX
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.compression import CODEC_NAMES
from redbroker.wire.records import HEADER_BYTES, build_batch_from_payload, iter_records, read_header
from tests.broker.test_quotas import limit
from tests.support.worker import DirectWorker, a_batch, only

Data = API.request.struct("topic_data")
Part = API.request.struct("topic_data.partition_data")
Event = API.request.struct("topic_data.partition_data.events")

HOUR_MS = 3_600_000
GOOD = a_batch()


def a_call(*batches: bytes, due_ms: int = 0, delay_ms: int = HOUR_MS, **fields: Any) -> Any:
    events = [Event(due_ms, delay_ms, len(batch)) for batch in batches]
    return Part(**{"index": 0, "sender": 7, "number": 1, "events": events, "records": b"".join(batches)} | fields)


async def ask(worker: DirectWorker, *calls: Any, topic: str = "orders", **fields: Any) -> Any:
    return await worker.send(API, 0, **{"acks": -1, "timeout_ms": 1_000, "topic_data": [Data(topic, calls)]} | fields)


async def put(worker: DirectWorker, *calls: Any, **fields: Any) -> list[ErrorCode]:
    response = await ask(worker, *calls, **fields)
    return [ErrorCode(result.error_code) for result in only(response, "responses").partition_responses]


async def count_waiting(worker: DirectWorker, topic: Topic) -> int:
    current_topic = worker.engine.topics.get(topic.name)
    assert current_topic is not None
    return sum(waiting.count for waiting in await worker.engine.delayed_events.summarize(current_topic))


async def test_a_repeated_call_stores_nothing_twice(worker: DirectWorker) -> None:
    topic = await worker.topic()
    for call in (a_call(GOOD, GOOD), a_call(GOOD, GOOD), a_call(GOOD, number=2), a_call(GOOD, sender=8)):
        assert await put(worker, call) == [ErrorCode.NONE]
    assert await count_waiting(worker, topic) == 4


INVALID_CALLS = {
    "no events": (a_call(), ErrorCode.INVALID_RECORD),
    "no records": (a_call(GOOD, records=None), ErrorCode.INVALID_RECORD),
    "more batches than events": (a_call(GOOD, records=GOOD + GOOD), ErrorCode.INVALID_RECORD),
    "two batches in one event": (a_call(GOOD + GOOD), ErrorCode.INVALID_RECORD),
    "two records": (a_call(GOOD, a_batch(b"a", b"b")), ErrorCode.INVALID_RECORD),
    "control": (a_call(a_batch(control=True)), ErrorCode.INVALID_RECORD),
    "transactional": (a_call(a_batch(transactional=True)), ErrorCode.INVALID_RECORD),
    "producer id": (a_call(a_batch(producer_id=1, producer_epoch=0, base_sequence=0)), ErrorCode.INVALID_RECORD),
    "compressed": (a_call(a_batch(codec="gzip")), ErrorCode.INVALID_RECORD),
    "no key": (a_call(a_batch(key=None)), ErrorCode.INVALID_RECORD),
    "malformed": (a_call(build_batch_from_payload(b"\xff" * 20, 1, 0, 0, 0)), ErrorCode.INVALID_RECORD),
    "checksum": (a_call(GOOD[:-1] + b"x"), ErrorCode.CORRUPT_MESSAGE),
    "too large": (a_call(a_batch(bytes(700_000))), ErrorCode.MESSAGE_TOO_LARGE),
    "too large together": (a_call(*[a_batch(bytes(550_000))] * 2), ErrorCode.RECORD_LIST_TOO_LARGE),
    "both times": (a_call(GOOD, due_ms=5), ErrorCode.INVALID_TIMESTAMP),
    "negative delay": (a_call(GOOD, delay_ms=-1), ErrorCode.INVALID_TIMESTAMP),
    "endless delay": (a_call(GOOD, delay_ms=1 << 62), ErrorCode.INVALID_TIMESTAMP),
    "after 9999": (a_call(GOOD, due_ms=DUE_MS_MAX + 1, delay_ms=0), ErrorCode.INVALID_TIMESTAMP),
    "sender": (a_call(GOOD, sender=-1), ErrorCode.INVALID_REQUEST),
    "number": (a_call(GOOD, number=1 << 60), ErrorCode.INVALID_REQUEST),
    "partition": (a_call(GOOD, index=2), ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
}


async def test_an_invalid_call_stores_nothing_and_does_not_affect_the_next(worker: DirectWorker) -> None:
    topic = await worker.topic(partitions=2, cleanup_policy="compact", max_message_bytes="600000")
    for name, (call, code) in INVALID_CALLS.items():
        assert await put(worker, call, a_call(GOOD, index=1)) == [code, ErrorCode.NONE], name
    assert await count_waiting(worker, topic) == 1


async def test_an_invalid_request_stores_nothing(worker: DirectWorker) -> None:
    topic = await worker.topic()
    assert await put(worker, a_call(GOOD), acks=0) == [ErrorCode.INVALID_REQUIRED_ACKS]
    assert await put(worker, a_call(GOOD), topic="unknown") == [ErrorCode.UNKNOWN_TOPIC_OR_PARTITION]
    assert await put(worker, a_call(*[GOOD] * EVENTS_MAX), a_call(GOOD)) == [ErrorCode.INVALID_REQUEST] * 2
    assert await put(worker, a_call(GOOD), transactional_id="unknown") == [ErrorCode.INVALID_PRODUCER_ID_MAPPING]
    assert await count_waiting(worker, topic) == 0


async def test_a_mirror_and_a_stopping_worker_make_the_sender_retry(worker: DirectWorker) -> None:
    topic = await worker.topic(mirror_source="127.0.0.1:9 id")
    assert await put(worker, a_call(GOOD)) == [ErrorCode.KAFKA_STORAGE_ERROR]
    worker.broker.leaving = True
    assert await put(worker, a_call(GOOD)) == [ErrorCode.NOT_LEADER_OR_FOLLOWER]
    assert await count_waiting(worker, topic) == 0


@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
async def test_the_worker_sets_the_timestamp_and_the_codec(worker: DirectWorker, timestamp_type: str) -> None:
    topic = await worker.topic(
        compression_type="zstd", message_timestamp_type=timestamp_type, message_timestamp_after_max_ms="1"
    )
    assert await put(worker, a_call(a_batch(b"value", timestamp=1 << 62))) == [ErrorCode.NONE]
    key = worker.engine.log.partitions.get(topic, 0).keys.delayed_batches
    [batch] = await worker.engine.storage.call(key, "HVALS", key)
    header = read_header(batch)
    [record] = iter_records(batch)
    assert header.max_timestamp == record.timestamp == pytest.approx(time.time() * 1000 + HOUR_MS, abs=10_000)
    assert (CODEC_NAMES[header.codec], record.value) == ("zstd", b"value")
    assert header.log_append_time == (timestamp_type == "LogAppendTime")


async def test_events_count_for_the_quota_of_a_producer(worker: DirectWorker) -> None:
    await worker.topic()
    await limit(worker, producer_byte_rate=5_000)
    response = await ask(worker, a_call(a_batch(bytes(20_000 - HEADER_BYTES))))
    assert response.throttle_time_ms > 2_000
