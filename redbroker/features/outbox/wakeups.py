"""Lets an idle relay sleep instead of polling, on PostgreSQL. The commit of the next `add` wakes it.

NOTIFY makes the commits of a database wait for each other. So `add` notifies only while the relay sleeps, and a relay
that finds rows polls. An advisory lock shows which is the case: the relay holds it while it sleeps, and `add` tries to
share it until its commit. If `add` gets it, the relay cannot fall asleep before that commit. If not, `add` notifies.

Notifications can be lost without an error: poolers drop them. So the relay sleeps only after one has arrived, still
counts the rows meanwhile, and polls again if it finds one without a notification.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable

from redbroker.base.backoff import Backoff
from redbroker.features.outbox.database import Database, Statements, describe_error
from redbroker.features.outbox.listener import Listener, open_listener
from redbroker.features.outbox.obstacles import build_obstacle_query
from redbroker.features.outbox.prechecks import is_direct

log = logging.getLogger(__name__)

AWAKE_S = 0.2
"""How long the relay polls after its last work."""
QUIET_S = 60.0
"""So long after that, it is quiet."""
ARRIVAL_S = 2.0
"""A notification that takes longer counts as lost."""
CHECK_S = 2.0
"""How often the relay checks that its connection answers, and that it may keep it."""
IDLE_MS = 10_000
"""After this time, PostgreSQL ends the connection of a frozen relay. Until then, each `add` notifies."""
STANDBY_S = 1.0
RECONNECT_S = 5.0
"""It doubles with each attempt that fails, up to `DISTRUST_S`."""
DISTRUST_S = 300.0
"""How long the relay polls after a notification has not arrived."""

LOCK_CLASS = 0x52424F58  # "RBOX"
TABLE_ID = "CAST(CAST(CAST('redbroker_outbox' AS regclass) AS oid) AS integer)"  # each schema can have such a table
NOTIFY = f"CAST(pg_notify(concat('redbroker_outbox_', abs({TABLE_ID})), '') AS text)"
WAKE_RELAY = f"CASE WHEN pg_try_advisory_xact_lock_shared({LOCK_CLASS}, {TABLE_ID}) THEN true ELSE {NOTIFY} = '' END"
"""A condition for an INSERT into the outbox, which is always true."""


class NoNotificationsError(Exception):
    """The relay cannot rely on notifications. The message says why."""


class Wakeups:
    """Decides when the relay reads the table. It polls unless `listen` has found that it may sleep."""

    def __init__(
        self, database: Database, sql: Statements, may_send: Callable[[], bool], *, is_requested: bool
    ) -> None:
        self._obstacle_query = build_obstacle_query(database, is_requested=is_requested)
        self._database = database
        self._sql = sql
        self._may_send = may_send
        self._woken = asyncio.Event()
        self._interrupted = asyncio.Event()  # ends the time in which the advisory lock is held
        self._notified = asyncio.Event()
        self._stopped = asyncio.Event()
        self._awake_until_s = time.monotonic() + AWAKE_S
        self._busy_until_s = self._awake_until_s  # as that, but without retries
        self._checked_s = time.monotonic()
        self._reconnect_backoff = Backoff(RECONNECT_S, DISTRUST_S)
        self._has_advisory_lock = False
        self._is_asleep = False  # a read under the advisory lock has found nothing, so each new row is announced
        self._expects_notification = False
        self._logged_reason = ""

    @property
    def is_woken(self) -> bool:
        """Whether `wake` was called since the last `begin_read`."""
        return self._woken.is_set()

    @property
    def is_quiet(self) -> bool:
        """Whether the relay has had no work for `QUIET_S`, except for retries that have failed."""
        return time.monotonic() >= self._busy_until_s + QUIET_S

    def wake(self) -> None:
        """End the current or the next `wait`."""
        self._woken.set()

    def begin_read(self) -> None:
        """Forget earlier calls of `wake`, because the relay now reads the table."""
        self._woken.clear()

    def stay_awake(self) -> None:
        """Note that the relay has work. It polls for `AWAKE_S` from now, and is no longer quiet."""
        self.note_retry()
        self._busy_until_s = self._awake_until_s

    def note_retry(self) -> None:
        """Poll for `AWAKE_S` from now, but stay quiet: a row can fail every few seconds for days."""
        self._awake_until_s = max(self._awake_until_s, time.monotonic() + AWAKE_S)
        self._end_sleep()

    def note_new_rows(self) -> None:
        """Stay awake, because a read has found rows."""
        if self._is_asleep:
            self._expects_notification = True
        self.stay_awake()

    def stop(self) -> None:
        """End all waits, because the relay stops. `may_send` must return false from now on."""
        self._stopped.set()
        self._end_sleep()
        self.wake()

    async def wait(self, poll_s: float | None, sleep_s: float | None) -> None:
        """Wait until `wake` is called, but at most for `sleep_s` if the relay may sleep, and otherwise for `poll_s`."""
        if self.is_woken or self._stopped.is_set():
            return
        self._is_asleep = self._has_advisory_lock
        await _wait_for(self._woken, sleep_s if self._is_asleep else poll_s)

    async def listen(self) -> float:
        """Let the relay sleep when it is idle, for as long as it sends. Return the seconds until the next attempt.

        A problem is only logged, because the relay then polls.
        """
        if not self._may_send():
            return STANDBY_S
        try:
            if not can_notify(self._database):
                return DISTRUST_S
            await self._listen()
        except NoNotificationsError as error:
            self._log_once(str(error))
            return DISTRUST_S
        except Exception as error:
            self._log_once(describe_error(error))
        return self._reconnect_backoff.next_delay_s()

    async def _listen(self) -> None:
        """Connect, prove that notifications arrive, and hold the advisory lock whenever the relay is idle."""
        if self._database.uses_pg8000:
            raise NoNotificationsError("pg8000 receives them only during a statement")
        if obstacles := await self._sql.run(self._obstacle_query):
            self._log_once(obstacles[0][0])
            return
        # Even a pooler that passes notifications on may have no further connection to the server.
        if not await self._sql.call(is_direct):
            raise NoNotificationsError("its connection goes through a pooler, such as PgBouncer, or an unknown driver")
        [(table_id,)] = await self._sql.run(f"SELECT {TABLE_ID}")
        async with open_listener(self._database, self._on_notified) as listener:
            await self._subscribe(listener, table_id)
            self._reconnect_backoff.failures = 0
            if self._logged_reason:
                self._logged_reason = ""
                log.info("The relay of the outbox waits for notifications again.")
            while not await _wait_for(self._stopped, AWAKE_S) and await self._check_listener(listener):
                if time.monotonic() >= self._awake_until_s:
                    await self._sleep(listener, table_id)

    async def _check_listener(self, listener: Listener) -> bool:
        """Return whether the relay may keep the connection. Ask the database every `CHECK_S`."""
        if not self._may_send():
            return False
        if time.monotonic() - self._checked_s < CHECK_S:
            return True
        # A connection can die without an error. So the relay polls if the answer is late.
        alarm = asyncio.get_running_loop().call_later(AWAKE_S, self._end_sleep)
        try:
            if await listener.selects_row(self._obstacle_query):
                return False
        finally:
            alarm.cancel()
        self._checked_s = time.monotonic()
        return True

    async def _subscribe(self, listener: Listener, table_id: int) -> None:
        """Listen, and prove that a notification from another connection arrives. Raises `NoNotificationsError`."""
        await listener.selects_row(  # PostgreSQL before 14 lacks this setting
            f"SELECT set_config(name, '{IDLE_MS}', false) FROM pg_settings WHERE name = 'idle_session_timeout'"
        )
        await listener.listen(f"redbroker_outbox_{abs(table_id)}")
        self._notified.clear()
        await self._sql.run(f"SELECT {NOTIFY}")
        if not await _wait_for(self._notified, ARRIVAL_S):
            raise NoNotificationsError("a test notification has not arrived")

    async def _sleep(self, listener: Listener, table_id: int) -> None:
        """Hold the advisory lock until there is work, or an obstacle. Return at once if an `add` shares it.

        Raises `NoNotificationsError` if the relay has found a row meanwhile whose notification does not arrive.
        """
        self._notified.clear()
        self._interrupted.clear()
        self._expects_notification = False
        if not await listener.selects_row(f"SELECT 1 WHERE pg_try_advisory_lock({LOCK_CLASS}, {table_id})"):
            return
        try:
            self._has_advisory_lock = True
            self.wake()  # rows may have been committed since the last read
            while not await _wait_for(self._interrupted, self._checked_s + CHECK_S - time.monotonic()):
                if not await self._check_listener(listener):
                    break
        finally:
            self._end_sleep()
        await listener.selects_row(f"SELECT pg_advisory_unlock({LOCK_CLASS}, {table_id})")
        if self._expects_notification and not await _wait_for(self._notified, ARRIVAL_S):
            raise NoNotificationsError("a row was added without a notification")

    def _on_notified(self) -> None:
        self._notified.set()
        self._end_sleep()
        self.wake()

    def _end_sleep(self) -> None:
        if self._has_advisory_lock:
            self.wake()
        self._has_advisory_lock = False
        self._is_asleep = False
        self._interrupted.set()

    def _log_once(self, reason: str) -> None:
        if reason != self._logged_reason:
            self._logged_reason = reason
            log.info("The relay of the outbox polls, and does not wait for notifications: %s", reason)


def can_notify(database: Database) -> bool:
    """Return whether this is a PostgreSQL, without connecting to it."""
    return database.dialect == "postgresql"


async def _wait_for(event: asyncio.Event, wait_s: float | None) -> bool:
    """Wait until the event is set, but at most for `wait_s`. Return whether it is set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            await event.wait()
    return event.is_set()
