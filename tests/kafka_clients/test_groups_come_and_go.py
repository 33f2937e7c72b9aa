"""Groups of three members at two workers. Members join, leave, crash and return during a constant load."""

import pytest

from tests.kafka_clients.conftest import Cluster
from tests.kafka_clients.groups import a_scene, members_come_and_go
from tests.support.kafkajs import node_modules
from tests.support.repetitions import in_long
from tests.support.tools import fetched

pytestmark = pytest.mark.slow


CLUSTER = "cluster of 3 + 3"


@pytest.mark.parametrize(
    ("each_storage", "client"),
    [
        ("embedded", "confluent-kafka"),
        *in_long(("embedded", "aiokafka"), ("embedded", "kafka-python")),
        *in_long((CLUSTER, "confluent-kafka"), (CLUSTER, "aiokafka"), (CLUSTER, "kafka-python")),
    ],
    indirect=["each_storage"],
)
def test_members_join_leave_crash_and_return(group_cluster: Cluster, topic: str, client: str) -> None:
    members_come_and_go(group_cluster, client, topic)


@pytest.mark.long
@pytest.mark.parametrize("each_storage", ["embedded", CLUSTER], indirect=True)
def test_members_of_kafkajs_join_leave_crash_and_return(group_cluster: Cluster, topic: str) -> None:
    """kafkajs ends if a commit finds its session expired. So only the member that will crash has a short one."""
    found = fetched(node_modules(), "npm")
    members_come_and_go(group_cluster, "kafkajs", topic, node_modules=found, session_timeout_ms=25_000)


def test_cooperative_members_keep_their_partitions_during_a_rebalance(cluster: Cluster, topic: str) -> None:
    with a_scene(cluster, "confluent-kafka", topic, strategy="cooperative-sticky", session_timeout_ms=45_000) as scene:
        first = scene.join()
        scene.settled(first)
        second = scene.join()
        scene.settled(first, second)
        kept = set(first.assigned)
        third = scene.join()
        scene.settled(first, second, third)
        assert set(first.assigned) < kept
        third.leave()
        scene.settled(first, second)
        scene.finish(first, second)


@pytest.mark.long
def test_no_partition_moves_if_a_static_member_restarts_in_time(cluster: Cluster, topic: str) -> None:
    with a_scene(cluster, "confluent-kafka", topic, session_timeout_ms=45_000) as scene:
        first = scene.join(instance="pod-1")
        second = scene.join(instance="pod-2")
        scene.settled(first, second)
        held = second.assigned
        assignments = first.assignments
        second.kill()
        back = scene.join(instance="pod-2")
        scene.settled(first, back)
        assert back.assigned == held
        assert first.assignments == assignments
        scene.finish(first, back)
