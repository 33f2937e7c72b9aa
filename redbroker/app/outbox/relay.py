"""The relay: reads the oldest rows of the outbox, sends them, and deletes those that are stored.

It has no cursor, so it finds a row whose transaction commits late. An event is sent only when the one before it with
the same key is stored. So the first copies are in order even with two relays: the lock only avoids repeated events.

It polls. LISTEN does not work through PgBouncer, and NOTIFY makes the commits of a database wait for each other.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import math
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.runner import Runner
from redbroker.app.outbox.database import CLOSE_S, Database, Rows, Statements, problem_of
from redbroker.app.outbox.events import Event, send
from redbroker.base.background import Tasks, all_of
from redbroker.base.timeouts import timeout

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

log = logging.getLogger(__name__)

ROWS_MAX = 1_000
BYTES_MAX = 8 << 20
RETRY_MS = 5_000
LOOK_S = 1.0
LOG_S = 30.0
DRAIN_S = 3.0
COUNTED_PER_S = 50_000
"""A larger backlog is counted less often."""

COLUMNS = f"id, {', '.join(Event._fields)}"
SIZE = "coalesce(length(key), 0) + coalesce(length(value), 0) + length(details)"
READ = f"""SELECT {COLUMNS} FROM (
    SELECT *, sum({SIZE}) OVER (ORDER BY {{order}}) - ({SIZE}) AS earlier_bytes
    FROM (SELECT * FROM redbroker_outbox WHERE {{which}} ORDER BY {{order}} LIMIT {ROWS_MAX}) AS oldest
) AS sized WHERE earlier_bytes < {BYTES_MAX} ORDER BY id"""
FAILED_KEYS = "SELECT key_hash FROM redbroker_outbox WHERE retry_ms > 0"
NEW = READ.format(which=f"retry_ms IS NULL AND key_hash NOT IN ({FAILED_KEYS})", order="id")
DUE = READ.format(which="retry_ms <= NOW_MS", order="retry_ms, id")
THESE = "id IN ? AND event_id IN ?"  # SQLite uses an id again, and so can PostgreSQL after a failover
DELETE = f"DELETE FROM redbroker_outbox WHERE {THESE}"
FAIL = f"UPDATE redbroker_outbox SET error = ?, retry_ms = NOW_MS + ? WHERE {THESE}"
COUNT = "SELECT count(*), count(retry_ms), coalesce(NOW_MS - min(added_ms), 0), min(error) FROM redbroker_outbox"
LOCK = """INSERT INTO redbroker_relay (id, owner, until_ms) VALUES ('relay', ?, NOW_MS + ?)
    ON CONFLICT (id) DO UPDATE SET owner = excluded.owner, until_ms = excluded.until_ms
    WHERE redbroker_relay.owner = excluded.owner OR redbroker_relay.until_ms < NOW_MS RETURNING id"""
UNLOCK = "DELETE FROM redbroker_relay WHERE owner = ?"


class Relay(Runner):
    """Each process has one; that with the lock sends. In `app.test()`, it sends only while the test waits."""

    def __init__(
        self, declared: Declarations, database: Database, poll_ms: int, lock_ms: int, used: Callable[[bool], bool]
    ) -> None:
        super().__init__()
        self._declared = declared
        self._sql = Statements(database)
        self._used = used
        self._poll_s = poll_ms / 1000
        self._lock_ms = lock_ms
        self._owner = secrets.token_hex(8)
        self._under_test = declared.sender.instance is not None and declared.sender.instance.under_test
        self._locked_until_s = math.inf if self._under_test else -math.inf
        self._retried_s = -math.inf
        self._logged_s = -math.inf
        self._problems: dict[object, str] = {}  # of the database, by step
        self._backlog: dict[str, Any] = {"waiting": 0, "failed": 0, "oldest_s": 0.0, "error": None}
        self._sent = 0
        self._steps = Tasks()
        self._stopped = asyncio.Event()
        self._settling = asyncio.Lock()

    @property
    def failure_message(self) -> str:
        return "The relay of the outbox failed and sends no more events"

    def health(self) -> dict[str, Any]:
        found = {"state": "sending" if self._may_send else "standby", "sent": self._sent, **self._backlog}
        return found | {"state": "unreachable", "error": min(self._problems.values())} if self._problems else found

    async def is_settled(self) -> bool:
        async with self._settling:
            return not (self._used(False) and await self._relay(NEW))

    @property
    def _may_send(self) -> bool:
        return time.monotonic() < self._locked_until_s and not self.is_stopping

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        steps = () if self._under_test else (self._lock, self._poll, self._count)
        return [self._steps.keep(self._supervisor.start(self._repeat(each))) for each in steps]

    async def _drain(self) -> None:
        self._stopped.set()
        await self._steps.wait(DRAIN_S)
        await self._supervisor.stop()
        self._used(True)
        if math.isfinite(self._locked_until_s):
            with contextlib.suppress(Exception):  # the lock expires anyway
                async with timeout(CLOSE_S):
                    await self._sql.run(UNLOCK, self._owner)
        await self._sql.close()

    async def _repeat(self, step: Callable[[], Awaitable[float]]) -> None:
        """Call a step until the app stops. It returns the pause before its next call."""
        while not self.is_stopping:
            try:
                pause_s = await step()
                if self._problems.pop(step, None) and not self._problems:
                    log.info("The outbox can use its database again.")
            except Exception as error:
                pause_s, self._problems[step] = LOOK_S, problem_of(error)
                self._log(f"The outbox cannot use its database, and tries again: {self._problems[step]}")
            with contextlib.suppress(TimeoutError):
                async with timeout(pause_s):
                    await self._stopped.wait()

    async def _lock(self) -> float:
        """Take or renew the lock. A process that cannot reach Redis leaves it to others."""
        began_s = time.monotonic()
        lock_s = self._lock_ms / 1000
        is_reachable = False
        with contextlib.suppress(TimeoutError):
            async with timeout(lock_s / 2):
                is_reachable = await self._declared.sender.engine.is_reachable()
        if is_reachable:
            is_ours = await self._sql.run(LOCK, self._owner, self._lock_ms)
            self._locked_until_s = began_s + lock_s if is_ours else -math.inf
        return min(LOOK_S, lock_s / 5)

    async def _count(self) -> float:
        [(waiting, failed, oldest_ms, error)] = await self._sql.run(COUNT)
        self._backlog = {"waiting": waiting, "failed": failed, "oldest_s": max(0, oldest_ms) / 1000, "error": error}
        return max(LOOK_S, int(waiting) / COUNTED_PER_S)

    async def _poll(self) -> float:
        if self._may_send and time.monotonic() - self._retried_s > LOOK_S:
            await self._relay(DUE)
            self._retried_s = time.monotonic()
        return 0 if self._may_send and await self._relay(NEW) else self._poll_s

    async def _relay(self, query: str) -> bool:
        """Send the rows of a query, and return whether it had any."""
        by_key = defaultdict[int, Rows](list)
        failed = defaultdict[str, Rows](list)
        stored = Rows()
        for id, *columns in await self._sql.run(query):
            event = Event(*columns)
            by_key[event.key_hash].append((id, event))

        async def in_order(rows: Rows) -> None:
            for id, event in rows:
                if not self._may_send:
                    return
                try:
                    await send(self._declared, event)
                except Exception as error:
                    if self._under_test:
                        raise
                    failed[problem_of(error)].append((id, event.event_id))
                    return
                stored.append((id, event.event_id))

        empty = contextvars.Context  # a span around the start of the app must not replace the traces of the events
        await all_of(*(asyncio.create_task(in_order(each), context=empty()) for each in by_key.values()))
        if stored:
            self._sent += len(stored)
            await self._sql.run(DELETE, *map(list, zip(*stored, strict=True)))
        for problem, rows in failed.items():
            self._log(f"Row {rows[0][0]} of redbroker_outbox is not sent, so later ones with its key wait: {problem}")
            await self._sql.run(FAIL, problem, RETRY_MS, *map(list, zip(*rows, strict=True)))
        return bool(by_key)

    def _log(self, message: str) -> None:
        if time.monotonic() - self._logged_s > LOG_S:
            self._logged_s = time.monotonic()
            log.error("%s", message)
