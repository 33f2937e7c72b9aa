"""The time until a consumer in a new group receives its first record. The limit allows for a busy machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, Producer
from kafka import KafkaConsumer

from tests.clients.conftest import Cluster

TRIES = 3
FIRST_RECORD_S = 1.0


def by_confluent_kafka(bootstrap: str, topic: str, group: str) -> float:
    config = {"bootstrap.servers": bootstrap, "group.id": group, "auto.offset.reset": "earliest"}
    began = time.monotonic()
    with closing(Consumer(config)) as consumer:
        consumer.subscribe([topic])
        message = consumer.poll(20)
        assert message is not None
        assert message.value() == b"first"
        return time.monotonic() - began


def by_aiokafka(bootstrap: str, topic: str, group: str) -> float:
    async def first() -> float:
        began = time.monotonic()
        consumer = AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, group_id=group, auto_offset_reset="earliest")
        async with consumer:
            assert (await asyncio.wait_for(consumer.getone(), 20)).value == b"first"
            return time.monotonic() - began

    return asyncio.run(first())


def by_kafka_python(bootstrap: str, topic: str, group: str) -> float:
    began = time.monotonic()
    consumer = KafkaConsumer(
        topic, bootstrap_servers=bootstrap.split(","), group_id=group, auto_offset_reset="earliest",
        consumer_timeout_ms=20_000,
    )  # fmt: skip
    with closing(consumer):
        assert next(consumer).value == b"first"
        return time.monotonic() - began


@pytest.mark.parametrize("client", [by_confluent_kafka, by_aiokafka, by_kafka_python])
def test_the_first_record_arrives_within_a_second(
    cluster: Cluster, topic: str, client: Callable[[str, str, str], float]
) -> None:
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for partition in range(4):
        producer.produce(topic, b"first", partition=partition)
    assert producer.flush(20) == 0
    took_s = []
    while not took_s or (min(took_s) > FIRST_RECORD_S and len(took_s) < TRIES):
        took_s.append(client(cluster.bootstrap, topic, f"{topic}-{len(took_s)}"))
    assert min(took_s) <= FIRST_RECORD_S, took_s
