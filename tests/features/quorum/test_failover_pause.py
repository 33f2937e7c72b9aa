"""While failovers are paused, a crash right after a move of slots loses nothing."""

import asyncio
import os
from collections.abc import Iterator

import pytest

from redbroker import RedBroker
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import StorageError
from redbroker.features.quorum import copy_changes, failover_pause
from tests.support.clusters import Cluster, is_moving, start_move
from tests.support.command import Result, own_process
from tests.support.notes import noted
from tests.support.quorum import Quorum, a_quorum
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow

SLOT = key_slot(b"{orders:0}")
LOG = "rb:{orders:0}:log"
RECORD_COUNT = 20
SOURCE = 1
TARGET = 0


@pytest.fixture
def quorum() -> Iterator[Quorum]:
    """Two shards of two copies each, so that a replica stays in sync however far it lags. The source has records."""
    with a_quorum(2, 2, 1, 2, redis_cluster=True) as running:
        asyncio.run(send(running, RECORD_COUNT))
        assert running.master(SOURCE).command("XLEN", LOG) == RECORD_COUNT
        yield running


async def send(quorum: Quorum, count: int) -> None:
    app = RedBroker(quorum.url)
    orders = app.topic("orders", value=bytes, partitions=1)
    async with app.sending():
        for _ in range(count):
            await orders.send(os.urandom(1_000))


def run_cluster(quorum: Quorum, *words: str) -> Result:
    return own_process("cluster", *words, "--storage", quorum.url)


def allow_replication(master: Server) -> None:
    master.command("ACL", "SETUSER", "default", "+psync", "+sync")


def move_without_replica(quorum: Quorum) -> tuple[Server, Server]:
    """Move the records while the target's replica gets nothing, and return these two servers."""
    target = quorum.master(TARGET)
    [replica] = quorum.replicas(TARGET)
    target.commands(("ACL", "SETUSER", "default", "-psync", "-sync"), ("CLIENT", "KILL", "TYPE", "replica"))
    Cluster([*quorum.shards[SOURCE], *quorum.shards[TARGET]], 2).migrate_atomically(SLOT, target)
    wait_until(lambda: not quorum.master(SOURCE).command("CLUSTER", "COUNTKEYSINSLOT", SLOT))
    return target, replica


def assert_stays_paused(quorum: Quorum, reason: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(failover_pause, "CATCH_UP_S", 1)

        def is_rejected() -> bool:
            with pytest.raises(StorageError, match="STILL PAUSED") as error:
                asyncio.run(failover_pause.resume_failover(quorum.settings))
            return reason in str(error.value)

        wait_until(is_rejected, what=reason)
    assert quorum.state().failover_paused


def test_a_target_that_crashes_at_the_handover_is_awaited_and_later_replaced_without_a_loss(quorum: Quorum) -> None:
    assert run_cluster(quorum, "pause-failover").code == 0
    status = run_cluster(quorum, "status")
    assert status.code == 3 and "failovers are paused" in status.out
    target, replica = move_without_replica(quorum)
    target.kill()

    status = run_cluster(quorum, "status")
    assert_stays_paused(quorum, f"{target.address} does not reply")
    assert quorum.master(TARGET) is target
    assert status.code == 4 and "failovers are paused" in status.out

    target.start()
    quorum.wait_in_sync()
    assert "it was restarted while failovers are paused" in str(quorum.state().events)
    # If the target was away for over `cluster-node-timeout`, the source rejects commands for some more seconds.
    wait_until(Cluster([*quorum.shards[SOURCE], *quorum.shards[TARGET]], 2).healthy, what="the cluster is up")
    assert run_cluster(quorum, "resume-failover").code == 0
    assert noted(quorum.master(SOURCE))[-2:] == ["pause failover", "resume failover"]
    target.kill()
    wait_until(lambda: replica.command("XLEN", LOG) == RECORD_COUNT, what="the replica serves all records")
    quorum.heal()
    asyncio.run(send(quorum, 1))
    assert replica.command("XLEN", LOG) == RECORD_COUNT + 1


def test_failovers_resume_only_after_the_move_has_reached_all_copies(quorum: Quorum) -> None:
    source = quorum.master(SOURCE)
    asyncio.run(failover_pause.pause_failover(quorum.settings))
    source.command("CONFIG", "SET", "rdb-key-save-delay", 60_000_000)
    start_move(source, quorum.master(TARGET), SLOT, SLOT)
    wait_until(lambda: is_moving(quorum.master(TARGET)))
    assert_stays_paused(quorum, "still moves slots")
    source.commands(("CLUSTER", "CANCELSLOTMIGRATIONS"), ("CONFIG", "SET", "rdb-key-save-delay", 0))

    target, replica = move_without_replica(quorum)
    assert_stays_paused(quorum, f"{replica.address} has not caught up")
    allow_replication(target)
    asyncio.run(failover_pause.resume_failover(quorum.settings))
    assert replica.command("CLUSTER", "COUNTKEYSINSLOT", SLOT) == target.command("CLUSTER", "COUNTKEYSINSLOT", SLOT)
    assert not quorum.state().failover_paused


def test_a_master_that_never_returns_is_replaced_if_the_loss_is_accepted(quorum: Quorum) -> None:
    asyncio.run(failover_pause.pause_failover(quorum.settings))
    [replica] = quorum.replicas(TARGET)
    quorum.master(TARGET).kill()
    with pytest.raises(StorageError, match="resume-failover --accept-loss"):
        asyncio.run(copy_changes.elect(quorum.settings, TARGET, replica.address))
    assert run_cluster(quorum, "resume-failover", "--accept-loss").code == 0
    wait_until(lambda: replica.info("role") == "master")


def assert_rejects_pause(quorum: Quorum, reason: str) -> None:
    with pytest.raises(StorageError, match=reason):
        asyncio.run(failover_pause.pause_failover(quorum.settings))
    assert not quorum.state().failover_paused


def test_a_majority_of_the_voters_is_enough_for_the_pause() -> None:
    with a_quorum(2, 2, 3, 2, redis_cluster=True) as quorum:
        quorum.voters[0].kill()
        assert asyncio.run(failover_pause.pause_failover(quorum.settings)).failover_paused


def test_a_master_that_would_return_with_older_data_prevents_the_pause(quorum: Quorum) -> None:
    """Without the pause, its replica would take over with all records. With it, the replica would copy that data."""
    for name, unsafe, safe in ("appendfsync", "everysec", "always"), ("appendonly", "no", "yes"):
        quorum.master(SOURCE).command("CONFIG", "SET", name, unsafe)
        assert_rejects_pause(quorum, "set appendonly yes and appendfsync always")
        quorum.master(SOURCE).command("CONFIG", "SET", name, safe)
    assert asyncio.run(failover_pause.pause_failover(quorum.settings)).failover_paused


def test_no_pause_begins_that_could_not_be_ended(quorum: Quorum) -> None:
    [replica] = quorum.replicas(TARGET)
    replica.command("ACL", "SETUSER", "default", "-cluster|info")
    assert_rejects_pause(quorum, "rejected CLUSTER INFO.*--redis-acl voter")
    replica.kill()
    assert_rejects_pause(quorum, f"{replica.address} does not reply")
