"""The relay: reads the oldest rows of the outbox, sends them, and moves those that are stored to redbroker_sent.

This file runs its steps. Their rules are in these files:

ownership.py         which rows the relay may send
lock.py              which of the relays sends
reader.py            which rows are next
dispatcher.py        the order of each key, and the limits of memory
repairs.py           what Redis has lost, and to which topics the relay may send
timing/              when the relay reads again
handover.py          rows that only another process can send
relay_statements.py  how it gets a connection
backlog.py           what waits in the table
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Literal

from redbroker.app.calls.runner import Runner
from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep
from redbroker.base.troubles import FAILED_EVENTS, Line, Owner, TroubleKey
from redbroker.features.outbox.backlog import Backlog, count_backlog
from redbroker.features.outbox.database import Database, Statements, describe_error
from redbroker.features.outbox.dispatcher import Dispatcher
from redbroker.features.outbox.handover import send_undeclared_rows
from redbroker.features.outbox.lock import RelayLock
from redbroker.features.outbox.ownership import Ownership
from redbroker.features.outbox.pace import Pace
from redbroker.features.outbox.reader import DUE, Row, RowReader, read_rows
from redbroker.features.outbox.relay_statements import RelayStatements
from redbroker.features.outbox.repairs import Repairs
from redbroker.features.outbox.usage import OutboxUsage
from redbroker.features.outbox.wakeups import Wakeups, can_notify

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

log = logging.getLogger(__name__)

POLL_MS = 20
"""How often a relay that may sleep reads the table while it is awake."""
QUIET_POLL_S = 0.5
"""How often a relay with "auto" reads the table if it is quiet, but PostgreSQL cannot wake it."""
ROUND_S = 0.1
"""How long the relay waits for the keys of one read. Slower ones continue while it reads for the others."""
LOOK_S = 1.0
DELETE_S = 1.0
"""How long the stored rows of a busy key may stay in the table. A delete in each round would slow that key down."""
LOG_S = 30.0
DRAIN_S = 3.0
LAST_SENDS_S = 2.0
"""The part of `DRAIN_S` in which a stop waits for sends. The rest is for deleting their rows."""
COUNTED_PER_S = 50_000
"""A larger backlog is counted less often."""
NO_DATABASE = TroubleKey(Owner(is_outbox=True), "database")
FAILED_ROWS = TroubleKey(Owner(is_outbox=True), FAILED_EVENTS)
NOT_SENT = (
    "Row %s of redbroker_outbox is not sent, so later ones with its key wait: %s"
    " (ID for `redbroker outbox discard`: %s)"
)


class Relay(Runner):
    """Sends the rows of the outbox. Each process has a relay, and the one that holds the lock in the database sends.

    In `app.test()`, it needs no lock, and sends only while the test waits.

    With `poll_ms`, it reads an empty table at this interval. With None, it sleeps where the database can wake it.
    With "auto", it does so only where a connection is spare, and it lets rows gather under load. If it cannot
    sleep, it polls a PostgreSQL less often while it is quiet.
    """

    kind = "outbox"
    name = "The outbox"

    def __init__(
        self,
        declared: Declarations,
        database: Database,
        poll_ms: int | Literal["auto"] | None,
        lock_ms: int,
        usage: OutboxUsage,
    ) -> None:
        super().__init__()
        self._declared = declared
        self._sender = declared.sender
        self._under_test = declared.sender.instance is not None and declared.sender.instance.under_test
        self._sql = Statements(database) if self._under_test else RelayStatements(database)
        self._usage = usage
        usage.has_relay = True
        self._poll_s = (poll_ms if isinstance(poll_ms, int) else POLL_MS) / 1000
        self._may_gather = poll_ms == "auto"
        self._may_slow_down = poll_ms == "auto"
        self._database = database
        self._pace = Pace(self._poll_s)
        self._may_sleep = not isinstance(poll_ms, int)
        self._ownership = Ownership(declared.sender, self._sql)
        self._lock = RelayLock(declared.sender, self._sql, self._ownership, lock_ms)
        self._waits_for_lock = False
        self._retried_s = -math.inf
        self._released_s = -math.inf
        self._problems: dict[object, str] = {}  # the last error of each step that is failing, by its method
        self._reader = RowReader(self._ownership.rows)
        self._wakeups = Wakeups(database, self._sql, lambda: self._may_send, is_requested=poll_ms is None)
        self._repairs = Repairs(
            declared.sender, self._sql, database, self._ownership, self._list_busy_topics, on_open=self._read_again
        )
        self._dispatcher = Dispatcher(
            declared,
            self._sql,
            self._ownership,
            self._repairs,
            may_send=lambda: self._may_send,
            on_key_done=self._wakeups.wake,
        )
        self._standby_dispatcher = Dispatcher(
            declared,
            self._sql,
            self._ownership,
            self._repairs,
            may_send=lambda: self._is_on_standby,
            on_key_done=lambda: None,
        )
        self._backlog = Backlog()
        self._sent_before_count = 0  # when the backlog was counted
        self._steps = TaskSet()
        self._stopped = asyncio.Event()
        self._settle_lock = asyncio.Lock()

    @property
    def failure_message(self) -> str:
        return "The relay of the outbox failed and sends no more events"

    def health(self) -> dict[str, Any]:
        """Return the state of the relay, and the backlog as it was last counted: `app.health()["outbox"]`."""
        if self._may_send:
            state = "sending"
        elif self._declared.sender.late_start is not None:
            state = "waiting"
        else:
            state = "standby"
        sent_count = self._dispatcher.sent_count + self._standby_dispatcher.sent_count
        health = {"state": state, "sent": sent_count, **self._backlog._asdict()}
        if self._ownership.refusal is not None:
            health["state"] = "refused"
            health["error"] = self._ownership.refusal
        if self._problems:
            health["state"] = "unreachable"
            health["error"] = min(self._problems.values())
        return health

    def list_due_steps(self) -> list[DueStep]:
        return self._dispatcher.list_due_steps() or self._standby_dispatcher.list_due_steps()

    async def is_settled(self) -> bool:
        """Send the new rows for `app.test()`, and return whether there were none. Raises if one is rejected."""
        async with self._settle_lock:
            if not self._usage.has_added:
                return True
            await self._ownership.warn_of_foreign_rows()
            rows = await self._reader.read_new(self._dispatcher.list_skipped(), waiting_count=0)
            await self._dispatcher.send(rows, wait_s=None)
            await self._dispatcher.wait(None)  # also for those of a call that was cancelled
            done_keys = await self._dispatcher.release_done_keys(marks_failures=False)
            for key in done_keys:
                if key.error is not None:
                    raise key.error
            return not done_keys

    @property
    def _may_send(self) -> bool:
        """Whether this process holds the lock, and is not stopping."""
        return (self._under_test or self._lock.is_held) and not self.is_stopping

    @property
    def _is_on_standby(self) -> bool:
        """Whether this process could send, but another one holds the lock."""
        return self._lock.is_held_by_other and not self.is_stopping

    def _list_busy_topics(self) -> set[str]:
        return self._dispatcher.list_busy_topics() | self._standby_dispatcher.list_busy_topics()

    def _read_again(self) -> None:
        """Read the rows of a topic that has waited for its check."""
        self._reader.expect_old_rows()
        self._wakeups.note_retry()  # no notification announces these rows
        self._wakeups.wake()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Start the tasks that hold the lock, send rows, and count the backlog. `app.test()` needs none."""
        if self._under_test:
            return []
        loops = [
            self._repeat(self._take_lock),
            self._send_until_stopped(),
            self._repeat(self._count_backlog),
            self._repeat(self._send_undeclared_rows),
            self._repeat(self._watch_for_losses, woken=self._repairs.is_due),
        ]
        if self._may_sleep:
            loops.append(self._repeat(self._wakeups.listen))
        return [self._steps.keep(self._supervisor.start(loop)) for loop in loops]

    async def _drain(self) -> None:
        """Let the running steps finish within `DRAIN_S`, release the lock, and close the connection."""
        self._stopped.set()
        self._repairs.is_due.set()
        self._wakeups.stop()
        await self._steps.wait(DRAIN_S)
        await self._supervisor.stop()
        await self._dispatcher.cancel()
        await self._standby_dispatcher.cancel()
        await self._repairs.close()
        self._sender.troubles.end_all(lambda key: key.owner.is_outbox)
        self._usage.has_relay = False
        self._usage.has_added = False
        await self._lock.release()
        await self._sql.close()

    async def _repeat(self, step: Callable[[], Awaitable[float]], woken: asyncio.Event | None = None) -> None:
        """Call a step until the app stops. The step returns the seconds until its next call. Its errors are logged.

        Setting `woken` ends the wait after a step that has succeeded.
        """
        while not self.is_stopping:
            event = woken or self._stopped
            try:
                delay_s = await step()
                earlier_problem = self._problems.pop(step, None)
                if earlier_problem and not self._problems:
                    line = Line(log, logging.INFO, "The outbox can use its database again.")
                    self._sender.troubles.end(NO_DATABASE, line)
            except Exception as error:
                delay_s = LOOK_S
                event = self._stopped
                self._problems[step] = describe_error(error)
                self._note_database_error(self._problems[step])
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await event.wait()

    async def _take_lock(self) -> float:
        """Take or renew the lock. Return the seconds until the next attempt."""
        was_held = self._lock.is_held
        delay_s = await self._lock.take()
        if self._lock.is_held and not was_held:
            self._repairs.take_over()
        if self._waits_for_lock and self._may_send:
            self._wakeups.stay_awake()  # the relay that has sent until now may have been busy
            self._wakeups.wake()
        return delay_s

    async def _watch_for_losses(self) -> float:
        """Let the relay that sends repair what Redis has lost. Return the seconds until the next call."""
        self._repairs.is_due.clear()
        return await self._repairs.watch() if self._may_send else LOOK_S

    async def _count_backlog(self) -> float:
        """Count the rows that are not sent. Return the seconds until the next count.

        If there are any, the relay reads the table. So it also finds rows that no notification has announced.
        """
        self._backlog = await count_backlog(self._ownership.rows)
        self._sent_before_count = self._dispatcher.sent_count
        self._update_troubles()
        self._reader.expect_rows()
        if self._backlog.failed:
            self._repairs.expect_rows()  # a relay on standby may send these
        if self._backlog.waiting and self._may_sleep:
            self._wakeups.wake()
        interval_s = LOOK_S if self._may_send else 2 * LOOK_S  # on standby, it tries the lock more often
        return max(interval_s, self._backlog.waiting / COUNTED_PER_S)

    async def _send_until_stopped(self) -> None:
        """Send rows until the app stops. Then wait for the sends that have begun, and delete their rows."""
        await self._repeat(self._poll)
        await self._dispatcher.wait(LAST_SENDS_S)
        with contextlib.suppress(Exception):  # the next relay sends these rows again
            await self._release_done_keys()
            if self._lock.is_held:
                await self._repairs.hand_over()

    async def _poll(self) -> float:
        """Send the rows that are ready. If there are none, wait until there may be some."""
        if self._wakeups.is_woken:
            self._reader.expect_rows()
        self._wakeups.begin_read()
        began_s = time.monotonic()
        if self._dispatcher.needs_release or time.monotonic() - self._released_s >= DELETE_S:
            await self._release_done_keys()
        await self._retry_due_rows()
        self._waits_for_lock = not self._may_send
        has_sent = await self._send_new_rows()
        if self._dispatcher.is_at_limit:
            self._wakeups.stay_awake()  # no notification announces the rows that were left out
        if has_sent:
            return await self._end_round()
        if self._poll in self._problems:  # `health` reports it until this call returns, and a wait may never end
            return 0
        if self._dispatcher.is_busy:  # each poll slows the busy keys down
            await self._wakeups.wait(max(self._poll_s, ROUND_S), sleep_s=DELETE_S)
        elif self._waits_for_lock:
            await self._wakeups.wait(None, sleep_s=None)
        else:
            # The time of this poll counts, which makes up for the precheck of the one that finds a row.
            spent_s = min(time.monotonic() - began_s, self._poll_s / 2) if self._may_sleep else 0
            poll_s = self._choose_poll_s()
            await self._wakeups.wait(poll_s - spent_s, sleep_s=LOOK_S if self._backlog.failed else None)
        return 0

    def _choose_poll_s(self) -> float:
        """Return the interval at which to read an empty table. A read of SQLite loads no server."""
        if self._may_slow_down and self._wakeups.is_quiet and can_notify(self._database):
            return QUIET_POLL_S
        return self._poll_s

    async def _end_round(self) -> float:
        """Return the seconds for which further rows should gather. The rows that are sent do not wait with them."""
        if not (self._may_gather and self._reader.is_at_end and self._pace.compute_delay_s()):
            return 0
        await self._release_done_keys()
        return self._pace.compute_delay_s()

    async def _retry_due_rows(self) -> None:
        """Every `LOOK_S`, send the failed rows that are due."""
        if not self._backlog.waiting or time.monotonic() - self._retried_s < LOOK_S:
            return
        if not (self._may_send and self._dispatcher.make_room()):
            return
        rows = await self._repairs.read_open(read_rows(self._ownership.rows, DUE, self._dispatcher.list_skipped()))
        if rows:
            self._wakeups.note_retry()
            await self._dispatcher.send(rows, ROUND_S)
            await self._release_done_keys()
            self._reader.expect_old_rows()
        self._retried_s = time.monotonic()

    async def _send_new_rows(self) -> bool:
        """Send the oldest rows of the keys that are not busy, and return whether there were any."""
        if not (self._may_send and self._dispatcher.make_room()):
            return False
        sent_since_count = self._dispatcher.sent_count - self._sent_before_count
        waiting_count = self._backlog.waiting - sent_since_count
        if self._reader.is_too_soon(waiting_count):
            self._wakeups.stay_awake()
            return False
        began_s = time.monotonic()
        rows = await self._repairs.read_open(self._read_new_rows(waiting_count))
        if rows:
            self._pace.note_read(began_s, len(rows))
            await self._dispatcher.send(rows, ROUND_S)
        return bool(rows)

    async def _read_new_rows(self, waiting_count: int) -> list[Row]:
        """Read new rows, and report them to the wakeups, which find out whether their notification was missing.

        That includes the rows that `read_open` then holds back until their topic is checked.
        """
        is_idle = waiting_count <= 0 and not (self._backlog.failed or self._dispatcher.is_busy or self._pace.is_high)
        rows = await self._reader.read_new(self._dispatcher.list_skipped(), waiting_count, is_idle=is_idle)
        if rows:
            self._wakeups.note_new_rows()
        return rows

    async def _send_undeclared_rows(self) -> float:
        """On standby, send the rows for which the sending relay lacks a declaration. Return the seconds to wait."""
        if not (self._backlog.failed and self._is_on_standby):
            return LOOK_S
        has_sent = await send_undeclared_rows(
            self._declared, self._ownership.rows, self._standby_dispatcher, self._repairs
        )
        return 0 if has_sent else LOOK_S

    async def _release_done_keys(self) -> None:
        """Write the outcomes of the sends to the table, and log a failure."""
        for key in await self._dispatcher.release_done_keys():
            if key.error is None:
                self._wakeups.stay_awake()  # no notification announces its next rows
            else:
                self._wakeups.note_retry()
            if self._repairs.is_closed(key.topic):
                self._repairs.is_due.set()  # its check has waited for this key
            if key.is_slow:
                self._reader.expect_old_rows()
            if isinstance(key.error, KafkaError) and key.error.code is ErrorCode.REQUEST_TIMED_OUT:
                line = Line(log, logging.ERROR, "Events stay in the outbox, and are sent later: %s", key.error)
                self._note_failed_rows(describe_error(key.error), line)
            elif key.error is not None:
                row = key.rows[0]
                reason = describe_error(key.error)
                self._note_failed_rows(reason, Line(log, logging.ERROR, NOT_SENT, row.id, reason, row.event.event_id))
        self._released_s = time.monotonic()

    def _note_database_error(self, reason: str) -> None:
        self._sender.troubles.note(
            NO_DATABASE,
            "stopped",
            Line(log, logging.ERROR, "The outbox cannot use its database, and tries again: %s", reason),
            reason=f"it cannot use its database: {reason}",
            remedy="It continues by itself when the database can be used.",
            count=self._backlog.waiting,
            remind_s=LOG_S,
        )

    def _note_failed_rows(self, reason: str, line: Line | None) -> None:
        self._sender.troubles.note(
            FAILED_ROWS,
            "failing",
            line,
            reason=reason,
            remedy="Remove the cause: the events are tried again. `redbroker outbox list MODULE:APP` shows them.",
            count=max(1, self._backlog.failed),
            remind_s=LOG_S,
        )

    def _update_troubles(self) -> None:
        """Follow the failed rows of the table: another process can have sent or discarded them, or holds the lock."""
        if self._backlog.error is not None and self._may_send:
            self._note_failed_rows(self._backlog.error, line=None)
        else:
            self._sender.troubles.end(FAILED_ROWS)
