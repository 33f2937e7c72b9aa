"""The rules of a shard while Redis or Sentinel selects its master (`redbroker cluster adopt`).

`mirror` takes the place of `decide` then: the voters only note which copy is the master. Redis may promote any copy, so
the copy list names all of them, also those that have stopped. So whatever Redis does, each copy has every acknowledged
write, and the voters can take over at any time.

    note     another copy is the master: the state
    name     the master has no valid copy list: write it, with all copies
    join     a copy is back: wait until it has what was written before, then the state
"""

from collections.abc import Mapping
from dataclasses import replace

from redbroker.features.quorum.rules.shard import Joining, Lead, Observations, Step, Store
from redbroker.features.quorum.rules.state import Shard


def mirror(shard: Shard, term: int, observations: Observations, joining: Mapping[str, Joining]) -> list[Step]:
    """Return the next step, if any, for a shard whose master Redis or Sentinel selects.

    In this order: note a new or restarted master, note a new replica, note that a copy has left or reached `in_sync`,
    and give the master a copy list with all copies.

    `term` is that of the leader of the voters. `observations` can have more servers than the shard has copies: those
    that replicate from its master. `joining` has the copies that the copy list names for certain.
    """
    selected = find_selected_master(shard, observations)
    if selected is None:
        return []
    master = observations[selected]
    assert master is not None
    if selected != shard.master or shard.in_sync.get(selected) != master.run_id:
        if selected == shard.master:
            reason = f"{selected} was restarted, and is still the master"
        else:
            reason = f"{selected} is the new master: Redis has selected it"
        return [
            Store(replace(shard, epoch=shard.epoch + 1, master=selected, in_sync={selected: master.run_id}), reason)
        ]

    for server, observation in observations.items():
        if server not in shard.copies and observation and observation.connected and server in master.acked:
            return [Store(replace(shard, copies=(*shard.copies, server)), f"{server} is a new copy")]

    in_sync = dict(shard.in_sync)
    required = frozenset(shard.copies)
    must_write_list = master.list_version != (shard.epoch, term) or master.listed != required
    for copy in shard.copies:
        if copy == selected:
            continue
        replica = observations[copy]
        if replica is None or replica.is_master or not replica.connected or copy not in master.on_time:
            removed_run_id = in_sync.pop(copy, None)
            if removed_run_id:
                return [Store(replace(shard, in_sync=in_sync), f"{copy} is no longer in sync")]
        elif in_sync.get(copy) != replica.run_id:
            join = joining.get(copy)
            if join is None or not join.is_valid_for(replica.run_id, master.replication_id):
                must_write_list = True
            elif not must_write_list and master.acked[copy] > join.offset:
                return [Store(replace(shard, in_sync={**in_sync, copy: replica.run_id}), f"{copy} is in sync")]
    return [Lead(selected, required, promote=False)] if must_write_list else []


def find_selected_master(shard: Shard, observations: Observations) -> str | None:
    """Return the copy that Redis has selected as the master, or None if no copy reports to be one.

    For some seconds after a failover, the former master can report it, too. Then the one with more replicas wins, then
    one that was an in-sync replica until now, then the stored master.
    """
    ranks: dict[str, tuple[int, bool, bool]] = {}
    for copy in shard.copies:
        observation = observations[copy]
        if observation and observation.is_master:
            was_promoted = copy != shard.master and shard.in_sync.get(copy) == observation.run_id
            ranks[copy] = (len(observation.acked), was_promoted, copy == shard.master)
    return max(ranks, key=lambda copy: ranks[copy], default=None)
