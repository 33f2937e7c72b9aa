"""Lets the relay go first in a pool of SQLAlchemy whose connections are all in use.

The relay then opens one more connection, if it may. Otherwise it gets the next one that is returned, before all who
wait. Either way it keeps the connection for a short turn, because sending an event takes several statements.

SQLAlchemy has no hook for this, so we wrap the queue of the pool. The pool still checks out each connection, with the
application's hooks. Nothing here takes a lock, because the garbage collector can return a connection at any moment.
"""

import asyncio
import contextlib
import contextvars
import threading
import time
from collections import deque
from concurrent import futures

from sqlalchemy import Engine, QueuePool, util
from sqlalchemy.pool import ConnectionPoolEntry as Entry
from sqlalchemy.util.queue import Empty

from redbroker.base.background import start_own_task
from redbroker.features.outbox.connector import Claim
from redbroker.features.outbox.with_sqlalchemy import internals

EXTRA_TURN_S = 5.0
"""How long the relay keeps a connection that it has opened beyond the limit of the pool."""
TURN_SHARE = 0.1
"""The relay keeps a connection of the pool for this share of the time that it has waited. Others lose no more."""
TURN_MIN_S = 0.002
TURN_MAX_S = 0.5
RECHECK_S = 0.1
"""A connection that is returned just when the relay begins to wait goes to the pool. It is found after this time."""

CLAIM = contextvars.ContextVar[Claim | None]("redbroker_pool_claim", default=None)
"""While this is set, a checkout goes first."""


class PoolPriority:
    """Serves the claims on one pool. With an async engine, its methods must run in a greenlet of SQLAlchemy."""

    def __init__(self, pool: QueuePool, *, is_async: bool) -> None:
        self._pool = pool
        self._is_async = is_async
        self._waiters = deque[futures.Future[Entry]]()
        self._extra_entries = set[Entry]()
        self._turns: dict[Entry, threading.Timer | asyncio.Task[None]] = {}  # with what ends each of them
        self._idle_entries = deque[Entry]()  # those of `_turns` that run no statement
        former_get, former_put = internals.wrap_pool_queue(pool, get=self._get, put=self._put)
        self._get_from_queue = former_get
        self._put_into_queue = former_put

    def end_turns(self) -> None:
        """Give up the connections that the relay keeps. One that is in use follows when its statement ends."""
        for entry, timer in self._turns.copy().items():
            timer.cancel()
            self._end_turn(entry)

    def has_missed(self, claim: Claim, engine: Engine) -> bool:
        """Return whether this pool has served a claim without its queue. `dispose` may have replaced it instead."""
        return not claim.has_reached_queue and engine.pool is self._pool

    def _get(self, block: bool = True, timeout: float | None = None) -> Entry:
        """Take an entry, as the `get` of the queue does. The pool sets `block` if it may open no more connections."""
        claim = CLAIM.get()
        if claim is None:
            return self._get_from_queue(block, timeout)
        claim.has_reached_queue = True
        with contextlib.suppress(IndexError):
            return self._idle_entries.pop()
        if not block:
            return self._get_from_queue(block=False)
        with contextlib.suppress(Empty):
            return self._get_from_queue(block=False)
        claim.found_pool_full = True
        if claim.may_open:
            with contextlib.suppress(Exception):  # if the database is away, a connection of the pool reports that
                return self._open_extra_entry()
            claim.may_open = False
        began_s = time.monotonic()
        try:
            entry = self._wait_for_entry(timeout)
        finally:
            claim.waited_s = time.monotonic() - began_s
        turn_s = min(claim.waited_s * TURN_SHARE, TURN_MAX_S)
        if turn_s >= TURN_MIN_S:
            self._begin_turn(entry, turn_s)
        return entry

    def _put(self, entry: Entry, block: bool = True, timeout: float | None = None) -> None:
        """Accept an entry that is returned, as the `put` of the queue does."""
        if entry in self._turns:
            self._idle_entries.append(entry)
            if entry not in self._turns:  # another thread has just ended the turn
                self._end_turn(entry)
        elif entry in self._extra_entries:
            self._extra_entries.remove(entry)
            entry.close()
        elif not self._pass_to_waiter(entry):
            self._put_into_queue(entry, block, timeout)

    def _open_extra_entry(self) -> Entry:
        entry = internals.open_uncounted_entry(self._pool)
        self._extra_entries.add(entry)
        self._begin_turn(entry, EXTRA_TURN_S)
        return entry

    def _pass_to_waiter(self, entry: Entry) -> bool:
        """Pass an entry to a relay that waits, and return whether there was one."""
        while self._waiters:
            with contextlib.suppress(IndexError, futures.InvalidStateError):  # it has just stopped waiting
                self._waiters.popleft().set_result(entry)
                return True
        return False

    def _wait_for_entry(self, timeout_s: float | None) -> Entry:
        """Return the next entry that is returned. After `timeout_s`, raise the error of an empty queue."""
        began_s = time.monotonic()
        waiter = futures.Future[Entry]()
        self._waiters.append(waiter)
        entry = None
        try:
            while entry is None:
                if self._wait_briefly(waiter):
                    return waiter.result()
                if timeout_s is not None and time.monotonic() - began_s >= timeout_s:
                    raise Empty
                with contextlib.suppress(Empty):
                    entry = self._get_from_queue(block=False)
        except BaseException:
            self._stop_waiting(waiter)
            raise
        self._stop_waiting(waiter)
        return entry

    def _wait_briefly(self, waiter: futures.Future[Entry]) -> bool:
        """Wait for up to `RECHECK_S`, and return whether the waiter has got an entry."""
        if self._is_async:
            waiting = asyncio.wait([asyncio.wrap_future(waiter)], timeout=RECHECK_S)
            util.await_only(waiting)
        else:
            futures.wait([waiter], timeout=RECHECK_S)
        return waiter.done()

    def _stop_waiting(self, waiter: futures.Future[Entry]) -> None:
        """Leave the line. An entry that has arrived meanwhile goes back to the pool."""
        with contextlib.suppress(ValueError):
            self._waiters.remove(waiter)
        if not waiter.cancel():
            internals.return_entry(self._pool, waiter.result())

    def _begin_turn(self, entry: Entry, turn_s: float) -> None:
        if self._is_async:
            self._turns[entry] = start_own_task(self._end_turn_later(entry, turn_s))
            return
        # Not in the event loop: synchronous code may block that while it waits for this very connection.
        timer = threading.Timer(turn_s, self._end_turn, [entry])
        timer.daemon = True
        self._turns[entry] = timer
        timer.start()

    async def _end_turn_later(self, entry: Entry, turn_s: float) -> None:
        await asyncio.sleep(turn_s)
        await util.greenlet_spawn(self._end_turn, entry)

    def _end_turn(self, entry: Entry) -> None:
        self._turns.pop(entry, None)
        try:
            self._idle_entries.remove(entry)
        except ValueError:
            return  # it is in use, and `_put` passes it on
        internals.return_entry(self._pool, entry)


def install_priority(engine: Engine) -> PoolPriority:
    """Make the current pool of an engine serve claims, unless it does already. It must be a `QueuePool`."""
    pool = engine.pool
    assert isinstance(pool, QueuePool)
    priority: PoolPriority | None = vars(pool).get("redbroker_priority")
    if priority is None:
        priority = PoolPriority(pool, is_async=engine.dialect.is_async)
        vars(pool)["redbroker_priority"] = priority
    return priority
