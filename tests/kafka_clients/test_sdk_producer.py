"""Kafka clients read records of the SDK: every codec, keys, headers and null values."""

import time
from contextlib import closing

import pytest
from confluent_kafka import TopicPartition

from redbroker.blocking import Producer
from tests.kafka_clients.conftest import Cluster
from tests.kafka_clients.test_confluent_kafka import consuming
from tests.support.group_members import Member
from tests.support.kafkajs import node_modules
from tests.support.tools import fetched

pytestmark = pytest.mark.slow


RECORDS = 500


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_a_kafka_client_reads_records_of_the_sdk(cluster: Cluster, topic: str, codec: str) -> None:
    wrote = [
        (b"key-%d" % n if n % 3 else None, b"%d" % n * (n % 50) if n % 5 else None, [("h", b"%d" % n), ("null", None)])
        for n in range(RECORDS)
    ]
    with Producer(cluster.storage_url, compression=codec, batch_bytes=4_000) as producer:
        sent = [
            producer.send_nowait(topic, value, key=key, headers=headers, partition=0, timestamp_ms=1_000 + n)
            for n, (key, value, headers) in enumerate(wrote)
        ]
        producer.flush(30)
        assert [future.result(30).offset for future in sent] == list(range(RECORDS))
    with consuming(cluster, TopicPartition(topic, 0, 0), **{"check.crcs": True}) as consumer:
        read = consumer.consume(RECORDS, 60)
    assert [message.error() for message in read] == [None] * RECORDS
    assert [(message.key(), message.value(), message.headers()) for message in read] == wrote
    assert [message.timestamp()[1] for message in read] == [1_000 + n for n in range(RECORDS)]


@pytest.mark.long
def test_a_client_without_further_packages_reads_batches_with_the_default_compression(
    cluster: Cluster, topic: str
) -> None:
    """kafkajs has only gzip built in."""
    found = fetched(node_modules(), "npm")
    with Producer(cluster.storage_url) as producer:
        for number in range(RECORDS):
            producer.send_nowait(topic, b"%02000d" % number, partition=0)
        producer.flush(30)
    member = Member(
        "kafkajs",
        node_modules=found,
        bootstrap=cluster.bootstrap,
        group=topic,
        topic=topic,
        session_timeout_ms=10_000,
        heartbeat_ms=1_000,
    )
    with closing(member):
        end_s = time.monotonic() + 30
        while len(member.records) < RECORDS and member.process.poll() is None and time.monotonic() < end_s:
            time.sleep(0.05)
        assert [number for _, _, number in member.records] == list(range(RECORDS)), member
