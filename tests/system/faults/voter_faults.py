"""The faults of a run with voters: those of `nemesis.py` that need no Redis Cluster, and faults of copies and voters.

x ── stops ──► it is no longer in sync ── continues ─────────────►  it has most records again, not all
y ─────────────────────────────────────── stops ──── continues ─►  it has every acknowledged record
master ────────────────────────────────────── killed                `swap`: only y may replace it
"""

import time
from collections.abc import Callable, Iterable

from redbroker.features.quorum import copy_changes, voter_changes
from tests.support.quorum import Voter
from tests.support.servers import Server, wait_until
from tests.system.faults.nemesis import FAULTS, Begin, Fault, Nemesis, alive, parted, servers_except
from tests.system.faults.shards import TIMEOUT_S, Shards
from tests.system.faults.world import party_of

VOTER_FAULTS: dict[str, Begin] = {
    name: FAULTS[name]
    for name in (
        "kill-worker",
        "pause-worker",
        "late-requests",
        "abandon-transaction",
        "kill-master",
        "restart-master",
        "pause-master",
        "kill-two-masters",
        "kill-master-and-replica",
        "isolate-master",
        "isolate-replica",
        "isolate-worker",
        "kill-replica",
        "pause-replica",
        "slow-replica",
        "flush-scripts",
        "fill-memory",
        "fill-disk",
    )
}


def fault(begin: Begin) -> Begin:
    """Register a fault under its function's name."""
    VOTER_FAULTS[begin.__name__.replace("_", "-")] = begin
    return begin


def storage(nemesis: Nemesis) -> Shards:
    """The storage of the run."""
    assert isinstance(nemesis.world.storage, Shards)
    return nemesis.world.storage


def restart(*voters: Voter) -> Callable[[], None]:
    """A function that starts dead voters again."""

    def end() -> None:
        for voter in voters:
            if voter.process is None:
                voter.start()

    return end


def named(processes: Iterable[Server | Voter]) -> str:
    """Their addresses."""
    return " ".join(each.address for each in processes)


def copies(nemesis: Nemesis) -> tuple[Server, Server, Server]:
    """A master and its two replicas, in random order."""
    master = nemesis.master()
    x, y = nemesis.random.sample(storage(nemesis).replicas_of(master), 2)
    return master, x, y


def wait_left_out(nemesis: Nemesis, copy: Server) -> None:
    """Return when the copy is no longer in sync, so that writes continue without it."""
    shards = storage(nemesis)
    wait_until(
        lambda: all(copy.address not in shard.in_sync for shard in shards.state().shards),
        2 * TIMEOUT_S + 3,
        "a copy is left out",
    )


def cut_off(master: Server, replica: Server) -> None:
    """Stop a replica, and close its connection. Otherwise it would later read all writes that wait in its socket."""
    replica.stop()
    master.command("CLIENT", "KILL", "TYPE", "replica")


# --- voters -----------------------------------------------------------------------------------------------------


@fault
def kill_voter(nemesis: Nemesis) -> Fault:
    """kill -9 of any voter."""
    victim = nemesis.random.choice(storage(nemesis).voters)
    victim.kill()
    return Fault(victim.address, restart(victim))


@fault
def kill_leading_voter(nemesis: Nemesis) -> Fault:
    """kill -9; another one leads after its silence."""
    victim = storage(nemesis).leader()
    victim.kill()
    return Fault(victim.address, restart(victim))


@fault
def pause_leading_voter(nemesis: Nemesis) -> Fault:
    """SIGSTOP: when it continues, it still considers itself the leader."""
    victim = storage(nemesis).leader()
    victim.stop()
    return Fault(victim.address, victim.cont)


@fault
def kill_two_voters(nemesis: Nemesis) -> Fault:
    """No majority: writes continue, but no master is replaced."""
    victims = nemesis.random.sample(storage(nemesis).voters, 2)
    for victim in victims:
        victim.kill()
    return Fault(named(victims), restart(*victims))


@fault
def kill_master_and_leading_voter(nemesis: Nemesis) -> Fault:
    """Another voter must lead before a replica is promoted."""
    master = nemesis.master()
    voter = storage(nemesis).leader()
    voter.kill()
    master.kill()
    return Fault(named([master, voter]), lambda: (restart(voter)(), alive(master)))


# --- copies -----------------------------------------------------------------------------------------------------


@fault
def restart_replica(nemesis: Nemesis) -> Fault:
    """kill -9 and an immediate restart."""
    victim = nemesis.random.choice(storage(nemesis).replicas_of(nemesis.master()))
    victim.restart()
    return Fault(victim.address)


@fault
def kill_all_copies(nemesis: Nemesis) -> Fault:
    """Every copy of a shard at once; the data is on disk."""
    victims = copies(nemesis)
    for victim in victims:
        victim.kill()
    return Fault(named(victims), lambda: alive(*victims))


@fault
def kill_replica_then_master(nemesis: Nemesis) -> Fault:
    """The master is killed as soon as writes continue without the replica."""
    master, x, _ = copies(nemesis)
    x.kill()
    wait_left_out(nemesis, x)
    time.sleep(nemesis.random.uniform(0, 0.3))
    master.kill()
    return Fault(named([x, master]), lambda: alive(x, master))


@fault
def pause_replica_then_master(nemesis: Nemesis) -> Fault:
    """The same with a replica that continues later, with old data."""
    master, x, _ = copies(nemesis)
    cut_off(master, x)
    wait_left_out(nemesis, x)
    master.kill()
    return Fault(named([x, master]), lambda: (x.cont(), alive(master)))


@fault
def swap(nemesis: Nemesis) -> Fault:
    """See the drawing above."""
    master, x, y = copies(nemesis)
    cut_off(master, x)
    wait_left_out(nemesis, x)
    cut_off(master, y)
    x.cont()
    time.sleep(nemesis.random.uniform(0.02, 0.2))
    master.kill()
    y.cont()
    return Fault(named([master, x, y]), lambda: alive(master))


@fault
def swap_unseen(nemesis: Nemesis) -> Fault:
    """The same while no voter runs. WAIT counts x, which is connected to the master again."""
    master, x, y = copies(nemesis)
    voters = storage(nemesis).voters
    cut_off(master, x)
    wait_left_out(nemesis, x)
    time.sleep(0.2)
    for voter in voters:
        voter.stop()
    cut_off(master, y)
    x.cont()
    time.sleep(nemesis.random.uniform(1, 2))
    master.kill()
    y.cont()
    time.sleep(0.1)
    for voter in voters:
        voter.cont()
    return Fault(named([master, x, y]), lambda: alive(master))


@fault
def restart_master_unseen(nemesis: Nemesis) -> Fault:
    """The master is killed and restarted while no voter runs."""
    victim = nemesis.master()
    voters = storage(nemesis).voters
    for voter in voters:
        voter.stop()
    victim.restart()
    time.sleep(1.5)
    for voter in voters:
        voter.cont()
    return Fault(victim.address)


@fault
def leave_stale_replica(nemesis: Nemesis) -> Fault:
    """Only the replica that lacks records runs. It may not replace the master."""
    master, x, y = copies(nemesis)
    cut_off(master, x)
    wait_left_out(nemesis, x)
    time.sleep(nemesis.random.uniform(0.1, 0.5))
    for victim in (master, y):
        victim.kill()
    x.cont()
    return Fault(named([master, y, x]), lambda: alive(master, y))


@fault
def leave_new_replica(nemesis: Nemesis) -> Fault:
    """Only the replica that has just joined runs, and it misses whatever is written without it."""
    master, x, y = copies(nemesis)
    x.restart()
    wait_until(lambda: storage(nemesis).healthy(), 20, "it is in sync again")
    cut_off(master, x)
    time.sleep(nemesis.random.uniform(0.1, TIMEOUT_S))
    for victim in (master, y):
        victim.kill()
    x.cont()
    return Fault(named([master, y, x]), lambda: alive(master, y))


# --- commands -----------------------------------------------------------------------------------------------------


@fault
def lead(nemesis: Nemesis) -> Fault:
    """`redbroker cluster lead`: a planned change of the master."""
    shards = storage(nemesis)
    _, x, _ = copies(nemesis)
    shards.change(copy_changes.lead, shards.index_of(x), x.address)
    return Fault(x.address)


@fault
def remove_copy(nemesis: Nemesis) -> Fault:
    """`redbroker cluster remove-copy`, and later `add-copy`."""
    shards = storage(nemesis)
    _, x, _ = copies(nemesis)
    shards.change(copy_changes.remove_copy, shards.index_of(x), x.address)
    return Fault(x.address, shards.complete)


@fault
def remove_voter(nemesis: Nemesis) -> Fault:
    """`redbroker cluster remove-voter`, and later `add-voter`."""
    shards = storage(nemesis)
    victim = nemesis.random.choice(shards.voters)
    shards.change(voter_changes.remove_voter, victim.address)
    return Fault(victim.address, shards.complete)


# --- the network --------------------------------------------------------------------------------------------------


@fault
def isolate_leading_voter(nemesis: Nemesis) -> Fault:
    """The leading voter cannot reach the copies, but the other voters."""
    victim = storage(nemesis).leader()
    return parted(nemesis, [party_of(victim)], [party_of(each) for each in storage(nemesis).nodes], victim.address)


@fault
def isolate_master_and_replica(nemesis: Nemesis) -> Fault:
    """They are isolated with a worker: writes there wait for the other copy."""
    master, x, _ = copies(nemesis)
    return split_off(nemesis, master, x)


@fault
def isolate_master_and_voter(nemesis: Nemesis) -> Fault:
    """The master, the leading voter and a worker are isolated."""
    return split_off(nemesis, nemesis.master(), storage(nemesis).leader())


def split_off(nemesis: Nemesis, *victims: Server | Voter) -> Fault:
    """Isolate processes of the storage, a worker and some clients from all others."""
    world = nemesis.world
    worker = nemesis.random.choice(world.workers)
    clients = [each for each in world.parties.values() if nemesis.random.random() < 0.5]
    here = [*(party_of(each) for each in victims), worker.party, *clients]
    there = [*servers_except(nemesis, *victims), *(each.party for each in world.workers if each is not worker)]
    there += [each for each in world.parties.values() if each not in clients]
    return parted(nemesis, here, there, named(victims))
