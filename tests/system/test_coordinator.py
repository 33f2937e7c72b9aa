"""The coordinator of a group is killed under load: its members continue with another worker, without a rebalance."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient

from examples.clients import QUIET
from examples.processes import Process
from tests.kafka_clients.conftest import Cluster
from tests.kafka_clients.groups import PARTITIONS, SESSION_MS, Scene, a_scene
from tests.support.group_members import Member
from tests.support.servers import Server
from tests.support.worker_process import running_workers

pytestmark = pytest.mark.slow


GAP_S = 2.0
"""The maximum pause: the dead worker is detected after 800 ms, then the clients look for a new coordinator."""


@contextmanager
def impatient_workers(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Cluster, list[Process]]]:
    """Two workers with a short worker_timeout_ms."""
    monkeypatch.setenv("REDBROKER_GROUP_MIN_SESSION_TIMEOUT_MS", "1000")
    monkeypatch.setenv("REDBROKER_WORKER_HEARTBEAT_MS", "200")
    monkeypatch.setenv("REDBROKER_WORKER_TIMEOUT_MS", "800")
    monkeypatch.setenv("REDBROKER_GROUP_CONSUMER_HEARTBEAT_INTERVAL_MS", "300")
    monkeypatch.setenv("REDBROKER_GROUP_CONSUMER_SESSION_TIMEOUT_MS", str(SESSION_MS))
    with Server() as storage, running_workers(storage.unix_url) as workers:
        yield Cluster(storage.unix_url, tuple(int(each.address.rpartition(":")[2]) for each in workers)), workers


def described(scene: Scene) -> Any:
    """The group as an admin client describes it."""
    admin = AdminClient({"bootstrap.servers": scene.cluster.bootstrap}, logger=QUIET)
    return admin.describe_consumer_groups([scene.group])[scene.group].result(20)


def at_rest(scene: Scene, members: list[Member]) -> bool:
    """Whether all members have equally many partitions and have reached the group's epoch."""
    if {len(each.assigned) for each in members} != {PARTITIONS // len(members)}:
        return False
    epoch, epochs = scene.epochs()
    return set(epochs.values()) <= {epoch, -1}


def longest_pause(times: list[float]) -> float:
    """The longest time without a record."""
    return max(later - earlier for earlier, later in pairwise(times))


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_killed_coordinator_costs_no_rebalance_and_no_record(monkeypatch: pytest.MonkeyPatch, protocol: str) -> None:
    check_killed_coordinator(monkeypatch, "confluent-kafka", protocol)


@pytest.mark.long
@pytest.mark.flaky(reruns=1, reason="measures a pause")
@pytest.mark.parametrize(
    ("client", "protocol"),
    [("confluent-kafka", "classic"), ("confluent-kafka", "consumer"), ("aiokafka", "classic")],
)
def test_a_killed_coordinator_causes_only_a_short_pause(
    monkeypatch: pytest.MonkeyPatch, client: str, protocol: str
) -> None:
    pause_s = check_killed_coordinator(monkeypatch, client, protocol)
    print(f"{client}, {protocol}: {pause_s:.3f} s without a record")
    assert pause_s <= GAP_S


def check_killed_coordinator(monkeypatch: pytest.MonkeyPatch, client: str, protocol: str) -> float:
    """Kill the coordinator, and check that the group stays as it is. Return the longest time without a record."""
    with (
        impatient_workers(monkeypatch) as (cluster, workers),
        a_scene(cluster, client, "orders", protocol=protocol) as scene,
    ):
        members = [scene.join() for _ in range(3)]
        scene.settled(*members)
        scene.wait(lambda: at_rest(scene, members), "every member is at the group's epoch")
        scene.wait_for_commits()
        before = described(scene)
        assignments = [each.assignments for each in members]
        held = [each.assigned for each in members]
        epochs = scene.epochs()
        coordinator = next(each for each in workers if each.address.endswith(f":{before.coordinator.port}"))

        killed_at = time.time()
        coordinator.kill()
        time.sleep(SESSION_MS / 1_000 + 2)  # every session would end without heartbeats

        after = described(scene)
        assert after.coordinator.port != before.coordinator.port
        assert {each.member_id for each in after.members} == {each.member_id for each in before.members}
        assert scene.epochs() == epochs
        assert [each.assigned for each in members] == held
        assert [each.assignments for each in members] == assignments
        scene.finish(*members)
        times = sorted(at for each in members for at in each.times if at > killed_at - 1)
        assert not [number for each in members for number in each.doubtful]
        return longest_pause(times)
