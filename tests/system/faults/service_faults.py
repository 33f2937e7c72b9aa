"""Faults behind the model of Redis Cloud (`tests/support/service.py`). Its clients keep their connections."""

import time

from tests.support.service import Service
from tests.system.faults.nemesis import FAULTS, Begin, Fault, Nemesis, Skipped, alive

SHARED = (
    "kill-worker",
    "pause-worker",
    "late-requests",
    "abandon-transaction",
    "restart-master",
    "kill-replica",
    "pause-replica",
    "fill-memory",
)


def in_sync(nemesis: Nemesis) -> Service:
    """The service, if it has a replica to promote."""
    service = nemesis.world.storage
    assert isinstance(service, Service)
    if service.failed_over or service.replica.info("master_link_status") != "up":
        raise Skipped("no replica to promote")
    return service


def failover(nemesis: Nemesis) -> Fault:
    """The old master follows the new one at once, so that WAIT soon counts it."""
    service = in_sync(nemesis)
    service.fail_over()
    service.replica.command("REPLICAOF", "127.0.0.1", service.master.port)
    return Fault(service.master.address)


def failover_with_loss(nemesis: Nemesis) -> Fault:
    """The replica lacks the last writes when it is promoted."""
    service = in_sync(nemesis)
    service.cut_off_replica()
    time.sleep(nemesis.random.uniform(0.05, 1.0))
    service.fail_over()
    service.replica.command("REPLICAOF", "127.0.0.1", service.master.port)
    return Fault(service.master.address)


def kill_master(nemesis: Nemesis) -> Fault:
    """kill -9; its replica is promoted, and acks=all waits until the old master is back."""
    service = in_sync(nemesis)
    victim = service.master
    victim.kill()
    service.fail_over()
    return Fault(victim.address, lambda: alive(victim))


def flush_functions(nemesis: Nemesis) -> Fault:
    """FUNCTION FLUSH and SCRIPT FLUSH."""
    master = nemesis.master()
    master.commands(("FUNCTION", "FLUSH"), ("SCRIPT", "FLUSH"))
    return Fault(master.address)


SERVICE_FAULTS: dict[str, Begin] = {name: FAULTS[name] for name in SHARED} | {
    "failover": failover,
    "kill-master": kill_master,
    "flush-scripts": flush_functions,
    **{f"failover-with-loss{again}": failover_with_loss for again in ("", "-2", "-3")},
}
