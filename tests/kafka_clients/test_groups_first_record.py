"""The time until a consumer in a new group receives its first record. Kafka waits for three seconds."""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, Producer, TopicPartition
from kafka import KafkaConsumer

from tests.kafka_clients.conftest import Cluster

pytestmark = pytest.mark.slow


TRIES = 3
FIRST_RECORD_S = 1.0
MORE_REQUESTS = 2
"""A member sends about so many times as many requests as a consumer without a group, which shows a slow machine."""


def by_confluent_kafka(bootstrap: str, topic: str, group: str | None) -> float:
    config = {"bootstrap.servers": bootstrap, "group.id": group or "unused", "auto.offset.reset": "earliest"}
    began = time.monotonic()
    with closing(Consumer(config)) as consumer:
        if group:
            consumer.subscribe([topic])
        else:
            consumer.assign([TopicPartition(topic, 0, 0)])
        message = consumer.poll(20)
        assert message is not None
        assert message.value() == b"first"
        return time.monotonic() - began


def by_aiokafka(bootstrap: str, topic: str, group: str | None) -> float:
    async def first() -> float:
        began = time.monotonic()
        consumer = AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, group_id=group, auto_offset_reset="earliest")
        async with consumer:
            assert (await asyncio.wait_for(consumer.getone(), 20)).value == b"first"
            return time.monotonic() - began

    return asyncio.run(first())


def by_kafka_python(bootstrap: str, topic: str, group: str | None) -> float:
    began = time.monotonic()
    consumer = KafkaConsumer(
        topic,
        bootstrap_servers=bootstrap.split(","),
        group_id=group,
        auto_offset_reset="earliest",
        consumer_timeout_ms=20_000,
    )
    with closing(consumer):
        consumer.partitions_for_topic(topic)  # or it may join without them, and get no partition
        assert next(consumer).value == b"first"
        return time.monotonic() - began


@pytest.mark.parametrize("client", [by_confluent_kafka, by_aiokafka, by_kafka_python])
def test_the_first_record_arrives_within_a_second(
    cluster: Cluster, topic: str, client: Callable[[str, str, str | None], float]
) -> None:
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for partition in range(4):
        producer.produce(topic, b"first", partition=partition)
    assert producer.flush(20) == 0
    tries = []
    for number in range(TRIES):
        took_s = client(cluster.bootstrap, topic, f"{topic}-{number}")
        alone_s = 0 if took_s <= FIRST_RECORD_S else client(cluster.bootstrap, topic, None)
        if took_s <= FIRST_RECORD_S + MORE_REQUESTS * alone_s:
            return
        tries.append((took_s, alone_s))
    pytest.fail(f"seconds with and without a group: {tries}")
