"""The keeper: each voter has one, and the keeper whose candidate the voters have elected leads the shards.

    wait until the voters have been quiet ──► claim a term ──► one task per shard, and a heartbeat to the voters
          ▲                                                          │
          └──────── a majority no longer accepts the term, or no data server can be seen ◄┘

For each shard it repeats: look at the servers (`observer.py`), decide (`redbroker/machines/quorum/shard.py`), then
store the decision at the voters (`reign.py`) or carry it out (`orders.py`).

With more than `BUSY_SHARDS` shards, a healthy one rests: its servers are looked at less often. A closed connection, a
late reply or anything to do ends the rest, and the decision then waits for a new look at each replica.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Mapping
from dataclasses import replace

from redbroker.base.background import stop
from redbroker.engine.quorum.cluster_node import list_key
from redbroker.engine.quorum.observer import LOOK_S, RECENT_S, Observer
from redbroker.engine.quorum.orders import Fenced, Orders
from redbroker.engine.quorum.reign import Reign, VoterConnections, claim
from redbroker.engine.quorum.voter_server import VoterServer
from redbroker.engine.redis.connection import CommandRejected
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError
from redbroker.machines.quorum.leader import is_majority
from redbroker.machines.quorum.mirror import mirror
from redbroker.machines.quorum.shard import Follow, JoiningCopies, Lead, Seen, Step, Store, decide
from redbroker.machines.quorum.state import QuorumState, Shard

log = logging.getLogger(__name__)

QUIET_MS = 1_200
"""Without a heartbeat for so long, another keeper may lead."""
UNREACHED_MS = 4_000
HEARTBEAT_S = 0.3
BLIND_PAUSE_S = 3.0
ERROR_PAUSE_S = 0.5
WATCHED_MAX = 32
BUSY_SHARDS = 10
LOOKS_MIN = 4
"""Fewest looks at a server within `copy_timeout_ms`."""


def rest_s(shards: int, late_s: float) -> float:
    """The time between two looks at the servers of a healthy shard."""
    return max(LOOK_S, min(LOOK_S * (shards / BUSY_SHARDS), late_s / LOOKS_MIN))


class Keeper:
    """Stands for election when the voters are quiet, and leads while they accept it."""

    def __init__(self, own: VoterServer, voters: VoterConnections, access: Access, copy_timeout_ms: int) -> None:
        self._own = own
        self._voters = voters
        self._access = access
        self._late_s = copy_timeout_ms / 1000
        self._term = 0  # the highest that is known
        self._unreached_s: float | None = None  # since when another keeper leads without reaching this process
        self._reported = False

    async def run(self) -> None:
        """Never returns."""
        while True:
            await asyncio.sleep(random.uniform(0.1, 0.4))
            reign = await self._claim()
            if reign is not None:
                log.info("Voter %d leads in term %d", self._own.member.voter if self._own.member else 0, reign.term)
                await self._lead(reign)

    async def _claim(self) -> Reign | None:
        member = self._own.member
        entry = self._own.voter.entry
        if member is None or not entry.state or self._own.silent_ms < QUIET_MS:
            self._unreached_s = None
            return None
        known = QuorumState.from_json(entry.state).voters
        if member.voter not in known:
            return None
        term = max(self._term, self._own.voter.term) + 1
        won = await claim(self._voters, member.cluster_id, known, candidate=member.voter, term=term, quiet_ms=QUIET_MS)
        self._term = term if isinstance(won, Reign) else won
        if not isinstance(won, Reign):
            self._report_silence(member.voter, known)
            return None
        self._unreached_s = None
        if member.voter not in won.state.voters:
            log.warning("This voter was removed from its cluster while it was unreachable")
            await won.resign()
            await self._own.run("LEAVE", (member.cluster_id.encode(), b"%d" % member.voter))
            return None
        return won

    def _report_silence(self, voter: int, known: Mapping[int, str]) -> None:
        """The other voters have a leader. Log once if it does not reach this one for longer than an election takes."""
        if self._unreached_s is None:
            self._unreached_s = time.monotonic()
        silent_ms = (time.monotonic() - self._unreached_s) * 1000
        replying = [each for each, address in known.items() if address not in self._voters.errors]
        if silent_ms > UNREACHED_MS and is_majority(replying, known) and not self._reported:
            self._reported = True
            log.error(
                "The leader does not reach this process. It looks for voter %d at %s. fix: if --data-dir is"
                " a copy of the folder of another voter, delete it; otherwise check the network",
                voter,
                known[voter],
            )

    async def _lead(self, reign: Reign) -> None:
        """Lead until the reign ends, or a voter has promised a higher term: only a new election brings it back."""
        shards = [ShardKeeper(reign, index, self._access, self._late_s) for index in range(len(reign.state.shards))]
        tasks = [asyncio.create_task(shard.run()) for shard in shards]
        seen_s = time.monotonic()
        try:
            while await reign.renew() and reign.promised == reign.term:
                await asyncio.sleep(HEARTBEAT_S)
                if any(shard.sees_servers for shard in shards):
                    seen_s = time.monotonic()
                elif time.monotonic() - seen_s > 2 * self._late_s:
                    log.warning("No data server replies to this voter. Another voter may lead.")
                    await reign.resign()
                    await asyncio.sleep(BLIND_PAUSE_S)
                    return
        finally:
            self._term = reign.promised
            await stop(*tasks)
            await reign.resign()
            log.info("The term %d has ended", reign.term)


class ShardKeeper:
    """Leads one shard during one term."""

    def __init__(self, reign: Reign, index: int, access: Access, late_s: float) -> None:
        self._reign = reign
        self._index = index
        self._access = access
        self._late_s = late_s
        state = reign.state
        self._key = b""
        self._orders = Orders(access, reign.term, redis_cluster=state.redis_cluster)
        self._observers: dict[str, Observer] = {}
        self._watching: dict[str, asyncio.Task[None]] = {}
        self._joining = JoiningCopies()
        self._followed: dict[str, Seen | None] = {}
        self._foreign: dict[str, str] = {}  # the copies that reject orders, and why
        self._changed = asyncio.Event()
        self._rest_s = rest_s(len(state.shards), late_s)
        self._rests = False
        self._watches: Shard | None = None  # for which the observers were started

    @property
    def sees_servers(self) -> bool:
        """Whether any server of the shard has replied lately."""
        return any(observer.seen(self._late_s) for observer in self._observers.values())

    @property
    def _shard(self) -> Shard:
        return self._reign.state.shards[self._index]

    async def run(self) -> None:
        """Never returns; the keeper cancels it."""
        try:
            while True:
                self._watch_copies()
                await self._wait()
                ready = all(self._observers[copy].ready for copy in self._shard.copies)
                if ready and not self._reign.ended:
                    try:
                        await self._step()
                    except Exception:  # this leader goes on with its heartbeats, so no other one would replace it
                        log.exception("Shard %d: unexpected error", self._index)
                        await asyncio.sleep(ERROR_PAUSE_S)
        finally:
            self._stop_watching()

    async def _wait(self) -> None:
        """Wait for the next look at the master, or until that is overdue."""
        late_s = self._rest_s + RECENT_S if self._rests else LOOK_S
        timer = asyncio.get_running_loop().call_later(late_s, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()
        self._changed.clear()

    def _set_pace(self, shard: Shard, seen: dict[str, Seen | None], *, idle: bool) -> bool:
        """Begin or end the rest. `idle`: there is nothing to do. Returns True if it has ended: `seen` is too old."""
        if self._rest_s == LOOK_S:
            return False
        healthy = idle and all(
            self._observers[copy].keeps_up if copy in shard.in_sync else found is None for copy, found in seen.items()
        )
        if healthy == self._rests:
            return False
        self._rests = healthy
        for observer in self._observers.values():
            if healthy:
                observer.rest(self._rest_s)
            else:
                observer.hurry()
        return not healthy

    def _stop_watching(self) -> None:
        for task in self._watching.values():
            task.cancel()
        self._watching.clear()
        self._observers.clear()

    def _watch_copies(self) -> None:
        state = self._reign.state
        if self._watches is self._shard and not state.elections_by_redis:
            return
        self._watches = self._shard
        copies = (lambda: self._shard.copies) if state.redis_cluster else None
        if self._key != (key := list_key(state, self._shard)):
            self._stop_watching()
            self._key, self._joining = key, JoiningCopies()
        for copy in set(self._observers) ^ self._watched():
            if copy in self._observers:
                self._watching.pop(copy).cancel()
                del self._observers[copy]
            else:
                observer = Observer(copy, self._access, self._key, self._late_s, self._changed, copies)
                self._observers[copy] = observer
                self._watching[copy] = asyncio.create_task(observer.run())

    def _watched(self) -> set[str]:
        """The copies. While Redis selects the master, also what else replicates from it: it may be a new copy."""
        watched = set(self._shard.copies)
        master = self._observers.get(self._shard.master)
        if self._reign.state.elections_by_redis and master and (found := master.seen(self._late_s)):
            watched.update(sorted(found.acked)[:WATCHED_MAX])
        return watched

    def _look(self, shard: Shard) -> dict[str, Seen | None]:
        seen = {copy: observer.seen(self._late_s) for copy, observer in self._observers.items()}
        if seen[shard.master] is None:
            seen = {copy: observer.seen(min(self._late_s, RECENT_S)) for copy, observer in self._observers.items()}
        return seen

    async def _step(self) -> None:
        """Decide, and do what was decided."""
        state = self._reign.state
        shard = self._shard
        seen = self._look(shard)
        if state.redis_cluster and await self._follow_slots(shard, seen):
            self._set_pace(shard, seen, idle=False)
            return
        if state.elections_by_redis:
            steps = mirror(shard, self._reign.term, seen, self._joining)
        else:
            steps = decide(shard, state.copies_min, self._reign.term, seen, self._joining)
        if self._set_pace(shard, seen, idle=not steps and not state.elections_by_redis):
            return
        for step in steps:
            try:
                match step:
                    case Store():
                        await self._store(shard, step)
                        return
                    case Lead():
                        await self._lead(step, shard, seen)
                    case Follow():
                        await self._follow(step, shard, seen)
            except Fenced as error:
                if not await self._reign.renew():
                    log.warning("A newer leader of the voters is active: %s", error)
                    return
                self._report_foreign(step, str(error))
            except (OSError, StorageError, CommandRejected) as error:
                log.info("%s: %s", step, error)  # the next steps do not depend on it

    def _report_foreign(self, step: Step, error: str) -> None:
        """A copy rejects an order, although no newer leader is active. Log it once: only people can decide."""
        if isinstance(step, Store) or error == self._foreign.get(step.copy):
            return
        self._foreign[step.copy] = error
        if isinstance(step, Lead):
            fix = "if the voters were restored from a backup, create new ones: redbroker cluster init --new-voters"
        else:
            fix = f"redbroker cluster remove-copy {self._index} {step.copy}, then add-copy with --overwrite"
        log.error("%s has the data of other voters: %s. fix: %s", step.copy, error, fix)

    async def _follow_slots(self, shard: Shard, seen: dict[str, Seen | None]) -> bool:
        """In a Redis Cluster: store the slots that the master serves, if they have changed.

        The copy list moves if its slot does. The old one is deleted first: if its slot came back, a worker could still
        read it there. Returns True if there is nothing else to do now.
        """
        master = seen[shard.master]
        node = self._observers[shard.master].node
        if master is None or not master.is_master or node is None or node.master != "-":
            return False
        slots = node.slots_from(shard.slots[0][0])
        if not slots or slots == shard.slots:
            return not slots
        if slots[0][0] != shard.slots[0][0]:
            try:
                await self._orders.delete_list(shard.master, self._key)
            except (OSError, StorageError) as error:
                log.info("%s: %s", shard.master, error)
                return True
        await self._store(shard, Store(replace(shard, slots=slots), ""))
        return True

    async def _store(self, shard: Shard, step: Store) -> None:
        def change(state: QuorumState) -> QuorumState | None:
            if state.shards[self._index] != shard:
                return None
            changed = state.with_shard(self._index, step.shard)
            return changed.with_event(int(time.time() * 1000), step.reason) if step.reason else changed

        if await self._reign.change(change) and step.reason:
            good = step.shard.epoch == shard.epoch and step.shard.in_sync.keys() >= shard.in_sync.keys()
            log.log(logging.INFO if good else logging.WARNING, "%s (epoch %d)", step.reason, step.shard.epoch)

    async def _follow(self, step: Follow, shard: Shard, seen: dict[str, Seen | None]) -> None:
        """Order, once for each look at the copy.

        The order closes the observer's connection. If it was repeated at once, a slow observer could never look again.
        """
        if self._followed.get(step.copy) is not seen[step.copy]:
            await self._orders.follow(step, _run_id(seen, step.copy), shard.epoch, self._key)
            self._followed[step.copy] = seen[step.copy]

    async def _lead(self, step: Lead, shard: Shard, seen: dict[str, Seen | None]) -> None:
        run_ids = {copy: found.run_id for copy, found in seen.items() if found}
        self._joining.order_sent(step)
        replication_id, offset = await self._orders.lead(step, _run_id(seen, step.copy), shard, self._key)
        self._joining.list_written(step, run_ids, replication_id, offset)


def _run_id(seen: dict[str, Seen | None], copy: str) -> str:
    found = seen[copy]
    if found is None:
        raise ConnectionError(f"{copy} does not respond")
    return found.run_id
