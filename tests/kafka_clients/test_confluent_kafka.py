"""confluent-kafka (librdkafka) with two workers."""

import asyncio
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka_clients.conftest import Cluster
from tests.support.repetitions import in_long
from tests.support.waiting import at_best_within

pytestmark = pytest.mark.slow


PARTITIONS = 4
TIME_MS = 1_700_000_000_123
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


def producer_of(cluster: Cluster, **config: Any) -> Producer:
    return Producer({"bootstrap.servers": cluster.bootstrap, "linger.ms": 5, "message.timeout.ms": 20_000} | config)


@contextmanager
def consuming(cluster: Cluster, *wanted: TopicPartition, **config: Any) -> Iterator[Consumer]:
    """Return a consumer with a manual assignment."""
    consumer = Consumer(
        {
            "bootstrap.servers": cluster.bootstrap,
            "group.id": "unused",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "error",
            "allow.auto.create.topics": True,
        }
        | config
    )
    try:
        consumer.assign(list(wanted))
        yield consumer
    finally:
        consumer.close()


def send(producer: Producer, topic: str, messages: Sequence[dict[str, Any]]) -> list[Any]:
    """Produce, and return the delivered messages. Fail if there is an error."""
    delivered: list[Any] = []
    failed: list[Any] = []

    def done(error: Any, message: Any) -> None:
        (failed if error else delivered).append(error or message)

    for message in messages:
        producer.produce(topic, on_delivery=done, **message)
    assert producer.flush(30) == 0
    assert not failed
    return delivered


def read_to_end(cluster: Cluster, *wanted: TopicPartition, **config: Any) -> list[Any]:
    """Return every message from the assigned offsets to the end of each partition."""
    messages = []
    open_partitions = {one.partition for one in wanted}
    deadline = time.monotonic() + 30
    with consuming(cluster, *wanted, **config) as consumer:
        while open_partitions:
            assert time.monotonic() < deadline, f"partitions {open_partitions} did not end"
            message = consumer.poll(1)
            if message is None:
                continue
            if message.error():
                assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                open_partitions.discard(message.partition())
            else:
                messages.append(message)
    return messages


def all_partitions(topic: str, offset: int = OFFSET_BEGINNING) -> list[TopicPartition]:
    return [TopicPartition(topic, partition, offset) for partition in range(PARTITIONS)]


@pytest.mark.parametrize("codec", CODECS)
def test_keys_headers_null_values_and_large_records_are_read_back_with_every_codec(
    cluster: Cluster, topic: str, codec: str
) -> None:
    sent = [
        {"key": b"k", "value": b"v" * 500, "headers": [("a", b"1"), ("b", None), ("a", b"")], "timestamp": TIME_MS},
        {"key": None, "value": b"no key"},
        {"key": b"tombstone", "value": None},
        {"key": b"", "value": b""},
        {"key": b"large", "value": bytes(range(256)) * 3600},
    ]
    send(producer_of(cluster, **{"compression.type": codec}), topic, [{**one, "partition": 0} for one in sent])
    received = read_to_end(cluster, *all_partitions(topic))  # the others are empty
    assert [(one.key(), one.value()) for one in received] == [(one["key"], one["value"]) for one in sent]
    assert received[0].headers() == sent[0]["headers"]
    assert received[0].timestamp()[1] == TIME_MS
    assert received[0].leader_epoch() > 0
    assert [one.offset() for one in received] == list(range(len(sent)))


@pytest.mark.parametrize("idempotent", [True, *in_long(False)])
def test_many_records_in_all_partitions_are_read_once_and_in_order(
    cluster: Cluster, topic: str, idempotent: bool
) -> None:
    producer = producer_of(cluster, **{"enable.idempotence": idempotent, "batch.num.messages": 100, "acks": "all"})
    sent = [{"key": b"%d" % (number % 97), "value": b"%d" % number} for number in range(10_000)]
    delivered = send(producer, topic, sent)
    assert len({(one.partition(), one.offset()) for one in delivered}) == len(sent)
    received = read_to_end(cluster, *all_partitions(topic))
    by_key: dict[bytes, list[int]] = {}
    for one in received:
        by_key.setdefault(one.key(), []).append(int(one.value()))
    assert len(received) == len(sent)
    for key, numbers in by_key.items():
        assert numbers == list(range(int(key), len(sent), 97))


def test_both_workers_lead_partitions_and_return_each_other(cluster: Cluster, topic: str) -> None:
    send(producer_of(cluster), topic, [{"value": b"v"}])
    leaders = []
    for port in cluster.ports:
        metadata = AdminClient({"bootstrap.servers": f"127.0.0.1:{port}"}).list_topics(topic, timeout=10)
        assert {broker.port for broker in metadata.brokers.values()} == set(cluster.ports)
        leaders.append({index: part.leader for index, part in metadata.topics[topic].partitions.items()})
    assert leaders[0] == leaders[1]
    assert len(leaders[0]) == PARTITIONS, "the default for a topic that a producer creates"
    assert set(leaders[0].values()) <= set(metadata.brokers)


def test_seek_by_time_finds_the_record_and_the_end(cluster: Cluster, topic: str) -> None:
    start_ms = 1_700_000_000_000
    sent = [{"value": b"%d" % number, "partition": 0, "timestamp": start_ms + 1000 * number} for number in range(20)]
    send(producer_of(cluster, **{"batch.num.messages": 7, "compression.type": "lz4"}), topic, sent)
    with consuming(cluster) as consumer:
        for wanted_ms, offset in [
            (0, 0),
            (start_ms + 5500, 6),
            (start_ms + 19_000, 19),
            (start_ms + 10**6, OFFSET_END),
        ]:
            [found] = consumer.offsets_for_times([TopicPartition(topic, 0, wanted_ms)], timeout=10)
            assert (found.error, found.offset) == (None, offset)
        assert consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=10) == (0, 20)
    received = read_to_end(cluster, TopicPartition(topic, 0, 6))
    assert [one.offset() for one in received] == list(range(6, 20))


def test_a_consumer_at_the_end_receives_only_new_records_within_milliseconds(cluster: Cluster, topic: str) -> None:
    producer = producer_of(cluster, **{"linger.ms": 0})
    wait = {"fetch.wait.max.ms": 10_000, "fetch.min.bytes": 1, "enable.partition.eof": False}

    async def pass_one_record() -> float:
        send(producer, topic, [{"value": b"old", "partition": 0}])
        with consuming(cluster, TopicPartition(topic, 0, OFFSET_END), **wait) as consumer:
            assert consumer.poll(1.5) is None  # it waits for new records now, unless the machine is busy
            started_s = time.monotonic()
            send(producer, topic, [{"value": b"new", "partition": 0}])
            message = consumer.poll(2)
            if message is None:
                return math.inf
            assert message.value() == b"new"
            return time.monotonic() - started_s

    asyncio.run(at_best_within(2, pass_one_record))


def test_a_read_beyond_the_end_is_out_of_range(cluster: Cluster, topic: str) -> None:
    send(producer_of(cluster), topic, [{"value": b"v", "partition": 0}])
    with consuming(cluster, TopicPartition(topic, 0, 1000)) as consumer:
        message = consumer.poll(10)
        assert message.error().code() == KafkaError._AUTO_OFFSET_RESET


def test_a_record_above_max_message_bytes_does_not_affect_the_next_one(cluster: Cluster, topic: str) -> None:
    producer = producer_of(cluster, **{"message.max.bytes": 5_000_000})
    errors: list[Any] = []
    producer.produce(topic, bytes(2_000_000), partition=0, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(20) == 0
    assert errors[0].code() == KafkaError.MSG_SIZE_TOO_LARGE
    assert send(producer, topic, [{"value": b"v", "partition": 0}])[0].offset() == 0


def test_a_consumer_with_a_small_receive_limit_reads_all_partitions(cluster: Cluster, topic: str) -> None:
    """librdkafka disconnects if a response exceeds receive.message.max.bytes."""
    # each worker leads several partitions
    topic = f"{topic}-wide"
    count = 8
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.create_topics([NewTopic(topic, count)])[topic].result(10)
    sent = [{"value": bytes(900_000), "partition": number % count} for number in range(2 * count)]
    send(producer_of(cluster), topic, sent)
    tight = {"message.max.bytes": 1_000_000, "fetch.max.bytes": 1_000_000, "receive.message.max.bytes": 1_000_512}
    wanted = [TopicPartition(topic, partition, 0) for partition in range(count)]
    assert len(read_to_end(cluster, *wanted, **tight)) == len(sent)


def test_records_with_acks_0_are_appended(cluster: Cluster, topic: str) -> None:
    send(producer_of(cluster, acks=0), topic, [{"value": b"%d" % number, "partition": 0} for number in range(100)])
    deadline = time.monotonic() + 10
    received: list[Any] = []
    while len(received) < 100 and time.monotonic() < deadline:
        received = read_to_end(cluster, TopicPartition(topic, 0, OFFSET_BEGINNING))
    assert [int(one.value()) for one in received] == list(range(100))
