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
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.runner import Runner
from redbroker.app.outbox.database import Database, Statements, describe_error
from redbroker.app.outbox.events import Event, send_event
from redbroker.app.outbox.lock import RelayLock
from redbroker.base.background import TaskSet, run_all
from redbroker.base.timeouts import timeout

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

log = logging.getLogger(__name__)

RowIds = tuple[int, str]
"""The `id` and the `event_id` of a row."""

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
SELECTED_ROWS = "id IN ? AND event_id IN ?"  # SQLite uses an id again, and so can PostgreSQL after a failover
DELETE = f"DELETE FROM redbroker_outbox WHERE {SELECTED_ROWS}"
FAIL = f"UPDATE redbroker_outbox SET error = ?, retry_ms = NOW_MS + ? WHERE {SELECTED_ROWS}"
COUNT = "SELECT count(*), count(retry_ms), coalesce(NOW_MS - min(added_ms), 0), min(error) FROM redbroker_outbox"


class OutboxUsage:
    """Whether something was added to the outbox since its last relay has stopped.

    In `app.test()`, the relay reads the table only then, because other tests may have no database.
    """

    has_added = False


class Relay(Runner):
    """Sends the rows of the outbox. Each process has a relay, and the one that holds the lock in the database sends.

    In `app.test()`, it needs no lock, and sends only while the test waits.
    """

    name = "The outbox"

    def __init__(
        self, declared: Declarations, database: Database, poll_ms: int, lock_ms: int, usage: OutboxUsage
    ) -> None:
        super().__init__()
        self._declared = declared
        self._sql = Statements(database)
        self._usage = usage
        self._poll_s = poll_ms / 1000
        self._lock = RelayLock(declared.sender, self._sql, lock_ms)
        self._under_test = declared.sender.instance is not None and declared.sender.instance.under_test
        self._retried_s = -math.inf
        self._logged_s = -math.inf
        self._problems: dict[object, str] = {}  # the last error of each step that is failing, by its method
        self._backlog: dict[str, Any] = {"waiting": 0, "failed": 0, "oldest_s": 0.0, "error": None}
        self._sent_count = 0
        self._steps = TaskSet()
        self._stopped = asyncio.Event()
        self._settle_lock = asyncio.Lock()

    @property
    def failure_message(self) -> str:
        return "The relay of the outbox failed and sends no more events"

    def health(self) -> dict[str, Any]:
        """Return the state of the relay, and the backlog as it was last counted: `app.health()["outbox"]`."""
        health = {"state": "sending" if self._may_send else "standby", "sent": self._sent_count, **self._backlog}
        if self._problems:
            health["state"] = "unreachable"
            health["error"] = min(self._problems.values())
        return health

    async def is_settled(self) -> bool:
        """Send the new rows for `app.test()`, and return whether there were none."""
        async with self._settle_lock:
            if not self._usage.has_added:
                return True
            had_rows = await self._send_rows(NEW)
            return not had_rows

    @property
    def _may_send(self) -> bool:
        """Whether this process holds the lock, and is not stopping."""
        return (self._under_test or self._lock.is_held) and not self.is_stopping

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Start the tasks that hold the lock, send rows, and count the backlog. `app.test()` needs none."""
        if self._under_test:
            return []
        tasks = []
        for step in (self._lock.take, self._poll, self._count_backlog):
            task = self._supervisor.start(self._repeat(step))
            tasks.append(self._steps.keep(task))
        return tasks

    async def _drain(self) -> None:
        """Let the running steps finish within `DRAIN_S`, release the lock, and close the connection."""
        self._stopped.set()
        await self._steps.wait(DRAIN_S)
        await self._supervisor.stop()
        self._usage.has_added = False
        await self._lock.release()
        await self._sql.close()

    async def _repeat(self, step: Callable[[], Awaitable[float]]) -> None:
        """Call a step until the app stops. The step returns the seconds until its next call. Its errors are logged."""
        while not self.is_stopping:
            try:
                delay_s = await step()
                earlier_problem = self._problems.pop(step, None)
                if earlier_problem and not self._problems:
                    log.info("The outbox can use its database again.")
            except Exception as error:
                delay_s = LOOK_S
                self._problems[step] = describe_error(error)
                self._log_throttled(f"The outbox cannot use its database, and tries again: {self._problems[step]}")
            with contextlib.suppress(TimeoutError):
                async with timeout(delay_s):
                    await self._stopped.wait()

    async def _count_backlog(self) -> float:
        """Count the rows that are not sent, for `health`. Return the seconds until the next count."""
        [(waiting, failed, oldest_ms, error)] = await self._sql.run(COUNT)
        self._backlog = {"waiting": waiting, "failed": failed, "oldest_s": max(0, oldest_ms) / 1000, "error": error}
        return max(LOOK_S, int(waiting) / COUNTED_PER_S)

    async def _poll(self) -> float:
        """Send new rows, and every `LOOK_S` failed ones that are due. Return the seconds until the next poll."""
        if self._may_send and time.monotonic() - self._retried_s > LOOK_S:
            await self._send_rows(DUE)
            self._retried_s = time.monotonic()
        if self._may_send and await self._send_rows(NEW):
            return 0  # there may be more
        return self._poll_s

    async def _send_rows(self, query: str) -> bool:
        """Send the rows that a query selects, and return whether there were any.

        Keys are sent concurrently, and the rows of one key in order, up to the first that fails. Stored rows are
        deleted. A failed one gets its error, and the time of its retry.
        """
        events_by_key = defaultdict[int, list[tuple[int, Event]]](list)
        failed_by_problem = defaultdict[str, list[RowIds]](list)
        stored: list[RowIds] = []
        for row_id, *columns in await self._sql.run(query):
            event = Event(*columns)
            events_by_key[event.key_hash].append((row_id, event))

        async def send_in_order(events: list[tuple[int, Event]]) -> None:
            for row_id, event in events:
                if not self._may_send:
                    return
                try:
                    await send_event(self._declared, event)
                except Exception as error:
                    if self._under_test:
                        raise
                    failed_by_problem[describe_error(error)].append((row_id, event.event_id))
                    return
                stored.append((row_id, event.event_id))

        # Each task has an empty context: a span around the start of the app must not replace the traces of the events.
        tasks = [
            asyncio.create_task(send_in_order(events), context=contextvars.Context())
            for events in events_by_key.values()
        ]
        await run_all(*tasks)
        if stored:
            self._sent_count += len(stored)
            await self._sql.run(DELETE, *_split_ids(stored))
        for problem, rows in failed_by_problem.items():
            first_row_id, _ = rows[0]
            self._log_throttled(
                f"Row {first_row_id} of redbroker_outbox is not sent, so later ones with its key wait: {problem}"
            )
            await self._sql.run(FAIL, problem, RETRY_MS, *_split_ids(rows))
        return bool(events_by_key)

    def _log_throttled(self, message: str) -> None:
        """Log an error, unless one was logged within the last `LOG_S`."""
        if time.monotonic() - self._logged_s > LOG_S:
            self._logged_s = time.monotonic()
            log.error("%s", message)


def _split_ids(rows: list[RowIds]) -> tuple[list[int], list[str]]:
    """Return the two arguments of `SELECTED_ROWS`: a list of the rows' ids, and one of their event ids."""
    return [row_id for row_id, _ in rows], [event_id for _, event_id in rows]
