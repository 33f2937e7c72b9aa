"""Slots of a Redis Cluster move under load, and some moves are cancelled or lose a master.

    snapshot ──► the source streams its writes ──► handover ──► the source deletes its keys
                 ▲ cancel, kill, failover                   ▲ kill

A small slot moves within milliseconds. So the source delays the handover until the fault has happened. A move counts
only when the servers confirm that it has ended as its fault intends.
"""

import contextlib
import random
import re
import time
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from redbroker.engine.slots import key_slot
from redbroker.engine.storage import parse_hash
from redbroker.features.quorum import copy_changes
from redbroker.features.quorum.cluster_node import read_myself, serves_slots
from tests.support.servers import Server, wait_until
from tests.system.faults.nemesis import Begin, Fault, Nemesis, Skipped, alive
from tests.system.faults.shards import Shards, is_master

Side = Literal["source", "target"]

STEP_S = 10.0
STREAMING_S = 0.5
"""How long clients write to slots that are on their way, before the fault."""
HELD = "waiting-to-pause"
LIST_MOVES = ("CLUSTER", "GETSLOTMIGRATIONS")
KINDS = {
    "partitions": re.compile(rb"rb:\{.*:\d+\}:log$"),
    "groups": re.compile(rb"rb:\{g:"),
    "transactions": re.compile(rb"rb:\{x:"),
    "stream state": re.compile(rb"rb:\{s:"),
    "metadata": re.compile(rb"rb:\{meta\}:"),
}


@dataclass
class Move:
    """An atomic move of Valkey. `kinds` says what its slots hold."""

    source: Server
    target: Server
    slots: list[int]
    kinds: list[str]
    name: bytes = b""

    def __str__(self) -> str:
        return f"slots {self.slots} ({', '.join(self.kinds)}): {self.source.address} to {self.target.address}"

    def get_master(self, side: Side) -> Server:
        """Return the source or the target."""
        return self.source if side == "source" else self.target

    def start(self) -> None:
        """Start the move, and remember the name that the source gives it."""
        ranges = [bound for slot in self.slots for bound in (slot, slot)]
        target_id = self.target.command("CLUSTER", "MYID")
        migrate = ("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *ranges, "NODE", target_id)
        before, _, after = self.source.commands(LIST_MOVES, migrate, LIST_MOVES)
        [self.name] = parse_states(after).keys() - parse_states(before).keys()

    def start_and_hold(self) -> None:
        """Start the move, and return while the target has the snapshot and receives new writes."""
        self.source.command("DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 1)
        try:
            self.start()
            self.wait_for(HELD, self.source)
            time.sleep(STREAMING_S)
            self.wait_for(HELD, self.source)
        except BaseException:
            self.release()
            raise

    def release(self) -> None:
        """Let the source hand over slots again."""
        with contextlib.suppress(OSError):  # it was killed
            self.source.command("DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 0)

    def wait_for(self, state: str, server: Server) -> None:
        """Return as soon as a server reports this state. `wait_until` would notice a handover up to 0.1 s late."""
        deadline = time.monotonic() + STEP_S
        while (current := parse_states(server.command(*LIST_MOVES)).get(self.name)) != state:
            has_ended = current in ("success", "failed", "cancelled")
            if has_ended or time.monotonic() > deadline:
                raise AssertionError(f"{self} is {current}, not {state}")
            time.sleep(0.001)


def parse_states(reply: list[Any]) -> dict[bytes, str]:
    """Return the state of each move in a reply to LIST_MOVES, by its name."""
    jobs = [parse_hash(fields) for fields in reply]
    return {job["name"]: job["state"].decode() for job in jobs}


def find_slots(master: Server) -> dict[str, set[int]]:
    """Return the slots in which a master has keys of each kind."""
    slots = defaultdict(set)
    for key in master.command("KEYS", "rb:*"):
        for kind, pattern in KINDS.items():
            if pattern.match(key):
                slots[kind].add(key_slot(key))
    return slots


def draw_move(nemesis: Nemesis) -> Move:
    """Draw two masters, and half of the source's slots of each kind."""
    dice = random.Random(nemesis.random.random())  # the stored keys must not change the later faults of a seed
    if "--cluster-enabled" not in nemesis.world.storage.nodes[0].options:
        raise Skipped("needs a cluster")
    source = nemesis.master()
    others = [node for node in nemesis.world.masters() if node is not source]
    if not others:
        raise Skipped("no other master")
    slots_by_kind = find_slots(source)
    drawn = set()
    for _, slots in sorted(slots_by_kind.items()):
        drawn.update(dice.sample(sorted(slots), (len(slots) + 1) // 2))
    return Move(source, dice.choice(others), slots=sorted(drawn), kinds=sorted(slots_by_kind))


def draw_atomic_move(nemesis: Nemesis) -> Move:
    """Draw a move, or raise `Skipped` if the servers move slots key by key."""
    if not nemesis.world.valkey:
        raise Skipped("needs Valkey 9")
    return draw_move(nemesis)


def count(nemesis: Nemesis, move: Move, ending: str) -> None:
    """Write to the history how a move has ended."""
    nemesis.history.add("move", "ok", ending=ending, slots=move.slots, kinds=move.kinds)


def restart_as_replica(nemesis: Nemesis, victim: Server, replicas: list[Server]) -> None:
    """Wait until a replica has replaced a killed master, and then restart that master.

    Valkey leaves it a master without slots if it has missed both the handover and the failover. Without voters, a
    person must then make it a replica. If its successor has missed the handover, it keeps the moved slots, and a person
    must move them.
    """
    try:
        wait_until(lambda: any(map(is_master, replicas)), STEP_S, "a replica is promoted")
    finally:
        alive(victim)

    def follows() -> bool:
        for successor in filter(is_master, replicas):
            successor_id = successor.command("CLUSTER", "MYID")
            nodes = victim.command("CLUSTER", "NODES")
            bounds = [bound for slot_range in read_myself(nodes).slots for bound in slot_range]
            if bounds and serves_slots(nodes, successor_id):
                victim.command("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *bounds, "NODE", successor_id)
            elif is_master(victim) and not nemesis.world.voters:  # the command fails while it has slots
                victim.command("CLUSTER", "REPLICATE", successor_id)
        return not is_master(victim)

    wait_until(follows, 3 * STEP_S, "the former master is a replica")


def find_replicas(nemesis: Nemesis, master: Server) -> list[Server]:
    """Return the connected replicas of a master."""
    role = master.command("ROLE")
    assert role[0] == b"master", "another fault has replaced it"
    ports = {int(port) for _, port, _ in role[2]}
    return [node for node in nemesis.world.storage.nodes if node.port in ports]


def reshard(nemesis: Nemesis) -> Fault:
    """Move slots to another master: atomically on Valkey 9, key by key elsewhere."""
    move = draw_move(nemesis)
    if not nemesis.world.valkey:
        for slot in move.slots:
            for _ in nemesis.cluster().migrate_key_by_key(slot, move.target):
                pass
        count(nemesis, move, "key by key")
        return Fault(str(move))

    def end() -> None:
        move.wait_for("success", move.source)
        count(nemesis, move, "completed")

    move.start()
    return Fault(str(move), end)


def cancel_move(nemesis: Nemesis) -> Fault:
    """Cancel a move whose target has the data already."""
    move = draw_atomic_move(nemesis)
    move.start_and_hold()
    try:
        move.source.command("CLUSTER", "CANCELSLOTMIGRATIONS")
    finally:
        move.release()
    move.wait_for("cancelled", move.source)
    count(nemesis, move, "cancelled")
    return Fault(str(move))


def fail_over_in_move(nemesis: Nemesis, side: Side) -> Fault:
    """Replace one of the two masters by command, before the handover."""
    storage = nemesis.world.storage
    move = draw_atomic_move(nemesis)
    move.start_and_hold()

    def end() -> None:
        try:
            wait_until(lambda: is_master(replica), STEP_S, "the replica is promoted")
            move.wait_for("failed", move.source)
        finally:
            move.release()
        count(nemesis, move, f"with a failover of the {side}")

    try:
        replica = storage.replica_of(move.get_master(side))
        if isinstance(storage, Shards):
            storage.change(copy_changes.lead, storage.index_of(replica), replica.address)
        else:
            replica.command("CLUSTER", "FAILOVER")
    except BaseException:
        move.release()
        raise
    return Fault(str(move), end)


def kill_in_move(nemesis: Nemesis, side: Side) -> Fault:
    """Kill one of the two masters before the handover."""
    move = draw_atomic_move(nemesis)
    victim = move.get_master(side)
    replicas = find_replicas(nemesis, victim)
    move.start_and_hold()
    victim.kill()
    move.release()

    def end() -> None:
        restart_as_replica(nemesis, victim, replicas)
        move.wait_for("failed", move.target if side == "source" else move.source)
        count(nemesis, move, f"with a failover of the {side}")

    return Fault(str(move), end)


def kill_after_move(nemesis: Nemesis, side: Side) -> Fault:
    """Kill one of the two masters as soon as the target has taken the slots."""
    move = draw_atomic_move(nemesis)
    victim = move.get_master(side)
    replicas = find_replicas(nemesis, victim)
    if nemesis.world.voters:  # failovers are not paused; so the move then needs no epoch that its replicas could miss
        _, epoch = move.target.command("CLUSTER", "BUMPEPOCH").split()
        line = b"cluster_current_epoch:%b\r" % epoch
        nodes = nemesis.world.storage.nodes
        wait_until(lambda: all(line in node.command("CLUSTER", "INFO") for node in nodes), STEP_S, "all know the epoch")
    move.start_and_hold()
    move.release()
    move.wait_for("success", move.target)
    victim.kill()

    def end() -> None:
        restart_as_replica(nemesis, victim, replicas)
        count(nemesis, move, "with a failover after the handover")

    return Fault(str(move), end)


MOVE_FAULTS: dict[str, Begin] = {
    "reshard": reshard,
    "cancel-move": cancel_move,
    "failover-source-in-move": partial(fail_over_in_move, side="source"),
    "failover-target-in-move": partial(fail_over_in_move, side="target"),
    "kill-source-in-move": partial(kill_in_move, side="source"),
    "kill-target-in-move": partial(kill_in_move, side="target"),
    "kill-source-after-move": partial(kill_after_move, side="source"),
    "kill-target-after-move": partial(kill_after_move, side="target"),
}
