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

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from redbroker.features.quorum.rules.state import Shard


@dataclass(frozen=True, slots=True)
class Observation:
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
    """A master's replicas that have what it had `copy_timeout_ms` ago."""
    settled: bool = False
    """It has been a master for `copy_timeout_ms`, so its replicas have had the time to connect."""
    epoch: int = 0
    """The epoch of the copy list in its data. 0: it has none, because it is new or its disk was lost."""
    empty: bool = False
    """It has no data at all."""
    list_version: tuple[int, int] | None = None
    """Epoch and term of a master's copy list. None: it has none for its present replication id."""
    listed: frozenset[str] = frozenset()
    """The copies in this list, with the master."""


class Joining(NamedTuple):
    """A copy that the copy list names, but that may lack what was written before it did."""

    run_id: str
    replication_id: str
    offset: int
    """The end of the stream just before the list named it. The copy is in sync when it has more than that.

    Not when it has as much: the master may still list an old connection of a copy that was restarted.
    """

    def is_valid_for(self, run_id: str, replication_id: str) -> bool:
        """Return whether `offset` still applies: the copy was not restarted, and the master has the same history."""
        return self.run_id == run_id and self.replication_id == replication_id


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
        """Forget the copies that an order leaves out of the copy list: from now on, it may be carried out."""
        for copy in self.keys() - order.required:
            del self[copy]

    def list_written(self, order: Lead, run_ids: Mapping[str, str], replication_id: str, offset: int) -> None:
        """Note that the master has written the copy list of an order, at this offset of its replication stream.

        A copy that was already named keeps its earlier offset, unless it was restarted or the master has another
        history. `run_ids` are those that were observed before the order was sent.
        """
        for copy in order.required & run_ids.keys():
            run_id = run_ids[copy]
            if copy not in self or not self[copy].is_valid_for(run_id, replication_id):
                self[copy] = Joining(run_id, replication_id, offset)


class Follow(NamedTuple):
    """Make the copy a replica of the master."""

    copy: str
    master: str


Step = Store | Lead | Follow
Observations = Mapping[str, Observation | None]
"""What each copy has reported. None: it refuses connections, or has been silent for longer than `copy_timeout_ms`."""


def decide(
    shard: Shard,
    copies_min: int,
    term: int,
    observations: Observations,
    joining: Mapping[str, Joining],
    *,
    failover_paused: bool = False,
) -> list[Step]:
    """Return the next steps for a shard, the most urgent first; none if there is nothing to do now.

    In this order: replace a master that has failed, give the master the copy list of this epoch and term, remove one
    faulty replica from `in_sync` if more than `copies_min` are in it, and bring other copies in sync.

    `term` is that of the leader of the voters. `joining` has the copies that the copy list names for certain. With
    `failover_paused`, a master that has failed is not replaced, but awaited.
    """
    master = observations[shard.master]
    intact_copies = _find_intact_copies(shard, observations)
    if master is None or shard.master not in intact_copies:
        if failover_paused:
            return _await_master(shard, observations)
        candidates = [copy for copy in intact_copies if copy != shard.master]
        if candidates:
            return _elect(shard, copies_min, observations, candidates)
        return _recover_from_disk(shard, observations, cause="all copies were restarted")
    if not master.is_master or master.list_version != (shard.epoch, term):
        return [Lead(shard.master, required=frozenset(shard.in_sync))]
    if len(shard.in_sync) > copies_min:
        for copy in shard.in_sync:
            if copy == shard.master:
                continue
            if fault := _find_fault(copy, shard, master, observations[copy]):
                in_sync = {other: run_id for other, run_id in shard.in_sync.items() if other != copy}
                return [Store(replace(shard, in_sync=in_sync), f"{copy} is no longer in sync: it {fault}")]
    return _bring_copies_in_sync(shard, master, observations, joining)


def _find_intact_copies(shard: Shard, observations: Observations) -> list[str]:
    """Return the in-sync copies that respond, were not restarted, and still have their data.

    A copy has lost it if it has followed a foreign server for a moment: `REPLICAOF` by hand, or another server that has
    its master's old IP address. Then it has no copy list any more, and others have one. If none has a list and the
    master is not among them, all that run count.
    """
    running = []
    with_data = []
    for copy, run_id in shard.in_sync.items():
        observation = observations[copy]
        if observation is None or observation.run_id != run_id:
            continue
        running.append(copy)
        has_copy_list = observation.epoch != 0
        if has_copy_list or (observation.is_master and copy == shard.master):
            with_data.append(copy)
    return with_data or running


def _find_fault(copy: str, shard: Shard, master: Observation, replica: Observation | None) -> str | None:
    """Return why a replica cannot stay in sync, as the end of a sentence, or None if it can."""
    if replica is None:
        return "does not respond"
    if copy in master.on_time:
        return None
    if replica.run_id != shard.in_sync[copy]:
        return "was restarted"
    if master.settled:  # the replicas of a new master first get the time to connect
        return "lags"
    return None


def _elect(shard: Shard, copies_min: int, observations: Observations, candidates: list[str]) -> list[Step]:
    """Return the step that replaces a failed master by the candidate with the highest offset, in a new epoch.

    `candidates` are the intact in-sync replicas. The old master leaves `in_sync` only if `copies_min` copies remain.
    """
    old_master = observations[shard.master]
    has_lost_data = old_master is not None and old_master.run_id == shard.in_sync.get(shard.master)
    if old_master is None:
        fault = "does not respond"
    elif has_lost_data:
        fault = "has lost its data"
    else:
        fault = "was restarted"

    def rank(copy: str) -> tuple[int, str]:
        observation = observations[copy]
        assert observation is not None
        return observation.offset, copy

    new_master = max(candidates, key=rank)
    in_sync = dict(shard.in_sync)
    if len(in_sync) > copies_min:
        in_sync.pop(shard.master, None)
    elif has_lost_data:
        in_sync[shard.master] = ""  # no run id matches: as after a restart, it must copy all data first
    elected = replace(shard, epoch=shard.epoch + 1, master=new_master, in_sync=in_sync)
    return [Store(elected, f"{new_master} is the new master: {shard.master} {fault}")]


def _recover_from_disk(shard: Shard, observations: Observations, *, cause: str) -> list[Step]:
    """Return the step that selects a master by the data on its disk, or no step if that is not safe.

    This is for a shard whose in-sync copies were all restarted, or do not respond. `cause` says that in the log.

    If each write was on disk at once (`durable`), the files of all in-sync copies have every acknowledged write, unless
    a disk was lost. Such a copy has no copy list, or an old one. So the last master continues if its list is of this
    epoch. Otherwise the copies must respond, and the newest list decides; without any list, the one that has data, for
    example from a backup. If another copy has a list, or all are empty, a person must decide (`redbroker cluster
    elect`): an empty master would delete a backup that is restored later. The same if a list is newer than this state:
    then the data, or the voters, are restored from a backup.
    """
    responding: dict[str, Observation] = {}
    for copy in shard.copies:
        if observation := observations[copy]:
            responding[copy] = observation
    all_durable = all(observation.durable for observation in responding.values())
    candidates = [copy for copy in responding if copy in shard.in_sync or not all_durable]
    if not candidates:
        return []

    def rank(copy: str) -> tuple[int, bool, bool, bool, str]:
        """Prefer the newest copy list, then a copy with data, then one in sync, then the last master."""
        return responding[copy].epoch, not responding[copy].empty, copy in shard.in_sync, copy == shard.master, copy

    new_master = max(candidates, key=rank)
    best = responding[new_master]
    if best.epoch > shard.epoch:
        return []
    is_current = best.epoch == shard.epoch and new_master in shard.in_sync
    last_master_continues = is_current and all_durable and new_master == shard.master
    if not last_master_continues:
        has_copy_list = best.epoch != 0
        must_respond = shard.in_sync if is_current or (all_durable and has_copy_list) else shard.copies
        only_others_have_list = not has_copy_list and any(observation.epoch for observation in responding.values())
        if only_others_have_list or best.empty or any(copy not in responding for copy in must_respond):
            return []
    outcome = "stays the master" if new_master == shard.master else "is the new master"
    reason = f"{new_master} {outcome}: {cause}"
    if not all_durable:
        reason += ". Writes that were not on disk may be lost: set appendonly yes and appendfsync always"
    in_sync = {**shard.in_sync, new_master: best.run_id}
    return [Store(replace(shard, epoch=shard.epoch + 1, master=new_master, in_sync=in_sync), reason)]


def _await_master(shard: Shard, observations: Observations) -> list[Step]:
    """Return the step that lets a restarted master continue with the data on its disk, or no step."""
    match _recover_from_disk(shard, observations, cause="it was restarted while failovers are paused"):
        case [Store(recovered, reason)] if recovered.master == shard.master:
            return [Store(recovered, reason)]
        case _:
            return []


def _bring_copies_in_sync(
    shard: Shard, master: Observation, observations: Observations, joining: Mapping[str, Joining]
) -> list[Step]:
    """Return the steps that bring the other copies of a healthy master in sync, and keep its copy list correct.

    A copy is first ordered to follow the master. When it keeps up, the copy list names it, so that acks=all waits for
    it. Only when it also has all that was written before that, it is stored as in sync.
    """
    steps: list[Step] = []
    required = set(shard.in_sync)
    must_write_list = False
    for copy in shard.copies:
        replica = observations[copy]
        if copy == shard.master or replica is None:
            continue
        if replica.is_master or replica.follows != shard.master:
            steps.append(Follow(copy, shard.master))
            continue
        is_in_sync = shard.in_sync.get(copy) == replica.run_id
        keeps_up = replica.connected and copy in master.on_time
        if is_in_sync or not keeps_up:
            continue
        required.add(copy)
        join = joining.get(copy)
        if copy not in master.listed or join is None or not join.is_valid_for(replica.run_id, master.replication_id):
            must_write_list = True
        elif master.acked[copy] > join.offset:
            in_sync = {**shard.in_sync, copy: replica.run_id}
            return [Store(replace(shard, in_sync=in_sync), f"{copy} is in sync")]
    if must_write_list or master.listed != required:
        steps.append(Lead(shard.master, frozenset(required)))
    return steps
