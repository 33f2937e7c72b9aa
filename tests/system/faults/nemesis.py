"""The nemesis causes random faults, which one seed determines.

A round starts its faults together, ends each after its own time, repairs the rest and waits until every replica is in
sync. A fault that is impossible on this machine raises `Skipped`.
"""

import asyncio
import contextlib
import logging
import random
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import hiredis

from tests.support.clusters import Cluster
from tests.support.quorum import Voter
from tests.support.sentinels import Watched
from tests.support.servers import Server, wait_until
from tests.system.faults.apart import NotPermitted, Party
from tests.system.faults.history import History
from tests.system.faults.place import PAYMENTS, Place
from tests.system.faults.raw_clients import abandoned
from tests.system.faults.shards import Shards
from tests.system.faults.world import World, party_of

log = logging.getLogger(__name__)

TOGETHER = [0, 1, 1, 1, 1, 2, 2, 3]
"""Numbers of faults in a round; a number that is listed twice is twice as likely."""
TWO_COPIES = ("kill-master-and-replica", "split")
"""Faults of two copies of one partition. With min.insync.replicas=2 of three, they can lose records."""
ALONE = ("kill-source-after-move", "kill-target-after-move")
"""Faults that get a round of their own. A handover waits for no replica, so a second fault can lose records."""


class Skipped(Exception):
    """This fault is impossible here; the message has the reason."""


@dataclass
class Fault:
    """An active fault: its target, and the function that ends it (None if it ends by itself)."""

    target: str
    end: Callable[[], object] | None = None


Begin = Callable[["Nemesis"], Fault]
FAULTS: dict[str, Begin] = {}
STREAM_FAULTS: dict[str, Begin] = {}
"""Only for runs with streams."""
MEMBER_FAULTS: dict[str, Begin] = {}
"""Only for runs with a queue."""


def fault(begin: Begin) -> Begin:
    """Register a fault under its function's name."""
    FAULTS[begin.__name__.replace("_", "-")] = begin
    return begin


class Nemesis:
    """Chooses and causes the faults of a run."""

    def __init__(
        self,
        world: World,
        history: History,
        seed: int,
        topics: dict[str, int],
        held_s: tuple[float, float],
        faults: dict[str, Begin] = FAULTS,
    ) -> None:
        self.world = world
        self.history = history
        self.topics = topics
        self.held_s = held_s
        self.faults = faults
        self.random = random.Random(seed)
        self.together = TOGETHER
        self.made = 0
        self.skipped: dict[str, str] = {}
        self._deck: list[str] = []

    # --- victims ---------------------------------------------------------------------------------------------

    def any_slot(self) -> int:
        """The slot of a partition under load."""
        topic = self.random.choice(sorted(self.topics))
        return self.world.slot(topic, self.random.randrange(self.topics[topic]))

    def master(self) -> Server:
        """The master of a partition under load, if it is available."""
        try:
            return self.world.storage.master_of(self.any_slot())
        except AssertionError as error:
            raise Skipped("no master available") from error

    def replica(self) -> Server:
        """A replica of such a master."""
        try:
            return self.world.storage.replica_of(self.master())
        except AssertionError as error:
            raise Skipped("no replica available") from error

    def cluster(self) -> Cluster:
        """The storage, if it is a cluster."""
        if not isinstance(self.world.storage, Cluster):
            raise Skipped("needs a cluster")
        return self.world.storage

    # --- rounds ----------------------------------------------------------------------------------------------

    def choose(self) -> list[str]:
        """The faults of the next round, from a shuffled list, so that all occur equally often."""
        names: list[str] = []
        for _ in range(self.random.choice(self.together)):
            if not self._deck:
                self._deck = self.random.sample(sorted(self.faults), len(self.faults))
            if self._deck[-1] in ALONE:
                return names or [self._deck.pop()]
            names.append(self._deck.pop())
        return names

    def round(self, names: list[str] | None = None) -> None:
        """Run one round: start the faults, end them, repair everything."""
        under_way: list[tuple[float, int, str, Fault]] = []
        began = time.monotonic()
        for name in self.choose() if names is None else names:
            try:
                made = self.faults[name](self)
            except (Skipped, NotPermitted) as why:
                self.skipped.setdefault(name, str(why))
                continue
            except (OSError, AssertionError, hiredis.ReplyError) as trouble:
                # A fault may fail because another one stopped its target. The repair reverts partial changes.
                self.history.add("note", "info", name=name, error=repr(trouble))
                continue
            self.made += 1
            log.info("%s of %s", name, made.target)
            self.history.add("fault", "invoke", id=self.made, name=name, target=made.target)
            held = self.random.uniform(*self.held_s) if made.end else 0.0
            under_way.append((began + held, self.made, name, made))
        apart = []
        for due, number, name, made in sorted(under_way, key=lambda each: each[0]):
            time.sleep(max(0.0, due - time.monotonic()))
            if name.startswith(
                "kill-worker"
            ):  # a worker starts only if the storage is available: end the other faults meanwhile
                apart.append(threading.Thread(target=self._end, args=(number, name, made)))
                apart[-1].start()
            else:
                self._end(number, name, made)
        for each in apart:
            each.join()
        self.world.heal()
        self.history.add("healed", "ok")

    def _end(self, number: int, name: str, made: Fault) -> None:
        if made.end:
            try:
                made.end()
            except (OSError, RuntimeError, AssertionError, hiredis.ReplyError) as trouble:
                self.history.add("note", "info", name=name, error=repr(trouble)[:300])  # the repair tries again
        self.history.add("fault", "ok", id=number, name=name, target=made.target)


# --- workers --------------------------------------------------------------------------------------------------


@fault
def kill_worker(nemesis: Nemesis) -> Fault:
    """kill -9; another worker serves its partitions."""
    victim = nemesis.random.choice(nemesis.world.workers)
    victim.kill()
    return Fault(victim.address, victim.heal)


@fault
def pause_worker(nemesis: Nemesis) -> Fault:
    """SIGSTOP, with and without exceeding worker_timeout_ms; then it continues."""
    victim = nemesis.random.choice(nemesis.world.workers)
    victim.pause()
    return Fault(victim.address, victim.heal)


# --- processes of streams, and members of a share group -----------------------------------------------------------


def one_of(nemesis: Nemesis, kind: str) -> str:
    """The name of a client of this kind."""
    return nemesis.random.choice([name for name in nemesis.world.clients if kind in name])


def kill_client(nemesis: Nemesis, kind: str) -> Fault:
    """kill -9; the other processes take over its tasks, or the records that it has acquired."""
    name = one_of(nemesis, kind)
    process = nemesis.world.clients[name]
    process.kill()
    process.wait()
    return Fault(name, lambda: nemesis.world.start_client(name))


def pause_client(nemesis: Nemesis, kind: str) -> Fault:
    """SIGSTOP, often until other processes have its tasks or records; then it continues with old ones."""
    name = one_of(nemesis, kind)
    process = nemesis.world.clients[name]
    process.send_signal(signal.SIGSTOP)
    return Fault(name, lambda: process.send_signal(signal.SIGCONT))


STREAM_FAULTS |= {
    "kill-streams": partial(kill_client, kind="streams-"),
    "pause-streams": partial(pause_client, kind="streams-"),
}
MEMBER_FAULTS |= {
    "kill-member": partial(kill_client, kind="-members-"),
    "pause-member": partial(pause_client, kind="-members-"),
}


# --- transactions ---------------------------------------------------------------------------------------------


def transactional(nemesis: Nemesis) -> int:
    """The number of partitions that transactional clients use."""
    if PAYMENTS not in nemesis.topics:
        raise Skipped("needs transactional clients")
    return nemesis.topics[PAYMENTS]


@fault
def late_requests(nemesis: Nemesis) -> Fault:
    """Workers receive some requests of transactional producers seconds later, after the client has repeated them."""
    transactional(nemesis)
    late = nemesis.world.late
    late.active = True
    return Fault("every worker", lambda: setattr(late, "active", False))


@fault
def abandon_transaction(nemesis: Nemesis) -> Fault:
    """A producer disappears during a transaction. Until its time-out, readers with read_committed wait."""
    name = f"abandoned-{nemesis.made}"
    partitions = transactional(nemesis)
    world = nemesis.world
    history = History(world.history, name)
    asyncio.run(abandoned(Place(name, history, world.bootstrap, world.storage.url, PAYMENTS, partitions, 1)))
    history.close()
    return Fault(name)


# --- masters --------------------------------------------------------------------------------------------------


@fault
def kill_master(nemesis: Nemesis) -> Fault:
    """kill -9; its replica is promoted, and acks=all waits until the old master is back as a replica."""
    victim = nemesis.master()
    victim.kill()
    return Fault(victim.address, lambda: alive(victim))


@fault
def restart_master(nemesis: Nemesis) -> Fault:
    """kill -9 and an immediate restart, before a replica is promoted."""
    victim = nemesis.master()
    victim.restart()
    return Fault(victim.address)


@fault
def pause_master(nemesis: Nemesis) -> Fault:
    """SIGSTOP: when it continues, it has old requests in its queue, and a replica may have been promoted."""
    victim = nemesis.master()
    victim.stop()
    return Fault(victim.address, victim.cont)


@fault
def kill_two_masters(nemesis: Nemesis) -> Fault:
    """Two of three masters at once: there is no majority until they are back."""
    masters = nemesis.world.masters()
    if len(masters) < 2:
        raise Skipped("needs two masters")
    victims = nemesis.random.sample(masters, 2)
    for victim in victims:
        victim.kill()
    return Fault(" ".join(each.address for each in victims), lambda: alive(*victims))


@fault
def kill_master_and_replica(nemesis: Nemesis) -> Fault:
    """Every copy of a partition at once; the data is on disk."""
    replica = nemesis.replica()
    masters = {node.port: node for node in nemesis.world.storage.nodes}
    victims = (masters[replica.command("ROLE")[2]], replica)
    for victim in victims:
        victim.kill()
    return Fault(" ".join(each.address for each in victims), lambda: alive(*victims))


@fault
def failover(nemesis: Nemesis) -> Fault:
    """A planned failover."""
    if isinstance(nemesis.world.storage, Watched):
        return Fault(nemesis.world.storage.failover().address)
    nemesis.cluster()
    replica = nemesis.replica()
    replica.command("CLUSTER", "FAILOVER")
    return Fault(replica.address)


@fault
def failover_by_force(nemesis: Nemesis) -> Fault:
    """A failover without the master's agreement: the master continues for a moment."""
    nemesis.cluster()
    replica = nemesis.replica()
    replica.command("CLUSTER", "FAILOVER", "FORCE")
    return Fault(replica.address)


# --- the network ------------------------------------------------------------------------------------------------


def servers_except(nemesis: Nemesis, *victims: Server | Voter) -> list[Party]:
    """All other processes of the storage: servers, voters and Sentinels."""
    storage = nemesis.world.storage
    voters = storage.voters if isinstance(storage, Shards) else ()
    sentinels = storage.sentinels if isinstance(storage, Watched) else ()
    return [party_of(each) for each in (*storage.nodes, *voters, *sentinels) if each not in victims]


def some(nemesis: Nemesis) -> list[Party]:
    """A random subset of workers and clients, possibly empty."""
    parties = [each.party for each in nemesis.world.workers] + list(nemesis.world.parties.values())
    return [each for each in parties if nemesis.random.random() < 0.5]


def parted(nemesis: Nemesis, ones: list[Party], others: list[Party], target: str) -> Fault:
    """A network partition, and the function that removes it."""
    network = nemesis.world.network
    number = network.cut(ones, others)
    return Fault(target, lambda: network.repair(number))


@fault
def isolate_master(nemesis: Nemesis) -> Fault:
    """A master is isolated from all other nodes, but some workers and clients reach it."""
    victim = nemesis.master()
    others = servers_except(nemesis, victim) + some(nemesis)
    return parted(nemesis, [party_of(victim)], others, victim.address)


@fault
def isolate_replica(nemesis: Nemesis) -> Fault:
    """A replica is isolated. When it is back, its data is old, and it may request to be elected."""
    victim = nemesis.replica()
    return parted(nemesis, [party_of(victim)], servers_except(nemesis, victim), victim.address)


@fault
def split(nemesis: Nemesis) -> Fault:
    """A master, its replica, some workers and some clients are isolated from all others."""
    cluster = nemesis.cluster()
    master = nemesis.master()
    side = (master, cluster.replica_of(master))
    here = [party_of(node) for node in side] + some(nemesis)
    there = [party_of(node) for node in cluster.nodes if node not in side]
    there += [each.party for each in nemesis.world.workers if each.party not in here]
    there += [each for each in nemesis.world.parties.values() if each not in here]
    return parted(nemesis, here, there, " ".join(each.address for each in side))


@fault
def isolate_worker(nemesis: Nemesis) -> Fault:
    """A worker cannot reach Redis, but its clients can reach the worker."""
    victim = nemesis.random.choice(nemesis.world.workers)
    return parted(nemesis, [victim.party], servers_except(nemesis), victim.address)


# --- replicas, scripts, memory, disk --------------------------------------------------------------------------------


@fault
def kill_replica(nemesis: Nemesis) -> Fault:
    """kill -9; acks=all waits for it."""
    victim = nemesis.replica()
    victim.kill()
    return Fault(victim.address, lambda: alive(victim))


@fault
def pause_replica(nemesis: Nemesis) -> Fault:
    """SIGSTOP: the master lists the replica as online for a minute, but WAIT does not count it."""
    victim = nemesis.replica()
    victim.stop()
    return Fault(victim.address, victim.cont)


@fault
def slow_replica(nemesis: Nemesis) -> Fault:
    """The replica runs a fifth of the time: it acknowledges everything late."""
    victim = nemesis.replica()
    over = threading.Event()

    def hobble() -> None:
        with contextlib.suppress(AssertionError):  # another fault has killed it
            while not over.is_set():
                victim.stop()
                over.wait(0.2)
                victim.cont()
                over.wait(0.05)

    def end() -> None:
        over.set()
        hobbling.join()

    hobbling = threading.Thread(target=hobble, daemon=True)
    hobbling.start()
    return Fault(victim.address, end)


@fault
def flush_scripts(nemesis: Nemesis) -> Fault:
    """SCRIPT FLUSH on every master."""
    for node in nemesis.world.masters():
        node.command("SCRIPT", "FLUSH")
    return Fault("every master")


@fault
def fill_memory(nemesis: Nemesis) -> Fault:
    """CONFIG SET maxmemory 1: every write that needs memory fails."""
    victim = nemesis.master()
    victim.command("CONFIG", "SET", "maxmemory", 1)
    return Fault(victim.address, lambda: victim.command("CONFIG", "SET", "maxmemory", nemesis.world.maxmemory))


@fault
def fill_disk(nemesis: Nemesis) -> Fault:
    """A full disk: the next write to the append-only file fails, and with `appendfsync always` the server exits."""
    disks = nemesis.world.disks
    victim = nemesis.random.choice([node for node in nemesis.world.storage.nodes if node.port in disks])
    disk = disks[victim.port]
    disk.fill()
    return Fault(victim.address, lambda: (disk.free(), alive(victim)))


def alive(*nodes: Server) -> None:
    """Restart dead processes."""
    for node in nodes:
        if node.process is None or node.process.poll() is not None:
            node.start(wait=False)
    for node in nodes:
        wait_until(lambda node=node: node.command("PING", timeout_s=1) == b"PONG", 20, "server is back")  # type: ignore[misc]
