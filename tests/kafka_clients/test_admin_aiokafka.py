"""The admin client of aiokafka, with two workers. It uses old versions of the admin APIs."""

import contextlib
from collections.abc import AsyncIterator

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, NewTopic, RecordsToDelete
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.errors import NotLeaderForPartitionError

from tests.kafka_clients.conftest import Cluster
from tests.support.waiting import until


@pytest.fixture
async def admin(cluster: Cluster) -> AsyncIterator[AIOKafkaAdminClient]:
    client = AIOKafkaAdminClient(bootstrap_servers=cluster.bootstrap)
    await client.start()
    yield client
    await client.close()


@pytest.mark.long
async def test_a_topic_is_created_gets_more_partitions_and_is_deleted(admin: AIOKafkaAdminClient, topic: str) -> None:
    made = await admin.create_topics([NewTopic(topic, 2, 1, topic_configs={"retention.ms": "60000"})])
    assert made.topic_errors[0][1] == 0
    again = await admin.create_topics([NewTopic(topic, 2, 1)])
    assert again.topic_errors[0][1] == 36
    grown = await admin.create_partitions({topic: NewPartitions(5)})
    assert grown.topic_errors[0][1] == 0

    async def has_grown() -> bool:
        (described,) = await admin.describe_topics([topic])
        return len(described["partitions"]) == 5

    await until(has_grown)  # each worker returns metadata from its cache
    deleted = await admin.delete_topics([topic])
    assert deleted.topic_error_codes[0][1] == 0

    async def is_gone() -> bool:
        return topic not in await admin.list_topics()

    await until(is_gone)


@pytest.mark.long
async def test_configs_are_read_and_replaced(admin: AIOKafkaAdminClient, topic: str) -> None:
    await admin.create_topics([NewTopic(topic, 1, 1, topic_configs={"retention.ms": "60000"})])
    changed = await admin.alter_configs([ConfigResource(ConfigResourceType.TOPIC, topic, configs={"flush.ms": "7"})])
    assert changed[0].resources[0][0] == 0
    (answer,) = await admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, topic)])
    values = {config[0]: config[1] for config in answer.resources[0][4]}
    assert (values["flush.ms"], values["retention.ms"]) == ("7", "604800000")


@pytest.mark.long
async def test_the_cluster_is_described(cluster: Cluster, admin: AIOKafkaAdminClient) -> None:
    described = await admin.describe_cluster()
    assert sorted(broker["port"] for broker in described["brokers"]) == sorted(cluster.ports)


@pytest.mark.long
async def test_records_are_deleted(cluster: Cluster, admin: AIOKafkaAdminClient, topic: str) -> None:
    await admin.create_topics([NewTopic(topic, 1, 1)])
    async with AIOKafkaProducer(bootstrap_servers=cluster.bootstrap) as producer:
        for _ in range(5):
            await producer.send_and_wait(topic, b"x", partition=0)
    zero = TopicPartition(topic, 0)

    async def are_deleted() -> bool:
        with contextlib.suppress(NotLeaderForPartitionError):  # its metadata does not contain the topic yet
            return await admin.delete_records({zero: RecordsToDelete(before_offset=3)}) == {zero: 3}
        return False

    await until(are_deleted)
