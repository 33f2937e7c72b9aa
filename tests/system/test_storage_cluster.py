"""Two workers over three masters and their replicas: a master dies, slots move, and real clients lose nothing.

At the end, a new consumer reads everything: with acks=all, every acknowledged record is in the log once and in its
producer's order.
"""

import time
from collections.abc import Callable, Iterator

import pytest

from examples.clients import Consuming, Producing, create_topic
from examples.processes import Process
from redbroker.engine.slots import key_slot
from tests.support.clusters import Cluster, a_cluster
from tests.support.servers import wait_until
from tests.support.worker_process import addresses_of, running_workers
from tests.system.steady_load import read_all, send_all

pytestmark = pytest.mark.slow


PARTITIONS = 6


@pytest.fixture(scope="module")
def redis_cluster() -> Iterator[Cluster]:
    with a_cluster() as cluster:
        yield cluster


@pytest.fixture
def workers(redis_cluster: Cluster) -> Iterator[list[Process]]:
    redis_cluster.heal()
    redis_cluster.flush()
    with running_workers(redis_cluster.url) as workers:
        yield workers


def slot_of(topic: str, partition: int) -> int:
    return key_slot(f"rb:{{{topic}:{partition}}}:log".encode())


def check_load(workers: list[Process], topic: str, fault: Callable[[], None]) -> None:
    """Send records with a fault in the middle, and compare them with what a new consumer reads."""
    addresses = addresses_of(workers)
    create_topic(addresses, topic, PARTITIONS)
    sent = send_all(Producing(addresses, topic), fault)
    assert read_all(Consuming(addresses, topic, PARTITIONS), addresses, topic) == sent


def test_a_killed_master_loses_and_duplicates_no_acknowledged_record(
    redis_cluster: Cluster, workers: list[Process]
) -> None:
    def kill_a_master() -> None:
        victim = redis_cluster.master_of(slot_of("killed", 0))
        replica = redis_cluster.replica_of(victim)
        victim.kill()
        wait_until(lambda: replica.command("ROLE")[0] == b"master", what="failover")
        victim.restart()  # acks=all needs a replica, because two copies are configured

    check_load(workers, "killed", kill_a_master)


@pytest.mark.long
def test_slot_migration_under_load_loses_and_duplicates_nothing(redis_cluster: Cluster, workers: list[Process]) -> None:
    def move_every_partition() -> None:
        for partition in range(PARTITIONS):
            slot = slot_of("moved", partition)
            home = redis_cluster.master_of(slot)
            masters = {redis_cluster.master_of(each) for each in (0, 6_000, 16_000)}
            redis_cluster.migrate_atomically(slot, next(node for node in masters if node is not home))

    check_load(workers, "moved", move_every_partition)


def test_slot_migration_key_by_key_loses_and_duplicates_nothing(redis_cluster: Cluster, workers: list[Process]) -> None:
    def move_two_partitions() -> None:
        for partition in range(2):
            slot = slot_of("asked", partition)
            home = redis_cluster.master_of(slot)
            masters = {redis_cluster.master_of(each) for each in (0, 6_000, 16_000)}
            for _ in redis_cluster.migrate_key_by_key(slot, next(node for node in masters if node is not home)):
                time.sleep(0.01)

    check_load(workers, "asked", move_two_partitions)
