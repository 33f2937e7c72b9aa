"""The consumer protocol (KIP-848) of librdkafka with two workers: rebalances, and groups that change the protocol."""

import time

import pytest

from tests.kafka_clients.conftest import QUICK, Cluster, two_workers
from tests.kafka_clients.groups import a_scene, members_come_and_go
from tests.support.clusters import Cluster as Nodes
from tests.support.command import command
from tests.support.repetitions import in_long

pytestmark = pytest.mark.slow


HEARTBEAT_S = 0.5
SETTLE_S = 0.5
BUSY_S = 1.0
"""The time that a rebalance may take with two workers, a load and three members on two cores."""


@pytest.mark.long
def test_members_join_leave_are_killed_and_return(consumer_cluster: Cluster, topic: str) -> None:
    members_come_and_go(consumer_cluster, "confluent-kafka", topic, protocol="consumer")


@pytest.mark.long  # the other tests of groups on a Redis Cluster remain
def test_members_join_leave_and_are_killed_with_a_redis_cluster(cluster_nodes: Nodes, topic: str) -> None:
    cluster_nodes.heal()
    cluster_nodes.flush()
    with (
        two_workers(cluster_nodes.url, **QUICK) as workers,
        a_scene(workers, "confluent-kafka", topic, protocol="consumer") as scene,
    ):
        first, second, third = (scene.join() for _ in range(3))
        scene.settled(first, second, third)
        third.leave()
        second.kill()
        scene.settled(first)
        scene.finish(first)


@pytest.mark.long
def test_other_members_keep_their_partitions_and_rebalance_fast(consumer_cluster: Cluster, topic: str) -> None:
    with a_scene(consumer_cluster, "confluent-kafka", topic, protocol="consumer") as scene:
        first = scene.join()
        scene.settled(first)
        second = scene.join()
        scene.settled(first, second)
        kept = set(first.assigned)
        others = set(second.assigned)
        third = scene.join()
        trio = (first, second, third)
        scene.wait(lambda: all(len(each.assigned) == 2 for each in trio), "each member has two partitions")
        scene.settled(*trio)
        assert set(first.assigned) < kept
        assert set(second.assigned) < others
        left_behind = set(third.assigned)
        left_at = time.time()
        third.leave()
        scene.settled(first, second)
        assert set(first.assigned) - left_behind < kept
        assert set(second.assigned) - left_behind < others
        took_s = max(first.assigned_at, second.assigned_at) - left_at
        assert took_s < HEARTBEAT_S + SETTLE_S + BUSY_S
        scene.finish(first, second)


@pytest.mark.long
def test_a_static_member_that_restarts_in_time_gets_its_partitions_back(consumer_cluster: Cluster, topic: str) -> None:
    with a_scene(consumer_cluster, "confluent-kafka", topic, protocol="consumer") as scene:
        longer = ("--group", scene.group, "--set", "consumer.session.timeout.ms=45s")  # a process starts meanwhile
        assert command("config", *longer, "--storage", consumer_cluster.storage_url).code == 0
        first = scene.join(instance="pod-1")
        second = scene.join(instance="pod-2")
        scene.settled(first, second)
        held = second.assigned
        assignments = first.assignments
        second.leave()
        back = scene.join(instance="pod-2")
        scene.settled(first, back)
        assert back.assigned == held
        assert first.assignments == assignments
        scene.finish(first, back)


@pytest.mark.parametrize("strategy", ["range", *in_long("cooperative-sticky")])
def test_a_running_group_changes_to_the_consumer_protocol_and_back(
    consumer_cluster: Cluster, topic: str, strategy: str
) -> None:
    with a_scene(consumer_cluster, "confluent-kafka", topic, strategy=strategy) as scene:
        old = scene.join()
        older = scene.join()
        scene.settled(old, older)
        new = scene.join(protocol="consumer")
        scene.settled(old, older, new)
        older.leave()
        scene.settled(old, new)
        newer = scene.join(protocol="consumer")
        scene.settled(old, new, newer)
        old.leave()
        scene.settled(new, newer)
        back = scene.join()
        scene.settled(new, newer, back)
        newer.leave()
        new.leave()
        scene.settled(back)
        scene.finish(back)
