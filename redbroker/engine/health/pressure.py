"""Slow down and reject producers before Redis is full.

    used share of maxmemory   0 ────── memory_throttle_share ───────── memory_refuse_share ────── 1
    Produce                   normal   throttle_time_ms grows          KAFKA_STORAGE_ERROR, retriable
    everything else           normal   normal, retention is faster     normal, retention is faster

Above a share that is `RELIEF_SHARE` smaller than `memory_throttle_share`, records that are also in the bucket leave
Redis, until it is at this share again (engine/tier/).

The used memory is what Redis compares to `maxmemory`: without the buffers for replicas and the append-only file. A
master without `maxmemory` never has a limit. A level ends only when the share is `MARGIN` below the point where it
began, so that it does not change all the time.

With a `volatile-…` policy, what Redis can evict does not count: a cache is always full (redis/neighbours.py).

Each worker checks each master. With hundreds of workers, they do so less often while no master can fill up meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.storage import parse_info
from redbroker.engine.stretch import stretch_for

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(logger_name(__name__))

NORMAL, THROTTLING, REJECTING = range(3)
MARGIN = 0.01
RELIEF_SHARE = 0.1
RELIEF_BYTES_MIN = 2 * 1024 * 1024
"""Retention by size is exact to 64 batches or 1 MiB."""
WORKERS_FEW = 100
CHECKS_PER_S = 200
"""How often all workers together check a master that has much free memory. Hundreds of workers do it less often."""
FILL_BYTES_PER_S = 1 << 30
"""More than a master can store."""


class Pressure:
    """The used memory of each master at the last check."""

    def __init__(self, storage: Storage, settings: Settings) -> None:
        self._storage = storage
        self._settings = settings
        self.shares: dict[str, float] = {}
        """The used share of maxmemory, by address. Masters without a limit are missing."""
        self.levels: dict[str, int] = {}
        self.short = asyncio.Event()
        """Set while a master is above `memory_throttle_share`."""
        self.filling = asyncio.Event()
        """Set while a master is above the share from which records in the bucket leave Redis."""
        self._excess: dict[str, int] = {}  # the bytes above this share, by address
        self._room = 0.0  # the fewest bytes that a master has below this share
        self.workers: Callable[[], int] = lambda: 0
        """The number of live workers."""
        self.evictable: dict[str, int] = {}
        """The masters with a `volatile-…` policy, and the bytes that they can evict; 0 while much memory is free."""
        self.measure: Callable[[str, int, int], Awaitable[int]] | None = None
        """Estimates these bytes for a master, from those that it uses, with and without its overhead."""

    @property
    def active(self) -> bool:
        """Whether a master is above `memory_throttle_share`."""
        return self.short.is_set()

    def rejection(self, key: bytes) -> KafkaError | None:
        """The error for appends to the master of this key, if it is too full."""
        if not self.active:
            return None
        address = str(self._storage.master_of(key))
        if self.levels.get(address, NORMAL) < REJECTING:
            return None
        return KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"Redis at {address} has used {self.shares[address]:.0%} of its maxmemory. RedBroker rejects records"
            " (memory.refuse.share) until retention has deleted enough. Retry later, or raise maxmemory."
            " `redbroker memory` shows what fills it.",
        )

    def share(self, key: bytes) -> float:
        """How much of its `maxmemory` the master of this key has used."""
        return self.shares.get(str(self._storage.master_of(key)), 0.0)

    def throttle_ms(self, key: bytes) -> int:
        """How long a producer that writes to the master of this key must pause."""
        if not self.active:
            return 0
        settings = self._settings
        address = str(self._storage.master_of(key))
        if self.levels.get(address, NORMAL) == NORMAL:
            return 0
        low = settings.memory_throttle_share
        high = settings.memory_refuse_share
        part = (self.shares[address] - low) / (high - low) if high > low else 1.0
        return int(settings.throttle_ms_max * min(1.0, max(0.01, part)))

    def excess(self, key: bytes) -> int:
        """How many bytes of copied records should leave the master of this key now: none, or `RELIEF_BYTES_MIN`."""
        excess = self._excess.get(str(self._storage.master_of(key)), 0) if self.filling.is_set() else 0
        return max(excess, RELIEF_BYTES_MIN) if excess else 0

    def freed(self, key: bytes, nbytes: int) -> None:
        """Records have left the master of this key. The next check measures it."""
        address = str(self._storage.master_of(key))
        self._excess[address] = max(0, self._excess.get(address, 0) - nbytes)

    @property
    def pause_s(self) -> float:
        """The time until the next check: `memory_check_ms`, or more in a large cluster."""
        allowed_s = min(self.workers() / CHECKS_PER_S * stretch_for(self.workers()), self._room / FILL_BYTES_PER_S)
        return max(self._settings.memory_check_ms / 1000, allowed_s if self.workers() > WORKERS_FEW else 0)

    async def run(self) -> None:
        """Check the memory again and again. Never returns."""
        while True:
            await asyncio.sleep(self.pause_s)
            await self.check()

    async def check(self) -> None:
        """Read the memory of every master, and log changes of level. An unreachable master keeps its last value."""
        calls = self._storage.each_master("INFO", "memory", fail_fast=True)
        await asyncio.gather(*calls.values(), return_exceptions=True)
        replies = {address: call.result() for address, call in calls.items() if not call.exception()}
        await asyncio.gather(*map(self._check_policy, replies, replies.values()))
        shares = {}
        limits = {}
        for address, call in calls.items():
            failed = isinstance(call.exception(), KafkaError)
            share = self.shares.get(address) if failed else memory_share(call.result(), self.evictable.get(address, 0))
            limits[address] = 0 if failed else int(parse_info(call.result()).get("maxmemory", 0))
            if share is not None:
                shares[address] = share
        levels = {address: self._level(address, share) for address, share in shares.items()}
        for address, level in levels.items():
            if level != self.levels.get(address, NORMAL):
                log.warning(
                    "Redis at %s has used %.0f%% of its maxmemory: RedBroker %s.",
                    address,
                    100 * shares[address],
                    ("accepts all records again", "slows down producers", "rejects records")[level],
                )
        self.shares = shares
        self.levels = levels
        relief = self._settings.memory_throttle_share - RELIEF_SHARE
        rooms = ((relief - share) * limits.get(address, 0) for address, share in shares.items())
        self._room = min(rooms, default=math.inf)
        self._excess = {
            address: round((share - relief) * limits.get(address, 0))
            for address, share in shares.items()
            if share > relief
        }
        for event, on in ((self.short, any(levels.values())), (self.filling, bool(self._excess))):
            if on:
                event.set()
            else:
                event.clear()

    async def _check_policy(self, address: str, reply: bytes) -> None:
        info = parse_info(reply)
        share = memory_share(reply) or 0
        if not info.get("maxmemory_policy", "").startswith("volatile"):
            self.evictable.pop(address, None)
        elif self.measure is None or share <= max(0, self._settings.memory_throttle_share - RELIEF_SHARE):
            self.evictable[address] = 0
        else:
            self.evictable.setdefault(address, 0)
            used = round(share * int(info["maxmemory"]))
            with contextlib.suppress(KafkaError, OSError):  # the last value stays
                self.evictable[address] = await self.measure(address, used, int(info.get("used_memory_dataset", used)))

    def _level(self, address: str, share: float) -> int:
        before = self.levels.get(address, NORMAL)
        marks = (self._settings.memory_throttle_share, self._settings.memory_refuse_share)
        return sum(share >= (mark - MARGIN if before > level else mark) for level, mark in enumerate(marks))


def memory_share(reply: bytes, evictable: int = 0) -> float | None:
    """The used share of maxmemory, from an INFO reply. None without a limit."""
    info = parse_info(reply)
    limit = int(info.get("maxmemory", 0))
    if not limit:
        return None
    return max(0, int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0)) - evictable) / limit
