"""The lock in the database that lets one relay send. It only avoids repeated events: their order does not need it."""

import asyncio
import contextlib
import math
import secrets
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.features.outbox.connector import CLOSE_S
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.ownership import Ownership, load_cluster

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.features.outbox.clusters import Cluster

ATTEMPT_S = 1.0
"""The longest time between two attempts of a relay that does not hold the lock."""
LOCK = """INSERT INTO redbroker_relay (id, owner, until_ms) VALUES ('relay', ?, NOW_MS + ?)
    ON CONFLICT (id) DO UPDATE SET owner = excluded.owner, until_ms = excluded.until_ms
    WHERE redbroker_relay.owner = excluded.owner OR redbroker_relay.until_ms < NOW_MS - ? RETURNING id"""
IS_FREE = "NOT EXISTS (SELECT 1 FROM redbroker_relay WHERE id = 'relay' AND owner <> '{owner}' AND until_ms >= NOW_MS)"
"""Even a `LOCK` that fails locks the row, and so writes to the disk."""
UNLOCK = "DELETE FROM redbroker_relay WHERE owner = ?"


class RelayLock:
    """Takes, renews and releases the lock for one relay. It expires `lock_ms` after its last renewal."""

    def __init__(self, sender: Sender, sql: Statements, ownership: Ownership, lock_ms: int) -> None:
        self._sender = sender
        self._sql = sql
        self._lock_ms = lock_ms
        self._ownership = ownership
        self._owner = secrets.token_hex(8)
        self._held_until_s = -math.inf
        self._away_since_s: float | None = None  # when Redis was lost
        self._back_since_s: float | None = None  # when it first answered after that
        self.is_held_by_other = False
        """Whether the last attempt has failed only because another relay holds the lock."""

    @property
    def is_held(self) -> bool:
        """Whether this relay holds the lock."""
        return time.monotonic() < self._held_until_s

    async def take(self) -> float:
        """Take or renew the lock. Return the seconds until the next attempt.

        If this process cannot reach Redis, it does neither, so that a process that can send gets the lock. If the table
        belongs to another cluster, it releases the lock.
        """
        began_s = time.monotonic()
        lock_s = self._lock_ms / 1000
        attempt_s = min(ATTEMPT_S, lock_s / 5)
        cluster = await self._reach_cluster(timeout_s=lock_s / 2)
        self._note_outage(began_s, is_away=cluster is None)
        if cluster is None:
            self.is_held_by_other = False
            return attempt_s
        if not await self._ownership.check_table(cluster, self._owner):
            self.is_held_by_other = False
            await self.release()
            return attempt_s
        away_s = 0.0 if self._away_since_s is None else time.monotonic() - self._away_since_s
        only_if = IS_FREE.format(owner=self._owner) if self.is_held_by_other else None
        is_ours = await self._sql.run(LOCK, self._owner, self._lock_ms, round(away_s * 1000), only_if=only_if)
        self.is_held_by_other = not is_ours
        self._held_until_s = began_s + lock_s if is_ours else -math.inf
        if is_ours and not self.is_held:
            return 0  # the wait for a connection has used up its time, and the relay has that connection only briefly
        return lock_s / 4 if self.is_held else attempt_s

    async def release(self) -> None:
        """Release the lock, if this relay has it. Errors are ignored, because the lock expires anyway."""
        if self._held_until_s == -math.inf:
            return
        self._held_until_s = -math.inf
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_S):
                await self._sql.run(UNLOCK, self._owner)

    def _note_outage(self, began_s: float, *, is_away: bool) -> None:
        """Remember an outage of Redis until half a lock time after its end.

        For so long, a lock that has expired in it is left to its holder. That still has sends under way, which would
        arrive after the later events that another relay sends.
        """
        now_s = time.monotonic()
        if self._back_since_s is not None and now_s - self._back_since_s >= self._lock_ms / 2000:
            self._away_since_s = None
            self._back_since_s = None
        if is_away:
            if self._away_since_s is None:
                self._away_since_s = began_s
        elif self._away_since_s is not None and self._back_since_s is None:
            self._back_since_s = now_s

    async def _reach_cluster(self, timeout_s: float) -> Cluster | None:
        """Return the cluster of this process, or None if it cannot be reached now."""
        if self._sender.late_start is not None:
            return None
        engine = self._sender.engine
        with contextlib.suppress(TimeoutError, KafkaError):
            async with asyncio.timeout(timeout_s):
                if await engine.is_reachable():
                    return await load_cluster(engine)
        return None
