"""Leads one shard during one term of a keeper (`keeper.py`).

It repeats: observe the servers (`observer.py`), decide (`rules/shard.py`), then store the decision
at the voters (`won_term.py`) or carry it out (`orders.py`).

With more than `BUSY_SHARDS` shards, a healthy one rests: its servers are polled less often. A closed connection, a late
reply or anything to do ends the rest, and the decision then waits for a new poll of each replica.
"""

import asyncio
import logging
import time
from dataclasses import replace

from redbroker.base.background import start_own_task
from redbroker.base.periodic import keep_running
from redbroker.engine.redis.connection import CommandRejected
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.cluster_node import NO_MASTER, copy_list_key
from redbroker.features.quorum.observer import POLL_INTERVAL_S, RECENT_S, Observer
from redbroker.features.quorum.orders import Fenced, Orders
from redbroker.features.quorum.rules.mirror import mirror
from redbroker.features.quorum.rules.shard import (
    Follow,
    JoiningCopies,
    Lead,
    Observation,
    Observations,
    Step,
    Store,
    decide,
)
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.won_term import WonTerm

log = logging.getLogger(__name__)

WATCHED_MAX = 32
"""Most replicas of a master that are observed as possible new copies."""
BUSY_SHARDS = 10
"""With more shards, healthy ones rest."""
POLLS_MIN = 4
"""Fewest polls of a server within `copy_timeout_ms`."""


def compute_rest_interval_s(shard_count: int, copy_timeout_s: float) -> float:
    """Return the time between two polls of the servers of a healthy shard.

    It grows with the number of shards above `BUSY_SHARDS`, but `POLLS_MIN` polls must fit into the copy timeout.
    """
    scaled_s = POLL_INTERVAL_S * (shard_count / BUSY_SHARDS)
    longest_s = copy_timeout_s / POLLS_MIN
    return max(POLL_INTERVAL_S, min(scaled_s, longest_s))


class ShardKeeper:
    """Watches the servers of one shard, and elects its master, for as long as this voter leads in one term."""

    def __init__(self, won_term: WonTerm, index: int, access: Access, copy_timeout_s: float) -> None:
        self._won_term = won_term
        self._index = index
        self._access = access
        self._copy_timeout_s = copy_timeout_s
        state = won_term.state
        self._list_key = b""
        self._orders = Orders(access, won_term.term, redis_cluster=state.redis_cluster)
        self._observers: dict[str, Observer] = {}
        self._observer_tasks: dict[str, asyncio.Task[None]] = {}
        self._joining = JoiningCopies()
        self._observation_at_follow: dict[str, Observation | None] = {}
        self._reported_rejections: dict[str, str] = {}  # the copies that reject orders, and why
        self._changed = asyncio.Event()
        self._rest_interval_s = compute_rest_interval_s(len(state.shards), copy_timeout_s)
        self._is_resting = False
        self._watched_shard: Shard | None = None  # for which the observers were started

    @property
    def sees_servers(self) -> bool:
        """Whether any server of the shard has replied lately."""
        return any(observer.get_observation(self._copy_timeout_s) for observer in self._observers.values())

    @property
    def _shard(self) -> Shard:
        return self._won_term.state.shards[self._index]

    async def run(self) -> None:
        """Observe the servers, and decide after each poll of the master. Never returns; the keeper cancels it."""
        try:
            await keep_running(f"The decision for shard {self._index}", self._observe_and_decide)
        finally:
            self._stop_watching()

    async def _observe_and_decide(self) -> None:
        self._update_observers()
        await self._wait_for_poll()
        all_ready = all(self._observers[copy].is_ready for copy in self._shard.copies)
        if all_ready and not self._won_term.ended:
            await self._decide_and_act()

    async def _wait_for_poll(self) -> None:
        """Wait until an observer has news, usually the next poll of the master, or until that poll is overdue."""
        timeout_s = self._rest_interval_s + RECENT_S if self._is_resting else POLL_INTERVAL_S
        timer = asyncio.get_running_loop().call_later(timeout_s, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()
        self._changed.clear()

    def _update_rest(self, shard: Shard, observations: Observations, *, idle: bool) -> bool:
        """Let the observers rest, which means to poll less often, while the shard is healthy; otherwise end the rest.

        `idle` means that there is no step to carry out. Returns True if the rest has just ended: `observations` are
        then too old to act on.
        """
        if self._rest_interval_s == POLL_INTERVAL_S:  # observers never rest, as in a cluster with few shards
            return False
        healthy = idle and self._is_stable(shard, observations)
        if healthy == self._is_resting:
            return False
        self._is_resting = healthy
        for observer in self._observers.values():
            if healthy:
                observer.rest(self._rest_interval_s)
            else:
                observer.hurry()
        return not healthy

    def _is_stable(self, shard: Shard, observations: Observations) -> bool:
        """Return whether all in-sync copies keep up, and all other servers are down, so that none is catching up."""
        for copy, observation in observations.items():
            if copy in shard.in_sync:
                if not self._observers[copy].keeps_up:
                    return False
            elif observation is not None:
                return False
        return True

    def _stop_watching(self) -> None:
        """Cancel and forget all observers."""
        for task in self._observer_tasks.values():
            task.cancel()
        self._observer_tasks.clear()
        self._observers.clear()

    def _update_observers(self) -> None:
        """Start and stop observers, so that each server to watch has one.

        Each observer reads the shard's copy list from a fixed key. That key changes when its slot moves in a Redis
        Cluster, and then all observers are replaced.
        """
        state = self._won_term.state
        # While Redis selects the masters, new replicas can appear without a change of the shard.
        if self._watched_shard is self._shard and not state.elections_by_redis:
            return
        self._watched_shard = self._shard
        list_key = copy_list_key(state, self._shard)
        if list_key != self._list_key:
            self._stop_watching()
            self._list_key = list_key
            self._joining = JoiningCopies()
        servers = self._list_servers_to_watch()
        for copy in self._observers.keys() - servers:
            self._observer_tasks.pop(copy).cancel()
            del self._observers[copy]
        get_copies = (lambda: self._shard.copies) if state.redis_cluster else None
        for copy in servers - self._observers.keys():
            observer = Observer(
                copy,
                self._access,
                key=list_key,
                copy_timeout_s=self._copy_timeout_s,
                changed=self._changed,
                get_copies=get_copies,
            )
            self._observers[copy] = observer
            self._observer_tasks[copy] = start_own_task(observer.run())

    def _list_servers_to_watch(self) -> set[str]:
        """Return the copies and, while Redis selects the master, its other replicas: they may be new copies."""
        servers = set(self._shard.copies)
        master_observer = self._observers.get(self._shard.master)
        if self._won_term.state.elections_by_redis and master_observer:
            master = master_observer.get_observation(self._copy_timeout_s)
            if master:
                servers.update(sorted(master.acked)[:WATCHED_MAX])
        return servers

    def _collect_observations(self, shard: Shard) -> dict[str, Observation | None]:
        """Return the last observation of each server, or None for one that is silent.

        If the master is silent, the others count only if they have replied within `RECENT_S`. Otherwise it may be this
        keeper that is cut off, and it must not elect a new master.
        """
        observers = self._observers.items()
        observations = {copy: observer.get_observation(self._copy_timeout_s) for copy, observer in observers}
        if observations[shard.master] is None:
            within_s = min(self._copy_timeout_s, RECENT_S)
            observations = {copy: observer.get_observation(within_s) for copy, observer in observers}
        return observations

    async def _decide_and_act(self) -> None:
        """Decide the next steps from the present observations, and carry them out."""
        state = self._won_term.state
        shard = self._shard
        observations = self._collect_observations(shard)
        if state.redis_cluster and await self._track_slots(shard, observations):
            self._update_rest(shard, observations, idle=False)
            return
        if state.elections_by_redis:
            steps = mirror(shard, self._won_term.term, observations, self._joining)
        else:
            steps = decide(
                shard,
                state.copies_min,
                self._won_term.term,
                observations,
                self._joining,
                failover_paused=state.failover_paused,
            )
        rest_has_ended = self._update_rest(shard, observations, idle=not steps and not state.elections_by_redis)
        if not rest_has_ended:  # after slow polling, the observations are too old to act on: wait for new ones
            await self._carry_out(steps, shard, observations)

    async def _carry_out(self, steps: list[Step], shard: Shard, observations: Observations) -> None:
        """Carry out steps in order. Stop after a change of the state, or if a newer leader of the voters is active."""
        for step in steps:
            try:
                match step:
                    case Store():
                        await self._store(shard, step)
                        return
                    case Lead():
                        await self._lead(step, shard, observations)
                    case Follow():
                        await self._follow(step, shard, observations)
            except Fenced as error:
                # The server has a newer copy list. Either this leader was replaced, or the list is of other voters.
                if not await self._won_term.renew():
                    log.warning("A newer leader of the voters is active: %s", error)
                    return
                self._report_foreign(step, str(error))
            except (OSError, StorageError, CommandRejected) as error:
                log.info("%s: %s", step, error)  # the next steps do not depend on it

    def _report_foreign(self, step: Step, error: str) -> None:
        """Log that a copy rejects an order although no newer leader is active: it has the data of other voters.

        Only people can decide what to do then, so the same error of a copy is logged once.
        """
        if isinstance(step, Store) or error == self._reported_rejections.get(step.copy):
            return
        self._reported_rejections[step.copy] = error
        if isinstance(step, Lead):
            fix = "if the voters were restored from a backup, create new ones: `redbroker cluster init --new-voters`"
        else:
            fix = f"`redbroker cluster remove-copy {self._index} {step.copy}`, then add-copy with --overwrite"
        log.error("%s has the data of other voters: %s. fix: %s", step.copy, error, fix)

    async def _track_slots(self, shard: Shard, observations: Observations) -> bool:
        """Store the hash slots that the master serves in a Redis Cluster, if they have changed.

        Returns True if the caller must decide nothing else now: the slots have changed, or the master has none.

        The shard's copy list is a key in its first slot. If that slot changes, the old list is deleted first. Otherwise
        a worker could read the outdated list if the slot came back.
        """
        master = observations[shard.master]
        node = self._observers[shard.master].node
        # Both INFO and CLUSTER NODES must show the server as a master.
        if master is None or not master.is_master or node is None or node.master != NO_MASTER:
            return False
        list_slot = shard.slots[0][0]
        slots = node.order_slots_from(list_slot)
        if not slots:
            return True
        if slots == shard.slots:
            return False
        new_list_slot = slots[0][0]
        if new_list_slot != list_slot:
            try:
                await self._orders.delete_list(shard.master, self._list_key)
            except (OSError, StorageError) as error:
                log.info("%s: %s", shard.master, error)
                return True
        await self._store(shard, Store(replace(shard, slots=slots), reason=""))
        return True

    async def _store(self, shard: Shard, step: Store) -> None:
        """Store `step.shard` at the voters, unless their state no longer has `shard`, on which the decision was based.

        The step's reason, if it has one, becomes an event and a log line. That line is a warning if the shard gets a
        new epoch, or a copy is no longer in sync.
        """

        def apply_step(state: QuorumState) -> QuorumState | None:
            if state.shards[self._index] != shard:
                return None
            changed = state.with_shard(self._index, step.shard)
            return changed.with_event(int(time.time() * 1000), step.reason) if step.reason else changed

        was_stored = await self._won_term.change(apply_step)
        if was_stored and step.reason:
            is_harmless = step.shard.epoch == shard.epoch and step.shard.in_sync.keys() >= shard.in_sync.keys()
            log.log(logging.INFO if is_harmless else logging.WARNING, "%s (epoch %d)", step.reason, step.shard.epoch)

    async def _follow(self, step: Follow, shard: Shard, observations: Observations) -> None:
        """Order a copy to follow the master, at most once for each observation of this copy.

        The order closes the observer's connection. If it was repeated at once, a slow observer could never poll again.
        """
        observation = observations[step.copy]
        if self._observation_at_follow.get(step.copy) is not observation:
            run_id = _require_run_id(observations, step.copy)
            await self._orders.follow(step, run_id, shard.epoch, self._list_key)
            self._observation_at_follow[step.copy] = observation

    async def _lead(self, step: Lead, shard: Shard, observations: Observations) -> None:
        """Order a copy to be the master, and to write its copy list: the copies that acks=all waits for.

        The master's offset at that moment is noted in `_joining`. A copy that is new in the list counts as in sync only
        when it has passed this offset.
        """
        run_ids = {copy: observation.run_id for copy, observation in observations.items() if observation}
        self._joining.order_sent(step)
        run_id = _require_run_id(observations, step.copy)
        replication_id, offset = await self._orders.lead(step, run_id, shard, self._list_key)
        self._joining.list_written(step, run_ids, replication_id, offset)


def _require_run_id(observations: Observations, copy: str) -> str:
    """Return the observed run id of a copy. Raises ConnectionError if it does not respond."""
    observation = observations[copy]
    if observation is None:
        raise ConnectionError(f"{copy} does not respond")
    return observation.run_id
