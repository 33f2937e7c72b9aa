"""A topic is deleted and created again while librdkafka reads and writes it."""

import time
import uuid

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka_clients.conftest import Cluster
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


OLD = 20
NEW = 100
"""The new log is longer, so that an old position exists in it."""


def produce(producer: Producer, topic: str, label: str, count: int) -> set[bytes]:
    failed: list[str] = []
    values = [f"{label}-{number}".encode() for number in range(count)]
    for value in values:
        producer.produce(topic, value, partition=0, on_delivery=lambda error, _: error and failed.append(str(error)))
    assert producer.flush(30) == 0
    assert not failed
    return set(values)


def read(consumer: Consumer, wanted: set[bytes]) -> None:
    """Wait until every wanted value was read."""
    missing = set(wanted)
    deadline = time.monotonic() + 30
    while missing:
        assert time.monotonic() < deadline, f"{len(missing)} records were passed over, as {min(missing)!r}"
        message = consumer.poll(0.2)
        if message is not None and message.error() is None:
            missing.discard(message.value())


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_a_running_consumer_reads_all_of_the_new_topic(cluster: Cluster, reset: str) -> None:
    address = {"bootstrap.servers": cluster.bootstrap}
    name = f"again-{uuid.uuid4().hex[:8]}"
    admin = AdminClient(address)
    admin.create_topics([NewTopic(name, 1)])[name].result()
    producer = Producer({**address, "linger.ms": 0, "enable.idempotence": True, "message.timeout.ms": 20_000})
    consumer = Consumer({**address, "group.id": name, "auto.offset.reset": reset, "enable.auto.commit": False})
    try:
        consumer.assign([TopicPartition(name, 0, 0)])
        read(consumer, produce(producer, name, "old", OLD))
        consumer.commit(asynchronous=False)
        admin.delete_topics([name])[name].result()

        def offsets() -> list[TopicPartition]:
            [group] = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(name)]).values()
            return list(group.result().topic_partitions)

        # Kafka's tools read the log end offset of each listed partition. The other worker may still know the topic.
        wait_until(lambda: offsets() == [])
        admin.create_topics([NewTopic(name, 1)])[name].result()
        read(consumer, produce(producer, name, "new", NEW))
    finally:
        consumer.close()
