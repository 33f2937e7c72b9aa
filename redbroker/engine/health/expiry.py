"""Deletes hashes at their time, on masters that would evict them earlier if they had an expiry.

    a script, with `held` ─► the deadline is a field of the hash (lua/lib/expire.lua)
    Expiry.track_expiry ──────────► the name is in `deadlines` ····► end_held.lua deletes the hash, or names its time

The two are in different slots. So each change schedules a check soon after it, and only the hash decides.
"""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.engine.keys import MetaKeys
from redbroker.engine.poll_interval import compute_interval_multiplier
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.storage import Argument, Storage

CHECK_DELAY_MS = 60_000
"""How long after a change a hash is checked: the change has arrived by then. Also the delay after a failed check."""
BUSY_S = 30.0
"""One scheduled check covers all changes of a busy hash for so long."""
ROUND_S = 2.0
IDLE_S = 60.0
AT_ONCE = 200
UNSCHEDULED_MAX = 100_000


class Expiry:
    """Each process schedules the checks of its hashes. Those that maintain delete the expired ones of all."""

    def __init__(self, storage: Storage, pressure: Pressure, prefix: str) -> None:
        self._storage = storage
        self._pressure = pressure
        self._deadlines_key = MetaKeys(prefix).deadlines
        self.on_error: Callable[[KafkaError], None] = lambda error: None
        """Called with each error for which a hash is skipped."""
        # Hashes that could not be added to `deadlines`.
        self._unscheduled: set[bytes] = set()
        self._busy_keys: set[bytes] = set()  # a check of each is scheduled for after `_busy_until_s`
        self._busy_until_s = 0.0

    def track_expiry(self, key: bytes, shortest_ms: int) -> int:
        """Decide how a hash expires, and return the argument `held` for the script that is about to write it.

        Return 0 if the script can use Redis's own expiry. Return 1 if the master evicts keys that have an expiry, so
        that the hash could be lost too early. The script then stores a deadline in a field of the hash, and this method
        schedules the check that deletes the hash. `shortest_ms` is the shortest time for which the script may keep the
        hash `key`.
        """
        if not self._pressure.evictable or str(self._storage.master_of(key)) not in self._pressure.evictable:
            return 0

        def remember_failure(call: asyncio.Future[Any]) -> None:
            has_failed = call.cancelled() or call.exception()
            if has_failed and len(self._unscheduled) < UNSCHEDULED_MAX:
                self._unscheduled.add(key)

        check_in_ms = min(shortest_ms, CHECK_DELAY_MS)
        no_claim = ""
        self._change_deadlines(key, no_claim, check_in_ms).add_done_callback(remember_failure)
        return 1

    def track_busy_expiry(self, key: bytes) -> int:
        """Return `held` as `track_expiry` does, for a hash that changes all the time. Most calls schedule no check."""
        if not self._pressure.evictable:
            return 0
        now_s = time.monotonic()
        if now_s >= self._busy_until_s:
            self._busy_keys.clear()
            self._busy_until_s = now_s + BUSY_S
        if key not in self._busy_keys and self.track_expiry(key, CHECK_DELAY_MS):
            self._busy_keys.add(key)
        return int(key in self._busy_keys)

    async def run(self) -> None:
        """Delete expired hashes at intervals. Never returns.

        If no master evicts keys, this still runs once in `IDLE_S`: hashes may be left from a time when a master had
        another maxmemory-policy.
        """
        await repeat("The deletion of expired hashes", self._delete_all_due, self._choose_interval_s)

    def _choose_interval_s(self) -> float:
        if self._pressure.evictable:
            return ROUND_S * compute_interval_multiplier(self._pressure.count_workers())
        return IDLE_S

    async def _delete_all_due(self) -> None:
        while await self.round() == AT_ONCE:  # after a full round, more may be due
            pass

    async def reschedule_regularly(self) -> None:
        """Schedule the checks again that `track_expiry` could not store. Never returns."""
        await repeat("The scheduling of expiries", self.reschedule, ROUND_S)

    def reschedule(self) -> None:
        """Try again to schedule the checks of up to `AT_ONCE` hashes."""
        for _ in range(min(AT_ONCE, len(self._unscheduled))):
            self.track_expiry(self._unscheduled.pop(), CHECK_DELAY_MS)

    async def round(self) -> int:
        """Check up to `AT_ONCE` hashes that are due, and return their number.

        Expired hashes are deleted. The others are scheduled again, for the time that they have left.

        These hashes store their own deadline, because their master could evict a key with Redis's expiry too early.
        """
        # Claiming the due hashes keeps other processes from checking them for a while. `claim` identifies this claim.
        claim, *due_keys = await self._change_deadlines(claim_max=AT_ONCE)
        replies = await asyncio.gather(*map(self._delete_if_expired, due_keys), return_exceptions=True)
        changes: list[Argument] = []
        for key, left_ms in zip(due_keys, replies, strict=True):
            if isinstance(left_ms, int):  # after an error, the hash is due again when the claim ends
                changes += (key, claim, left_ms)
            elif isinstance(left_ms, KafkaError):
                self.on_error(left_ms)
        if changes:
            await self._change_deadlines(*changes)
        return len(due_keys)

    async def _delete_if_expired(self, key: bytes) -> object:
        """Delete a hash at its time, with the keys that end with it. Return the milliseconds that it has left."""
        reply = await self._storage.run(script("end_held"), (key,), (), fail_fast=True)
        if not isinstance(reply, bytes):
            return reply
        base, _, _ = key.rpartition(b":")
        other_keys = [base + b":" + name for name in reply.split()]
        return await self._storage.run(script("end_held"), (key, *other_keys), (), fail_fast=True)

    def _change_deadlines(self, *changes: Argument, claim_max: int = 0) -> asyncio.Future[Any]:
        """Change when hashes are checked for expiry, and claim up to `claim_max` hashes that are due.

        Other processes do not check a claimed hash for `CHECK_DELAY_MS`. The reply is a value that identifies the
        claim, followed by the keys of the claimed hashes.

        `changes` has three values for each hash: its key, the claim under which it was checked (or an empty string),
        and the milliseconds until its next check (0 ends the checks).
        """
        return self._storage.run(
            script("change_deadlines"), (self._deadlines_key,), (claim_max, CHECK_DELAY_MS, *changes)
        )
