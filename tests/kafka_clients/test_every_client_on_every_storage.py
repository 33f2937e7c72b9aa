"""Every client reads the records of every client, with an embedded Valkey and a cluster of 3 + 3."""

import json
from collections.abc import Iterator, Sequence

import anyio
import pytest
from aiokafka import TopicPartition as AioPartition
from confluent_kafka import OFFSET_BEGINNING
from confluent_kafka import TopicPartition as ConfluentPartition
from kafka import TopicPartition as PythonPartition

from tests.kafka_clients import test_aiokafka, test_confluent_kafka, test_kafka_python, test_kcat
from tests.kafka_clients.conftest import Cluster, two_workers
from tests.support.repetitions import in_long

pytestmark = pytest.mark.slow

Pair = tuple[bytes | None, bytes | None]
Found = Sequence[tuple[int, int, bytes | None, bytes | None, list[tuple[str, bytes]]]]
"""The partition, offset, key, value and headers of records."""
PARTITIONS = range(4)
PAIRS: list[Pair] = [(b"k", b"v"), (b"gone", None), (b"large", b"x" * 900_000), (None, b"no key")]
HEADERS = [("a", b"1"), ("b", b"")]


@pytest.fixture(scope="module")
def cluster(each_storage: str) -> Iterator[Cluster]:
    """Two workers. If the storage has replicas, acks=all waits for them."""
    with two_workers(each_storage) as cluster:
        yield cluster


def confluent_writes(cluster: Cluster, topic: str, partition: int, codec: str) -> None:
    producer = test_confluent_kafka.producer_of(cluster, **{"acks": "all", "compression.type": codec})
    messages = [{"key": key, "value": value, "headers": HEADERS, "partition": partition} for key, value in PAIRS]
    test_confluent_kafka.send(producer, topic, messages)


def aiokafka_writes(cluster: Cluster, topic: str, partition: int, codec: str) -> None:
    async def write() -> None:
        compression = None if codec == "none" else codec
        async with test_aiokafka.producing(cluster, acks="all", compression_type=compression) as producer:
            for key, value in PAIRS:
                await producer.send_and_wait(topic, value, key=key, headers=HEADERS, partition=partition)

    anyio.run(write)


def kafka_python_writes(cluster: Cluster, topic: str, partition: int, codec: str) -> None:
    compression = None if codec == "none" else codec
    with test_kafka_python.producing(cluster, acks="all", compression_type=compression) as producer:
        for future in [producer.send(topic, value, key, HEADERS, partition) for key, value in PAIRS]:
            future.get(20)


def kcat_writes(cluster: Cluster, topic: str, partition: int, codec: str) -> None:
    lines = b"".join((key or b"") + b":" + (value or b"") + b"\n" for key, value in PAIRS)
    words = ("-P", "-t", topic, "-p", str(partition), "-z", codec, "-K", ":", "-Z", "-X", "acks=all")
    test_kcat.kcat(cluster, *words, "-H", "a=1", "-H", "b=", stdin=lines)


def confluent_reads(cluster: Cluster, topic: str) -> Found:
    wanted = [ConfluentPartition(topic, number, OFFSET_BEGINNING) for number in PARTITIONS]
    received = test_confluent_kafka.read_to_end(cluster, *wanted, **{"check.crcs": True})
    return [(one.partition(), one.offset(), one.key(), one.value(), one.headers()) for one in received]


def aiokafka_reads(cluster: Cluster, topic: str) -> Found:
    async def read() -> Found:
        wanted = [AioPartition(topic, number) for number in PARTITIONS]
        async with test_aiokafka.consuming(cluster, *wanted) as consumer:
            await consumer.seek_to_beginning(*wanted)
            ends = await consumer.end_offsets(wanted)
            received = await test_aiokafka.take(consumer, sum(ends.values()))
            return [(one.partition, one.offset, one.key, one.value, list(one.headers)) for one in received]

    return anyio.run(read)


def kafka_python_reads(cluster: Cluster, topic: str) -> Found:
    wanted = [PythonPartition(topic, number) for number in PARTITIONS]
    with test_kafka_python.consuming(cluster, *wanted) as consumer:
        consumer.seek_to_beginning(*wanted)
        received = test_kafka_python.take(consumer, sum(consumer.end_offsets(wanted).values()))
        return [(one.partition, one.offset, one.key, one.value, list(one.headers)) for one in received]


def kcat_reads(cluster: Cluster, topic: str) -> Found:
    words = ("-C", "-t", topic, "-o", "beginning", "-e", "-q", "-J", "-X", "check.crcs=true")
    found = []
    for line in test_kcat.kcat(cluster, *words).splitlines():
        one = json.loads(line)
        key, value = (None if text is None else text.encode() for text in (one["key"], one["payload"]))
        headers = list(zip(one["headers"][::2], map(str.encode, one["headers"][1::2]), strict=True))
        found.append((one["partition"], one["offset"], key, value, headers))
    return found


WRITERS = [confluent_writes, aiokafka_writes, kafka_python_writes, kcat_writes]
READERS = [confluent_reads, aiokafka_reads, kafka_python_reads, kcat_reads]


CLUSTER = "cluster of 3 + 3"


@pytest.mark.parametrize(
    ("each_storage", "codec"),
    [
        (CLUSTER, "snappy"),  # the clients frame it in different ways
        *in_long(*((CLUSTER, codec) for codec in ("none", "gzip", "lz4", "zstd"))),
        *in_long(*(("embedded", codec) for codec in ("none", "gzip", "snappy", "lz4", "zstd"))),
    ],
    indirect=["each_storage"],
)
def test_every_client_reads_the_records_of_every_client(cluster: Cluster, topic: str, codec: str) -> None:
    for partition, write in enumerate(WRITERS):
        write(cluster, topic, partition, codec)
    for read in READERS:
        found = read(cluster, topic)
        for partition, write in enumerate(WRITERS):
            written = [(partition, offset, key, value, HEADERS) for offset, (key, value) in enumerate(PAIRS)]
            records = [record for record in found if record[0] == partition]
            assert records == written, f"{read.__name__} does not find what {write.__name__}"
