"""Slow down and reject producers before Redis is full.

    used share of maxmemory   0 ────── memory_throttle_share ───────── memory_refuse_share ────── 1
    Produce                   normal   throttle_time_ms grows          KAFKA_STORAGE_ERROR, retriable
    everything else           normal   normal, retention is faster     normal, retention is faster

Above a share that is `RELIEF_SHARE` smaller than `memory_throttle_share`, records that are also in the bucket leave
Redis, until it is at this share again (features/tier/).

The used memory is what Redis compares to `maxmemory`: without the buffers for replicas and the append-only file. A
master without `maxmemory` never has a limit. A level ends only when the share is `MARGIN` below the point where it
began, so that it does not change all the time.

With a `volatile-…` policy, what Redis can evict does not count: a cache is always full (redis/neighbours.py).

Each worker checks each master. With hundreds of workers, they do so less often while no master can fill up meanwhile.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.periodic import repeat
from redbroker.engine.poll_interval import compute_interval_multiplier
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

NORMAL = 0
THROTTLING = 1
REJECTING = 2
LEVEL_EFFECTS = {NORMAL: "accepts all records again", THROTTLING: "slows down producers", REJECTING: "rejects records"}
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

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        *,
        count_workers: Callable[[], int] = lambda: 0,
        measure: Callable[[str, int, int], Awaitable[int]] | None = None,
    ) -> None:
        self._storage = storage
        self._settings = settings
        self.shares: dict[str, float] = {}
        """The used share of maxmemory, by address. Masters without a limit are missing."""
        self.levels: dict[str, int] = {}
        self.short = asyncio.Event()
        """Set while a master is above `memory_throttle_share`."""
        self.filling = asyncio.Event()
        """Set while a master is above the share from which records in the bucket leave Redis."""
        self._excess_bytes: dict[str, int] = {}  # the bytes above this share, by address
        self._free_bytes_min = 0.0  # the fewest bytes that a master has below this share
        self.count_workers = count_workers
        """The number of live workers."""
        self.evictable: dict[str, int] = {}
        """The masters with a `volatile-…` policy, and the bytes that they can evict; 0 while much memory is free."""
        self.measure = measure
        """Estimates these bytes for a master, from those that it uses, with and without its overhead."""

    @property
    def is_memory_short(self) -> bool:
        """Whether a master is above `memory_throttle_share`."""
        return self.short.is_set()

    @property
    def is_rejecting(self) -> bool:
        """Whether this process rejects the records for a master."""
        return REJECTING in self.levels.values()

    def get_rejection(self, key: bytes) -> KafkaError | None:
        """Return the error for appends to the master of this key if it is too full; otherwise None."""
        if not self.is_memory_short:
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

    async def require_memory(self, key: bytes) -> None:
        """Raise the error of `get_rejection`, if any. An idle process wakes first."""
        await self._storage.idleness.wake()
        if rejection := self.get_rejection(key):
            raise rejection

    def list_full_masters(self) -> list[str]:
        """Return the masters for which a worker or an app may reject records.

        That begins `MARGIN` below `memory_refuse_share`. Another process may have seen the share for a moment that
        this one has missed, and then rejects records until the margin is free.
        """
        full_share = self._settings.memory_refuse_share - MARGIN
        return [address for address, share in self.shares.items() if share >= full_share]

    def get_used_share(self, key: bytes) -> float:
        """Return the share of its `maxmemory` that the master of this key has used; 0.0 without a limit."""
        return self.shares.get(str(self._storage.master_of(key)), 0.0)

    def get_throttle_ms(self, key: bytes) -> int:
        """Return how long a producer that writes to the master of this key must wait.

        The time grows with the used memory, from `memory_throttle_share` on, up to `throttle_ms_max` at
        `memory_refuse_share`.
        """
        if not self.is_memory_short:
            return 0
        settings = self._settings
        address = str(self._storage.master_of(key))
        if self.levels.get(address, NORMAL) == NORMAL:
            return 0
        throttle_share = settings.memory_throttle_share
        refuse_share = settings.memory_refuse_share
        fraction = 1.0
        if refuse_share > throttle_share:
            fraction = (self.shares[address] - throttle_share) / (refuse_share - throttle_share)
        return int(settings.throttle_ms_max * min(1.0, max(0.01, fraction)))

    def get_excess_bytes(self, key: bytes) -> int:
        """Return how many bytes the master of this key should free, by removing records that the bucket has, too.

        This is 0 if the master has enough free memory, and otherwise at least `RELIEF_BYTES_MIN`.
        """
        if not self.filling.is_set():
            return 0
        address = str(self._storage.master_of(key))
        excess_bytes = self._excess_bytes.get(address, 0)
        return max(excess_bytes, RELIEF_BYTES_MIN) if excess_bytes else 0

    def note_freed(self, key: bytes, nbytes: int) -> None:
        """Subtract freed bytes from what the master of this key should still free. The next check measures it anew."""
        address = str(self._storage.master_of(key))
        self._excess_bytes[address] = max(0, self._excess_bytes.get(address, 0) - nbytes)

    @property
    def check_interval_s(self) -> float:
        """The time until the next check: `memory_check_ms`, or more in a large cluster while no master can fill up."""
        usual_s = self._settings.memory_check_ms / 1000
        worker_count = self.count_workers()
        if worker_count <= WORKERS_FEW:
            return usual_s
        shared_interval_s = worker_count / CHECKS_PER_S * compute_interval_multiplier(worker_count)
        time_to_fill_s = self._free_bytes_min / FILL_BYTES_PER_S
        return max(usual_s, min(shared_interval_s, time_to_fill_s))

    async def run(self) -> None:
        """Check the memory again and again, except while the process is idle. Never returns."""
        await repeat("The check of the memory", self._poll, lambda: self.check_interval_s)

    async def _poll(self) -> None:
        if not self._storage.idleness.is_idle:
            await self.check()

    async def check(self) -> None:
        """Read the memory of every master, and log changes of level. An unreachable master keeps its last value."""
        calls = self._storage.each_master("INFO", "memory", fail_fast=True)
        await asyncio.gather(*calls.values(), return_exceptions=True)
        infos = {address: parse_info(call.result()) for address, call in calls.items() if not call.exception()}
        await asyncio.gather(*(self._update_evictable(address, info) for address, info in infos.items()))
        shares = {}
        limits = {}
        for address, call in calls.items():
            if isinstance(call.exception(), KafkaError):
                share = self.shares.get(address)
                limits[address] = 0  # so it counts as having no bytes to free, and none to spare
            else:
                call.result()  # raises any other error
                share = _compute_memory_share(infos[address], self.evictable.get(address, 0))
                limits[address] = int(infos[address].get("maxmemory", 0))
            if share is not None:
                shares[address] = share
        self._update_levels(shares)
        self._update_excess(shares, limits)

    def _update_levels(self, shares: dict[str, float]) -> None:
        """Store the used share of maxmemory and the level (NORMAL, THROTTLING or REJECTING) of each master.

        Log each change of a level. The event `short` is set while any master is not NORMAL.
        """
        levels = {address: self._compute_level(address, share) for address, share in shares.items()}
        for address, level in levels.items():
            if level != self.levels.get(address, NORMAL):
                log.warning(
                    "Redis at %s has used %.0f%% of its maxmemory: RedBroker %s.",
                    address,
                    100 * shares[address],
                    LEVEL_EFFECTS[level],
                )
        self.shares = shares
        self.levels = levels
        if any(level != NORMAL for level in levels.values()):
            self.short.set()
        else:
            self.short.clear()

    def _update_excess(self, shares: dict[str, float], limits: dict[str, int]) -> None:
        """Store how many bytes each master should free, by removing records that the bucket has, too.

        These are its bytes above `relief_share` of its maxmemory, a little below the share at which producers are
        throttled. The event `filling` is set while any master is above it. `shares` has the used share of each master,
        and `limits` its maxmemory.
        """
        relief_share = self._settings.memory_throttle_share - RELIEF_SHARE
        self._free_bytes_min = math.inf
        self._excess_bytes = {}
        for address, share in shares.items():
            bytes_above = (share - relief_share) * limits[address]
            self._free_bytes_min = min(self._free_bytes_min, -bytes_above)  # for `check_interval_s`
            if share > relief_share:
                self._excess_bytes[address] = round(bytes_above)
        if self._excess_bytes:
            self.filling.set()
        else:
            self.filling.clear()

    async def _update_evictable(self, address: str, info: dict[str, str]) -> None:
        """Update how many bytes one master could free by evicting keys, from its reply to INFO.

        `evictable` lists only masters with a `volatile-…` policy. The bytes are measured only while the master is close
        to the share at which producers are throttled, or above it. Otherwise they count as 0.
        """
        share = _compute_memory_share(info) or 0
        if not info.get("maxmemory_policy", "").startswith("volatile"):
            self.evictable.pop(address, None)
        elif self.measure is None or share <= max(0, self._settings.memory_throttle_share - RELIEF_SHARE):
            self.evictable[address] = 0
        else:
            self.evictable.setdefault(address, 0)
            used_bytes = round(share * int(info["maxmemory"]))
            dataset_bytes = int(info.get("used_memory_dataset", used_bytes))
            with contextlib.suppress(KafkaError, OSError):  # the last value stays
                self.evictable[address] = await self.measure(address, used_bytes, dataset_bytes)

    def _compute_level(self, address: str, share: float) -> int:
        """Return NORMAL, THROTTLING or REJECTING for a master that has used this share of its memory.

        A level that the master has reached ends only `MARGIN` below its threshold.
        """
        previous_level = self.levels.get(address, NORMAL)
        throttle_share = self._settings.memory_throttle_share
        refuse_share = self._settings.memory_refuse_share
        if previous_level >= THROTTLING:
            throttle_share -= MARGIN
        if previous_level >= REJECTING:
            refuse_share -= MARGIN
        level = NORMAL
        for threshold in (throttle_share, refuse_share):
            if share >= threshold:
                level += 1
        return level


def parse_memory_share(reply: bytes, evictable: int = 0) -> float | None:
    """Return the used share of maxmemory from an INFO reply, not counting `evictable` bytes. None without a limit."""
    return _compute_memory_share(parse_info(reply), evictable)


def _compute_memory_share(info: dict[str, str], evictable: int = 0) -> float | None:
    """Return the used share of maxmemory from the fields of INFO, without `evictable` bytes. None without a limit."""
    limit = int(info.get("maxmemory", 0))
    if not limit:
        return None
    used_bytes = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    return max(0, used_bytes - evictable) / limit
