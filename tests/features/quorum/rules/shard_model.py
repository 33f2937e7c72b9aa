"""A shard of three copies, processes that lead it by `decide`, and workers that write with acks=all.

One leader is the present one. The others do not know yet that they were replaced. All of them see old pictures of the
servers, and take running servers for dead ones. Their orders are late, arrive twice, or are lost.

    write ─► every copy in the copy list has it: acknowledged ─► every copy that may become the master has it, always
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from redbroker.features.quorum.rules.shard import Follow, JoiningCopies, Lead, Observation, Step, Store, decide
from redbroker.features.quorum.rules.state import Shard
from tests.features.quorum.rules.replication_model import CopyList, Server
from tests.features.quorum.rules.voters_model import Violation

COPIES = ("a", "b", "c")
STEPS = 1_500
HEALING_STEPS = 12_000
MESSAGES_MAX = 30
PENDING_MAX = 12
LEADERS_MAX = 3
LOST_WRITES_MAX = 8

Decide = Callable[[Shard, int, int, Mapping[str, Observation | None], JoiningCopies], list[Step]]


@dataclass(frozen=True)
class Rules:
    """What is under test. Sabotaged rules must cause a violation."""

    decide: Decide = decide
    joining: type[JoiningCopies] = JoiningCopies
    checks: frozenset[str] = frozenset(("epoch", "watch", "step"))
    """What a server checks before it carries out an order (`redbroker/features/quorum/orders.py`)."""
    copies_are_named: bool = True
    """False: acks=all counts replicas, as WAIT does."""
    state_comes_first: bool = True
    """A leader waits until the voters have stored a state."""


class Write(NamedTuple):
    """A write of a worker that waits for its copies."""

    number: int
    server: Server
    run_id: str
    replication_id: str
    offset: int


@dataclass(eq=False)
class Order:
    """A `Lead` or `Follow` on its way to a server (`redbroker/features/quorum/orders.py`)."""

    leader: Leader
    term: int
    epoch: int
    step: int
    what: Lead | Follow
    run_id: str
    run_ids: dict[str, str]


class Leader:
    """A process that leads, or does not know yet that it was replaced. It does what `ShardKeeper` does."""

    def __init__(self, world: World) -> None:
        self.world = world
        world.term += 1
        self.term = world.term
        self.shard = world.shard
        self.seen: dict[str, Observation | None] = dict.fromkeys(COPIES)
        self.joining = world.rules.joining()
        self.steps = 0
        self.waits_for: Order | Store | None = None
        self.patience = 0
        """After so many steps, there is no reply."""

    def step(self) -> None:
        """Look at some servers, and decide."""
        if self.waits_for is not None:
            self.patience -= 1
            if self.patience > 0:
                return
            if isinstance(self.waits_for, Store):  # the voters may have it or not, so this leader stops
                self.world.leaders.remove(self)
                return
            self.waits_for = None
        world = self.world
        for server in world.servers.values():
            if world.random.random() < 0.5:
                self.seen[server.name] = world.look(server) if (self, server.name) not in world.cut else None
        steps = world.rules.decide(self.shard, world.copies_min, self.term, self.seen, self.joining)
        if not steps:
            return
        step = world.random.choice(steps)
        self.steps += 1
        if isinstance(step, Store):
            world.messages.append(partial(world.store, self, step, (self.term, self.steps)))
            if world.rules.state_comes_first:
                self.waits_for = step
                self.patience = 30
            else:
                self.shard = step.shard
            return
        run_ids = {copy: found.run_id for copy, found in self.seen.items() if found}
        if step.copy in run_ids:
            order = Order(self, self.term, self.shard.epoch, self.steps, step, run_ids[step.copy], run_ids)
            if isinstance(step, Lead):
                self.joining.order_sent(step)
            self.waits_for, self.patience = order, world.random.choice((1, 5, 20))
            world.messages.append(partial(world.begin_order, order))


class World:
    """Everything. One seed is one schedule of events."""

    def __init__(self, seed: int, rules: Rules, *, cluster: bool = False) -> None:
        """`cluster`: the servers are a Redis Cluster, where a restarted master is a master again."""
        self.random = random.Random(seed)
        self.rules = rules
        self.durable = cluster or seed % 2 == 0
        self.copies_min = 1 if seed % 3 == 0 else 2
        self.servers = {name: Server(name, self.random, wakes_as_master=cluster) for name in COPIES}
        self.all = list(self.servers.values())
        self.bad_disk = "c" if self.durable and not cluster and self.copies_min == 2 else ""
        """This server is empty after each restart."""
        self.term = 0
        self.shard = Shard("a", COPIES, {"a": self.servers["a"].run_id})
        """What a majority of the voters has stored."""
        self.version = (0, 0)
        self.leaders = [Leader(self)]
        self.messages: list[Callable[[], None]] = []
        self.cut: set[tuple[object, str]] = set()
        """A leader, or a replica, cannot reach a server."""
        self.lag = 0.05
        """How often a server seems to lag. Messages are lost half as often."""
        self.pending: list[Write] = []
        self.writes = 0
        self.acknowledged: set[int] = set()

    # --- servers -------------------------------------------------------------------------------------------------

    def look(self, server: Server) -> Observation | None:
        """What the observer sees (`redbroker/features/quorum/observer.py`). 1 %: it takes the server for dead."""
        if not server.responds or self.random.random() < self.lag / 5:
            return None
        offset = len(server.log)
        copy_list = server.copy_list
        if not server.is_master:
            connected = server.link is not None and server.link.copying is None
            return Observation(
                server.run_id,
                False,
                self.durable,
                offset,
                server.follows,
                connected,
                epoch=copy_list.epoch,
                empty=not offset,
            )
        valid = copy_list.replication_id == server.replication_id
        return Observation(
            server.run_id,
            is_master=True,
            durable=self.durable,
            offset=offset,
            replication_id=server.replication_id,
            acked={name: link.acked for name, link in server.links.items()},
            on_time=frozenset(name for name in server.links if self.random.random() >= self.lag),
            settled=self.random.random() < 0.5,
            epoch=copy_list.epoch,
            empty=not offset,
            list_version=copy_list[:2] if valid else None,
            listed=copy_list.required if valid else frozenset(),
        )

    def replicate(self) -> None:
        """One step of one replica."""
        server = self.random.choice(self.all)
        if server.responds and server.follows:
            master = self.servers[server.follows]
            server.replicate(master, reachable=(server.name, master.name) not in self.cut)

    # --- workers -------------------------------------------------------------------------------------------------

    def write(self) -> None:
        """A worker writes to any server that is a master."""
        masters = [server for server in self.servers.values() if server.responds and server.is_master]
        if masters:
            server = self.random.choice(masters)
            self.writes += 1
            server.write(self.writes)
            self.pending.append(Write(self.writes, server, server.run_id, server.replication_id, len(server.log)))
            del self.pending[:-PENDING_MAX]

    def acknowledge(self) -> None:
        """A worker reads the copy list after WAIT (`redbroker/features/quorum/redis/in_sync_pipeline.py`)."""
        if not self.pending:
            return
        write = self.random.choice(self.pending)
        server = write.server
        copy_list = write.server.copy_list
        if not server.responds or copy_list.replication_id != write.replication_id:
            return
        if server.run_id != write.run_id or not server.is_master or server.replication_id != write.replication_id:
            self.pending.remove(write)
            return
        having = {name for name, link in server.links.items() if link.acked >= write.offset} | {server.name}
        if self.rules.copies_are_named:
            complete = having >= copy_list.required
        else:
            complete = len(having) >= len(copy_list.required)
        if complete:
            self.pending.remove(write)
            self.acknowledged.add(write.number)

    # --- leaders -------------------------------------------------------------------------------------------------

    def store(self, leader: Leader, step: Store, version: tuple[int, int]) -> None:
        """The voters accept a state only of the newest term. Otherwise the leader stops."""
        if version <= self.version:
            return
        if leader.term < self.term:
            if leader in self.leaders and self.rules.state_comes_first:
                self.leaders.remove(leader)
            return
        self.version = version
        if "may be lost" in step.reason:
            self.acknowledged &= {write for write in self.servers[step.shard.master].log if isinstance(write, int)}
        self.shard = step.shard
        if leader.waits_for is step:
            leader.shard = step.shard
            leader.waits_for = None

    def begin_order(self, order: Order) -> None:
        """WATCH. A paused server wakes with the order in its queue."""
        server = self.servers[order.what.copy]
        if not server.running or server.run_id != order.run_id or (order.leader, server.name) in self.cut:
            return
        if server.paused:
            self.messages.append(partial(self.begin_order, order))
        elif server.copy_list.epoch <= order.epoch or "epoch" not in self.rules.checks:
            end = partial(self.end_order, order, server.copy_list, server.is_master)
            if self.random.random() < 0.3:
                self.messages.append(end)
            else:
                end()

    def end_order(self, order: Order, watched: CopyList, was_master: bool) -> None:
        """EXEC. It does nothing if the copy list has changed. A master only writes its list, without WATCH."""
        server = self.servers[order.what.copy]
        what = order.what
        checks = self.rules.checks
        if not server.responds or server.run_id != order.run_id:
            return
        changed = server.copy_list != watched and "watch" in checks
        if isinstance(what, Follow):
            if not changed:
                server.follow(what.master)
            return
        if was_master and not server.is_master:
            return  # READONLY
        if not was_master:
            if changed:
                return
            server.promote()
        offset = len(server.log)
        if (order.epoch, order.term, order.step) > server.copy_list[:3] or "step" not in checks:
            server.write(CopyList(order.epoch, order.term, order.step, server.replication_id, what.required))
            if order.leader.waits_for is order:
                order.leader.joining.list_written(what, order.run_ids, server.replication_id, offset)
                order.leader.waits_for = None

    # --- schedule ------------------------------------------------------------------------------------------------

    def step(self) -> None:
        """One event."""
        chance = self.random.random()
        if chance < 0.12:
            self.write()
        elif chance < 0.30:
            self.acknowledge()
        elif chance < 0.62:
            self.replicate()
        elif chance < 0.80:
            self.deliver()
        elif chance < 0.975:
            self.lead()
        elif chance < 0.98:
            self.elect()
        elif chance < 0.988:
            self.kill_or_start()
        elif chance < 0.994:
            server = self.random.choice(self.all)
            server.paused = not server.paused and self.random.random() < 0.5
        else:
            self.cut_or_repair()

    def lead(self) -> None:
        """One step of one leader."""
        if not self.leaders:
            self.elect()
        self.random.choice(self.leaders).step()

    def elect(self) -> None:
        """A new leader begins. Those before it do not know it yet."""
        self.leaders = [*self.leaders[1 - LEADERS_MAX :], Leader(self)]

    def deliver(self) -> None:
        """A message arrives: mostly the oldest one. It can be lost, and it can arrive again."""
        if self.messages:
            place = self.random.randrange(len(self.messages)) if self.random.random() < 0.3 else 0
            message = self.messages[place] if self.random.random() < 0.05 else self.messages.pop(place)
            if self.random.random() > self.lag / 2:
                message()
            del self.messages[:-MESSAGES_MAX]

    def kill_or_start(self) -> None:
        """Kill a server, or start a killed one. Some are back at once."""
        server = self.random.choice(self.all)
        chance = self.random.random()
        if server.running and chance < 0.6:
            lost = 0 if self.durable or chance < 0.3 else self.random.randint(0, LOST_WRITES_MAX)
            server.stop(len(server.log) if server.name == self.bad_disk else lost)
        if not server.running and self.random.random() < 0.5:
            server.start()

    def cut_or_repair(self) -> None:
        place = (self.random.choice([*self.leaders, *COPIES]), self.random.choice(COPIES))
        if self.random.random() < 0.6:
            self.cut.discard(place)
        else:
            self.cut.add(place)

    # --- what must hold ------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Each copy that may become the master has every acknowledged write."""
        for copy, run_id in self.shard.in_sync.items():
            server = self.servers[copy]
            if server.running and server.run_id == run_id and not self.acknowledged.issubset(server.log):
                lost = len(self.acknowledged.difference(server.log))
                raise Violation(f"{copy} may lead in epoch {self.shard.epoch}, and lacks {lost} acknowledged writes")

    def heal(self) -> None:
        """All faults end: all copies are in sync, and writes are acknowledged."""
        self.lag = 0
        self.cut.clear()
        self.messages.clear()
        for server in self.servers.values():
            server.paused = False
            if not server.running:
                server.start()
        if not any(server.log for server in self.all):  # only a person may continue with an empty copy
            master = self.servers[self.shard.master]
            self.shard = replace(self.shard, epoch=self.shard.epoch + 1, in_sync={master.name: master.run_id})
            if not self.durable:
                self.acknowledged.clear()
        self.leaders = [Leader(self)]
        before = len(self.acknowledged)
        actions = (self.write, *[self.acknowledge] * 2, *[self.replicate] * 5, *[self.deliver] * 2, *[self.lead] * 2)
        for _ in range(HEALING_STEPS):
            self.random.choice(actions)()
            if len(self.acknowledged) > before + 5 and len(self.shard.in_sync) == len(COPIES):
                self.check()
                return
        raise Violation(f"the shard does not recover: {self.shard}")


def run(seed: int, rules: Rules = Rules(), steps: int = STEPS, *, cluster: bool = False) -> World:
    """Run one schedule. Raises `Violation`."""
    world = World(seed, rules, cluster=cluster)
    for number in range(steps):
        world.step()
        if number % 5 == 0:
            world.check()
    world.heal()
    return world
