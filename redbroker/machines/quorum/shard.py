"""The rules of a shard: what must happen next, by the stored state and by what is seen of the servers.

`decide` is a pure function. The leader of the voters calls it again and again, and carries out the steps that it
returns.

**The invariant**: each copy in `in_sync` is named in the copy list on the master. acks=all waits for all copies in this
list, so each copy in `in_sync` has every acknowledged write, and may become the master.

    shrink   a copy stops or lags: first the state, then the copy list
    grow     a copy is back: first the copy list, then wait until it has what was written before, then the state
    elect    the master stops: the in-sync copy with the highest offset; first the state, then the order

Copy c stops and comes back. At no time does `in_sync` have a copy that the list does not name:

                           Store   Lead      Lead                  Store
    in_sync     a b c   │  a b     a b    │  a b     a b           a b c
    copy list   a b c   │  a b c   a b    │  a b c   a b c         a b c
                c stops │                 │  c is back, and copies what it lacks
    acks=all    waits for c        goes on   waits for c, too

The copy list is a key on the master (`name_copies.lua`). It is replicated like any other, and belongs to one history of
data: the replication id of the master for which it was written.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from redbroker.machines.quorum.state import Shard


@dataclass(frozen=True, slots=True)
class Seen:
    """What a server has reported just now."""

    run_id: str
    is_master: bool
    durable: bool = True
    """Each write is on disk before it is acknowledged (`appendfsync always`)."""
    offset: int = 0
    """How far it has the replication stream."""
    follows: str = ""
    """A replica's master."""
    connected: bool = False
    """A replica is connected to its master, and its own files have all that it has received."""
    replication_id: str = ""
    acked: Mapping[str, int] = field(default_factory=dict)
    """A master's replicas, with the offset that each has acknowledged."""
    on_time: frozenset[str] = frozenset()
    """Those that have what the master had `copy_timeout_ms` ago."""
    settled: bool = False
    """It has been a master for `copy_timeout_ms`, so its replicas have had the time to connect."""
    epoch: int = 0
    """The epoch of the copy list in its data. 0: it has none, because it is new or its disk was lost."""
    empty: bool = False
    """It has no data at all."""
    list_of: tuple[int, int] | None = None
    """Epoch and term of a master's copy list. None: it has none for its present replication id."""
    listed: frozenset[str] = frozenset()
    """The copies in this list, with the master."""


class Joining(NamedTuple):
    """A copy that the copy list names, but that may lack what was written before."""

    run_id: str
    replication_id: str
    offset: int
    """The end of the stream just before the list named it. The copy is in sync when it has more than that.

    Not when it has as much: the master may still list an old connection of a copy that was restarted.
    """


class Store(NamedTuple):
    """Store this state of the shard. No other step is allowed until a majority of the voters has it."""

    shard: Shard
    reason: str


class Lead(NamedTuple):
    """Make the copy the master, if it is a replica, and write its copy list."""

    copy: str
    required: frozenset[str]
    """All copies that acks=all waits for, with the master."""
    promote: bool = True
    """False: only write the copy list, because Redis selects the master (`mirror.py`)."""


class JoiningCopies(dict[str, Joining]):
    """The copies that the copy list names for certain, and since when.

    An order without a reply may be carried out at any later time, until a newer order was. So a copy that was left out
    of any order begins anew.
    """

    def order_sent(self, order: Lead) -> None:
        """The order may be carried out from now on."""
        for copy in self.keys() - order.required:
            del self[copy]

    def list_written(self, order: Lead, run_ids: Mapping[str, str], replication_id: str, offset: int) -> None:
        """The order was carried out. `run_ids` are those that were seen before it was sent."""
        for copy in order.required & run_ids.keys():
            joins = Joining(run_ids[copy], replication_id, offset)
            if copy not in self or self[copy][:2] != joins[:2]:
                self[copy] = joins


class Follow(NamedTuple):
    """Make the copy a replica of the master."""

    copy: str
    master: str


Step = Store | Lead | Follow


def decide(
    shard: Shard, copies_min: int, term: int, seen: Mapping[str, Seen | None], joining: Mapping[str, Joining]
) -> list[Step]:
    """Return the next steps, the most urgent first.

    `seen` has None for a copy that refuses connections or has been silent for longer than `copy_timeout_ms`.
    """
    master = seen[shard.master]
    in_sync = shard.in_sync
    running = _running(shard, seen)
    if master is None or shard.master not in running:
        return _elect(shard, copies_min, seen, [copy for copy in running if copy != shard.master])
    if not master.is_master or master.list_of != (shard.epoch, term):
        return [Lead(shard.master, frozenset(in_sync))]
    if len(in_sync) > copies_min:
        for copy in in_sync:
            if copy != shard.master and (reason := _fault(copy, shard, master, seen[copy])):
                kept = {other: run_id for other, run_id in in_sync.items() if other != copy}
                return [Store(replace(shard, in_sync=kept), f"{copy} is no longer in sync: it {reason}")]
    return _join(shard, master, seen, joining)


def _running(shard: Shard, seen: Mapping[str, Seen | None]) -> list[str]:
    """The in-sync copies that were not restarted since, and still have their data.

    A copy has lost it if it has followed a foreign server for a moment: `REPLICAOF` by hand, or another server that has
    its master's old IP address. Then it has no copy list any more, and others have one.
    """
    running = {copy: found for copy in shard.in_sync if (found := seen[copy]) and found.run_id == shard.in_sync[copy]}
    complete = [copy for copy, found in running.items() if found.epoch or (found.is_master and copy == shard.master)]
    return complete or list(running)


def _fault(copy: str, shard: Shard, master: Seen, found: Seen | None) -> str:
    """Why a replica cannot stay in sync; empty if it can."""
    if found is None:
        return "does not respond"
    if copy in master.on_time:
        return ""
    if found.run_id != shard.in_sync[copy]:
        return "was restarted"
    return "lags" if master.settled else ""


def _elect(shard: Shard, copies_min: int, seen: Mapping[str, Seen | None], running: list[str]) -> list[Step]:
    """The master has stopped, is silent, was restarted, or has lost its data."""
    master = seen[shard.master]
    lost = master is not None and master.run_id == shard.in_sync.get(shard.master)
    reason = f"{shard.master} {'has lost its data' if lost else 'was restarted' if master else 'does not respond'}"
    if running:
        offsets = {copy: found.offset for copy in running if (found := seen[copy])}
        new = max(running, key=lambda copy: (offsets[copy], copy))
        dropped = len(shard.in_sync) > copies_min
        kept = {copy: run_id for copy, run_id in shard.in_sync.items() if copy != shard.master or not dropped}
        if lost and not dropped:
            kept[shard.master] = ""  # as after a restart, it must copy all data first
        elected = replace(shard, epoch=shard.epoch + 1, master=new, in_sync=kept)
        return [Store(elected, f"{new} is the new master: {reason}")]
    return _continue(shard, seen)


def _continue(shard: Shard, seen: Mapping[str, Seen | None]) -> list[Step]:
    """All in-sync copies were restarted, or do not respond: continue with the data of a file.

    If each write was on disk at once (`durable`), the files of all in-sync copies have every acknowledged write, unless
    a disk was lost. Such a copy has no copy list, or an old one. So the last master continues if its list is of this
    epoch. Otherwise the copies must respond, and the newest list decides; without any list, the one that has data, for
    example from a backup. If another copy has a list, or all are empty, a person must decide (`redbroker cluster
    elect`): an empty master would delete a backup that is restored later. The same if a list is newer than this state:
    then the data, or the voters, are restored from a backup.
    """
    found = {copy: each for copy in shard.copies if (each := seen[copy])}
    durable = all(each.durable for each in found.values())
    epochs = {copy: each.epoch for copy, each in found.items() if copy in shard.in_sync or not durable}
    if not epochs or max(epochs.values()) > shard.epoch:
        return []
    rank = {copy: (epochs[copy], not found[copy].empty, copy in shard.in_sync, copy == shard.master) for copy in epochs}
    new = max(epochs, key=lambda copy: (rank[copy], copy))
    complete = epochs[new] == shard.epoch and new in shard.in_sync
    if not (complete and durable and new == shard.master):
        needed = shard.in_sync if complete or (durable and epochs[new]) else shard.copies
        lost = not epochs[new] and any(each.epoch for each in found.values())
        if lost or found[new].empty or set(needed) - found.keys():
            return []
    stays = "stays the master" if new == shard.master else "is the new master"
    risk = "" if durable else ". Writes that were not on disk may be lost: set appendonly yes and appendfsync always"
    again = replace(shard, epoch=shard.epoch + 1, master=new, in_sync={**shard.in_sync, new: found[new].run_id})
    return [Store(again, f"{new} {stays}: all copies were restarted{risk}")]


def _join(shard: Shard, master: Seen, seen: Mapping[str, Seen | None], joining: Mapping[str, Joining]) -> list[Step]:
    """The master is right: add the copies that are not in sync."""
    steps: list[Step] = []
    required = set(shard.in_sync)
    unlisted = False
    for copy in shard.copies:
        found = seen[copy]
        if copy == shard.master or found is None:
            continue
        if found.is_master or found.follows != shard.master:
            steps.append(Follow(copy, shard.master))
        elif shard.in_sync.get(copy) != found.run_id and found.connected and copy in master.on_time:
            required.add(copy)
            joins = joining.get(copy)
            if copy not in master.listed or joins is None or joins[:2] != (found.run_id, master.replication_id):
                unlisted = True
            elif master.acked[copy] > joins.offset:
                in_sync = {**shard.in_sync, copy: found.run_id}
                return [Store(replace(shard, in_sync=in_sync), f"{copy} is in sync")]
    if unlisted or master.listed != required:
        steps.append(Lead(shard.master, frozenset(required)))
    return steps
