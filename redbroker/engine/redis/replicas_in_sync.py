"""The replicas of one master that are in sync, as this process sees them without voters.

If `min.insync.replicas` is below the number of copies, acks=all waits for all of these, as in Kafka. Any two copies
would not be enough: `SENTINEL FAILOVER` promotes one replica, while the old master and the other one still acknowledge
writes. So a replica that has not acknowledged is asked what it is, before writes continue without it.

    it is down, or disconnected         it leaves at once
    a connected replica, or no reply    it leaves after `SLOW_S`
    a master                            a failover has begun; if none follows, it leaves after `PROMOTED_S`

It joins again when a write finds that it has caught up, or a later topology lists it. Redis does not know this set, and
can promote a replica that has left. So it is asked again if the others have acknowledged nothing new for `SLOW_S`: the
master may have been isolated meanwhile, and they still follow it for a moment when it is back.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.discovery import CLIENT_TIMEOUT_S, read_info
from redbroker.engine.redis.replicas import Names, Replica, count_acked
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Address

SLOW_S = 1.0
PROMOTED_S = 10.0
ASK_S = 0.1
REJOIN_S = 2.0
REJOIN_SILENT_S = 60.0
"""For a replica that loads, or does not reply. If it still does, each attempt delays writes."""


class ReplicasInSync:
    """Decides which replicas a write must wait for. `refresh` reads the topology again."""

    def __init__(self, access: Access, refresh: Callable[[], None]) -> None:
        self.members: dict[Names, Address] = {}
        self.asking: dict[Names, asyncio.Task[None]] = {}
        self._access = access
        self._refresh = refresh
        self._missing: set[Names] = set()
        self._left: dict[Names, tuple[Address, float]] = {}  # with the time when it left
        self._promoted: set[Names] = set()  # those of them that were masters then
        self._newest, self._newest_s = 0, 0.0  # the highest acknowledged offset; when it rose, or a replica left
        # an offset that a replica had lately, and when
        self._mark = 0
        self._marked_s = -math.inf
        self._loop = asyncio.get_running_loop()

    def listed(self, replicas: Iterable[Replica]) -> None:
        """The topology was read: add its replicas, and ask the members that it lacks.

        One that seems to load joins, too: it may be in sync before the next read. If it is not, it leaves again.
        """
        now = self._loop.time()
        for names in self._left.keys() - self.members.keys():
            if now - self._left[names][1] >= REJOIN_SILENT_S:
                del self._left[names]
        self._promoted.intersection_update(self._left)
        running = set()
        for each in replicas:
            if each.address is None:
                continue
            running.add(each.names)
            is_back = not (each.unverified or each.loading)
            if each.names not in self._left or (is_back and now - self._left[each.names][1] >= REJOIN_S):
                self.members[each.names] = each.address
                self._left.pop(each.names, None)
        self._ask(self.members.keys() - running)

    def add_caught_up(self, clients: Sequence[Sequence[bytes]]) -> None:
        """After each WAIT: one that has left joins again if it has all that another had at most `SLOW_S` ago."""
        if not (self._left and clients):
            return
        offsets = {(host, port): int(offset) for host, port, offset in clients}
        now = self._loop.time()
        newest = max(1, *offsets.values())
        least = min(self._mark, newest) if now - self._marked_s < SLOW_S else newest
        if now - self._marked_s >= SLOW_S / 2:
            self._mark = newest
            self._marked_s = now
        for names in [names for names in self._left if any(offsets.get(name, 0) >= least for name in names)]:
            self.members[names], _ = self._left.pop(names)

    def add_after_a_pause(self, clients: Sequence[Sequence[bytes]]) -> None:
        """After each WAIT: if it ends a pause, those that have left join again, until they were asked."""
        if not (self._left and clients):
            return
        now = self._loop.time()
        newest = max(int(offset) for _, _, offset in clients)
        if newest != self._newest:
            if now - self._newest_s > SLOW_S:
                self.members |= {names: self._left[names][0] for names in self._left.keys() - self._promoted}
            self._newest = newest
            self._newest_s = now

    def have_acked(self, clients: Sequence[Sequence[bytes]], count: int) -> bool:
        """Whether WAIT has counted all members (see `count_acked`). The others are asked."""
        self._missing = {names for names in self.members if not count_acked(clients, count, (names,))}
        self._ask(self._missing)
        return not self._missing

    def _ask(self, missing: set[Names]) -> None:
        self._missing |= missing
        for names in missing - self.asking.keys():
            self.asking[names] = self._loop.create_task(self._remove_later(names))

    async def _remove_later(self, names: Names) -> None:
        began_s = self._loop.time()
        limit_s = 0.0
        while names in self._missing:
            limit_s = await self._limit_s(self.members[names], limit_s)
            if names in self._missing and self._loop.time() - began_s >= limit_s:
                self._newest_s = self._loop.time()
                self._marked_s = -math.inf
                self._left.setdefault(names, (self.members.pop(names), self._newest_s))
                if limit_s > SLOW_S:
                    self._promoted.add(names)
                self._missing.remove(names)
                break
            self._refresh()
            await asyncio.sleep(ASK_S)
        del self.asking[names]

    async def _limit_s(self, address: Address, before_s: float) -> float:
        try:
            info = await read_info(address, self._access, "replication", CLIENT_TIMEOUT_S)
        except ConnectionRefusedError:
            return 0.0
        except (TimeoutError, ConnectionError, KafkaError):  # it is busy, is being promoted, or rejects this user
            return max(SLOW_S, before_s)
        except OSError:
            return 0.0
        if info.get("role") == "master":
            return PROMOTED_S
        return SLOW_S if info.get("master_link_status") == "up" else 0.0
