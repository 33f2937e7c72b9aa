"""The admin client of confluent-kafka (librdkafka, which clients of most languages use), with two workers."""

from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewPartitions,
    NewTopic,
    OffsetSpec,
    ResourcePatternType,
    ResourceType,
)

from tests.kafka_clients.conftest import Cluster
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


WAIT_S = 20


@pytest.fixture
def admin(cluster: Cluster) -> AdminClient:
    return AdminClient({"bootstrap.servers": cluster.bootstrap})


def outcome(futures: dict[Any, Any]) -> Any:
    (future,) = futures.values()
    return future.result(WAIT_S)


def error_code(futures: dict[Any, Any]) -> int:
    with pytest.raises(KafkaException) as error:
        outcome(futures)
    return int(error.value.args[0].code())


def wait_for_partitions(admin: AdminClient, topic: str, count: int) -> None:
    """Each worker returns metadata from its cache, which is updated milliseconds after a change."""
    wait_until(lambda: len(admin.list_topics(topic, timeout=WAIT_S).topics[topic].partitions) == count, 5)


def test_a_topic_is_created_gets_more_partitions_and_is_deleted(admin: AdminClient, topic: str) -> None:
    outcome(admin.create_topics([NewTopic(topic, 2, 3)]))
    assert error_code(admin.create_topics([NewTopic(topic, 2, 1)])) == KafkaError.TOPIC_ALREADY_EXISTS
    outcome(admin.create_partitions([NewPartitions(topic, 4)]))
    wait_for_partitions(admin, topic, 4)
    assert error_code(admin.create_partitions([NewPartitions(topic, 4)])) == KafkaError.INVALID_PARTITIONS
    outcome(admin.delete_topics([topic]))
    assert error_code(admin.delete_topics([topic])) == KafkaError.UNKNOWN_TOPIC_OR_PART


def test_an_invalid_topic_returns_an_error(admin: AdminClient, topic: str) -> None:
    assert error_code(admin.create_topics([NewTopic("no good", 1)])) == KafkaError.TOPIC_EXCEPTION
    assert error_code(admin.create_topics([NewTopic(topic, 0)])) == KafkaError.INVALID_PARTITIONS
    assert error_code(admin.create_topics([NewTopic(topic, 1, 9)])) == KafkaError.INVALID_REPLICATION_FACTOR
    wrong = NewTopic(topic, 1, config={"retention.ms": "soon"})
    assert error_code(admin.create_topics([wrong])) == KafkaError.INVALID_CONFIG
    outcome(admin.create_topics([NewTopic(topic, 1)], validate_only=True))
    assert error_code(admin.delete_topics([topic])) == KafkaError.UNKNOWN_TOPIC_OR_PART


def test_a_manual_assignment_is_accepted(admin: AdminClient, topic: str) -> None:
    nodes = sorted(admin.list_topics(timeout=WAIT_S).brokers)
    outcome(admin.create_topics([NewTopic(topic, 3, replica_assignment=[nodes, nodes, nodes])]))
    wait_for_partitions(admin, topic, 3)


def test_single_configs_are_changed(admin: AdminClient, topic: str) -> None:
    outcome(admin.create_topics([NewTopic(topic, 1, config={"retention.ms": "60000"})]))

    def config(name: str) -> ConfigEntry:
        found = outcome(admin.describe_configs([ConfigResource(ConfigResource.Type.TOPIC, topic)]))
        assert len(found) > 30
        return found[name]

    assert (config("retention.ms").value, config("retention.ms").source) == (
        "60000",
        ConfigSource.DYNAMIC_TOPIC_CONFIG.value,
    )
    assert config("segment.bytes").is_default
    edits = [
        ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.APPEND),
        ConfigEntry("retention.ms", None, incremental_operation=AlterConfigOpType.DELETE),
    ]
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=edits)
    outcome(admin.incremental_alter_configs([resource]))
    assert config("cleanup.policy").value == "delete,compact"
    assert config("retention.ms").is_default
    unknown = ConfigResource(ConfigResource.Type.TOPIC, f"{topic}-unknown")
    assert error_code(admin.describe_configs([unknown])) == KafkaError.UNKNOWN_TOPIC_OR_PART


@pytest.mark.filterwarnings("ignore:.*alter_configs.*")
def test_all_configs_are_replaced(admin: AdminClient, topic: str) -> None:
    outcome(admin.create_topics([NewTopic(topic, 1, config={"retention.ms": "60000"})]))
    kind = ConfigResource.Type.TOPIC
    outcome(admin.alter_configs([ConfigResource(kind, topic, set_config={"flush.ms": "12345678"})]))
    found = outcome(admin.describe_configs([ConfigResource(kind, topic)]))
    assert (found["flush.ms"].value, found["retention.ms"].is_default) == ("12345678", True)


def test_the_configs_of_a_broker_are_described(admin: AdminClient) -> None:
    for node in admin.list_topics(timeout=WAIT_S).brokers:
        found = outcome(admin.describe_configs([ConfigResource(ConfigResource.Type.BROKER, str(node))]))
        assert (found["node.id"].value, found["num.partitions"].value) == (str(node), "4")
        assert found["node.id"].is_read_only


def test_the_cluster_is_described(cluster: Cluster, admin: AdminClient) -> None:
    described = admin.describe_cluster().result(WAIT_S)
    assert sorted(node.port for node in described.nodes) == sorted(cluster.ports)
    assert described.cluster_id and described.controller.id in {node.id for node in described.nodes}


def test_topics_are_described_with_their_ids(admin: AdminClient, topic: str) -> None:
    outcome(admin.create_topics([NewTopic(topic, 2)]))
    described = outcome(admin.describe_topics(TopicCollection([topic])))
    assert (described.name, len(described.partitions)) == (topic, 2)
    assert all(partition.leader and partition.isr for partition in described.partitions)


def test_records_are_deleted(cluster: Cluster, admin: AdminClient, topic: str) -> None:
    outcome(admin.create_topics([NewTopic(topic, 1)]))
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for number in range(10):
        producer.produce(topic, str(number), partition=0)
    assert producer.flush(WAIT_S) == 0
    deleted = outcome(admin.delete_records([TopicPartition(topic, 0, 10)]))
    assert deleted.low_watermark == 10
    earliest = outcome(admin.list_offsets({TopicPartition(topic, 0): OffsetSpec.earliest()}))
    assert earliest.offset == 10
    assert error_code(admin.delete_records([TopicPartition(topic, 0, 99)])) == KafkaError.OFFSET_OUT_OF_RANGE


def test_no_election_is_needed(admin: AdminClient, topic: str) -> None:
    from confluent_kafka import ElectionType

    outcome(admin.create_topics([NewTopic(topic, 1)]))
    zero = TopicPartition(topic, 0)
    result = admin.elect_leaders(ElectionType.PREFERRED, [zero]).result(WAIT_S)
    assert result[zero].code() == KafkaError.ELECTION_NOT_NEEDED


def test_without_security_there_are_no_acls_and_no_users(admin: AdminClient) -> None:
    permissions = AclOperation.READ, AclPermissionType.ALLOW
    acl = AclBinding(ResourceType.TOPIC, "orders", ResourcePatternType.LITERAL, "User:*", "*", *permissions)
    assert error_code(admin.create_acls([acl])) == KafkaError.SECURITY_DISABLED
    assert admin.describe_user_scram_credentials().result(WAIT_S) == {}
