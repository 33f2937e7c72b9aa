"""The replicas of one master that are in sync, as this process sees them without voters.

If `min.insync.replicas` is below the number of copies, acks=all waits for all of these, as in Kafka. Any two copies
would not be enough: `SENTINEL FAILOVER` promotes one replica, while the old master and the other one still acknowledge
writes. So a replica that has not acknowledged is asked what it is, before writes continue without it.

    it is down, or disconnected         it leaves at once
    a connected replica, or no reply    it leaves after `SLOW_S`
    a master                            a failover has begun; if none follows, it leaves after `PROMOTED_S`
    a Redis Cluster has removed it      it leaves at once, although its reset has made it a master

It joins again when a write finds that it has caught up, or a later topology lists it. Redis does not know this set, and
can promote a replica that has left. So it is asked again if the others have acknowledged nothing new for `SLOW_S`: the
master may have been isolated meanwhile, and they still follow it for a moment when it is back.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.engine.redis.discovery import CLIENT_TIMEOUT_S
from redbroker.engine.redis.queries import read_info
from redbroker.engine.redis.replicas import Names, Replica, count_acked
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Address

SLOW_S = 1.0
PROMOTED_S = 10.0
CHECK_INTERVAL_S = 0.1
REJOIN_S = 2.0
REJOIN_SILENT_S = 60.0
"""For a replica that loads, or does not reply. If it still does, each attempt delays writes."""


class FormerMember(NamedTuple):
    """A replica that is no longer in sync, and the time when it left."""

    address: Address
    left_s: float


class ReplicasInSync:
    """Tracks which replicas of one master are in sync (`members`), so that writes wait for all of them.

    A replica that stops acknowledging is removed after a grace period, and added again when it has caught up. `refresh`
    is a function that makes the storage read the topology again.
    """

    def __init__(self, access: Access, refresh: Callable[[], None]) -> None:
        self.members: dict[Names, Address] = {}
        """The replicas that are in sync."""
        self.check_tasks: dict[Names, asyncio.Task[None]] = {}
        """For each missing member, the task that asks it what it is, and removes it if it stays missing."""
        self._access = access
        self._refresh = refresh
        self._missing: set[Names] = set()  # members that have not acknowledged, or that the topology lacks
        self._former: dict[Names, FormerMember] = {}
        self._promoted: set[Names] = set()  # former members that were masters when they left
        self._removed: set[Names] = set()  # by a Redis Cluster, from the replicas of this master
        self._highest_offset = 0  # that a replica has acknowledged
        self._last_progress_s = 0.0  # when that offset changed, or a member left
        self._recent_offset = 0  # one that a replica had lately
        self._recent_offset_s = -math.inf  # when it had it
        self._loop = asyncio.get_running_loop()

    def use_listed(self, replicas: Sequence[Replica], *, are_all: bool = False) -> None:
        """Update the set of in-sync replicas (`members`) from the replicas that a new topology lists.

        A new replica joins at once, even if it seems to be loading its data, because it may be in sync before the next
        topology. If it is not, it is removed again. A replica that was removed earlier joins only after a delay, which
        is long if it is loading or does not reply. A member that the topology lacks is checked in the background.

        `are_all` means that a Redis Cluster has also listed the replicas that are down, so any other was removed.
        """
        now = self._loop.time()
        self._removed = set()
        if are_all:
            self._removed = {*self.members, *self._former} - {replica.names for replica in replicas}
        # Forget the former members that are gone for good, or have left long ago. If listed, they join like new ones.
        for names in self._former.keys() - self.members.keys():
            if names in self._removed or now - self._former[names].left_s >= REJOIN_SILENT_S:
                del self._former[names]
        self._promoted.intersection_update(self._former)
        running = set()
        for replica in replicas:
            if replica.address is None:  # a cluster lists it, but it is unreachable
                continue
            running.add(replica.names)
            former = self._former.get(replica.names)
            is_healthy = not (replica.unverified or replica.loading)
            if former is None or (is_healthy and now - former.left_s >= REJOIN_S):
                self.members[replica.names] = replica.address
                self._former.pop(replica.names, None)
        self._start_checks(self.members.keys() - running)

    def add_caught_up(self, clients: Sequence[Sequence[bytes]]) -> None:
        """Add each replica that was removed from the in-sync set (`members`) again, if it has caught up.

        Under load, a replica is always a little behind. So it is enough if it has reached the offset that the most
        advanced replica had a moment ago, at most `SLOW_S`. Call this after each WAIT, with the clients that ROLE has
        listed.
        """
        if not (self._former and clients):
            return
        offsets = {(host, port): int(offset) for host, port, offset in clients}
        now = self._loop.time()
        highest_offset = max(1, *offsets.values())  # a replica that still loads has the offset 0
        recent_offset_age_s = now - self._recent_offset_s
        required_offset = highest_offset
        if recent_offset_age_s < SLOW_S:
            required_offset = min(self._recent_offset, highest_offset)
        if recent_offset_age_s >= SLOW_S / 2:  # the offset that later calls require
            self._recent_offset = highest_offset
            self._recent_offset_s = now
        for names in list(self._former):
            if any(offsets.get(name, 0) >= required_offset for name in names):
                self.members[names] = self._former.pop(names).address

    def add_after_silence(self, clients: Sequence[Sequence[bytes]]) -> None:
        """Add removed replicas to the in-sync set (`members`) again, if writes resume after more than `SLOW_S`.

        During that silence the master may have been isolated, and a removed replica promoted. Adding it makes the next
        write wait for it, and check whether it is a master now. If it is only missing, it is removed again. Replicas
        that were masters already when they were removed stay out.

        Call this after each WAIT, with the clients that ROLE has listed.
        """
        if not (self._former and clients):
            return
        now = self._loop.time()
        highest_offset = max(int(offset) for _, _, offset in clients)
        if highest_offset == self._highest_offset:  # no replica has acknowledged anything new
            return
        if now - self._last_progress_s > SLOW_S:
            for names in self._former.keys() - self._promoted:
                self.members[names] = self._former[names].address
        self._highest_offset = highest_offset
        self._last_progress_s = now

    def have_acked(self, clients: Sequence[Sequence[bytes]], wait_count: int) -> bool:
        """Return whether all in-sync replicas are among the `wait_count` clients that WAIT has counted.

        Each one that is not is checked in the background, and removed from the in-sync set if it stays missing.
        """
        self._missing = {names for names in self.members if not count_acked(clients, wait_count, (names,))}
        self._start_checks(self._missing)
        return not self._missing

    def _start_checks(self, missing: set[Names]) -> None:
        """Mark these in-sync replicas as missing, and start a background check for each that has none running."""
        self._missing |= missing
        for names in missing - self.check_tasks.keys():
            self.check_tasks[names] = start_own_task(self._remove_if_still_missing(names))

    async def _remove_if_still_missing(self, names: Names) -> None:
        """Poll an in-sync replica that is missing, until it acknowledges again or its grace period ends.

        At the end of the grace period, remove it from the in-sync set. The length of this period depends on the
        replica's state, and is longer than `SLOW_S` only if it has become a master.
        """
        began_s = self._loop.time()
        grace_s = 0.0
        while names in self._missing:
            grace_s = await self._find_grace_s(self.members[names], grace_s)
            # A replica that a Redis Cluster has removed is a master because it was reset. That is no failover.
            if names in self._removed and grace_s > SLOW_S:
                grace_s = 0.0
            if names in self._missing and self._loop.time() - began_s >= grace_s:
                self._remove(names, was_promoted=grace_s > SLOW_S)
                break
            self._refresh()  # of the topology, which shows a failover
            await asyncio.sleep(CHECK_INTERVAL_S)
        del self.check_tasks[names]

    def _remove(self, names: Names, *, was_promoted: bool) -> None:
        """Remove a missing replica from the in-sync set, so that writes continue without it.

        `was_promoted` means that it has replied that it is a master now.
        """
        now = self._loop.time()
        self._last_progress_s = now  # otherwise `add_after_silence` would add it again for the pause that it has caused
        self._recent_offset_s = -math.inf  # to join again, it must reach an offset from after now (`add_caught_up`)
        address = self.members.pop(names)
        self._former.setdefault(names, FormerMember(address, left_s=now))
        if was_promoted:  # `add_after_silence` leaves these out
            self._promoted.add(names)
        self._missing.remove(names)

    async def _find_grace_s(self, address: Address, previous_grace_s: float) -> float:
        """Ask a missing replica for its state, and return its grace period: how long writes should wait for it.

        That is 0 if it is down or disconnected from its master, `SLOW_S` for a connected replica, and `PROMOTED_S` for
        a master. If it does not reply, the previous grace period is not shortened.
        """
        try:
            info = await read_info(address, self._access, "replication", CLIENT_TIMEOUT_S)
        except ConnectionRefusedError:
            return 0.0
        except TimeoutError, ConnectionError, KafkaError:  # it is busy, is being promoted, or rejects this user
            return max(SLOW_S, previous_grace_s)
        except OSError:
            return 0.0
        if info.get("role") == "master":
            return PROMOTED_S
        return SLOW_S if info.get("master_link_status") == "up" else 0.0
