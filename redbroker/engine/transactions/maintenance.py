"""Maintenance ends the transactions that their clients do not end, so that no consumer is held up for ever.

    open for longer than its transaction.timeout.ms    abort it, and fence its producer
    the outcome is decided, but markers are missing    write them

Each worker maintains the transactional ids that it coordinates. Without workers, each process maintains those that it
uses. Two processes that maintain the same id do no harm, because every change is a compare and set.

An id is checked when its transaction could be overdue, not more often. See outages.py for what moves a deadline.
"""

import asyncio
import logging
import random
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError, make_later_version_error
from redbroker.base.periodic import repeat
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.errors import STORAGE_ERRORS

if TYPE_CHECKING:
    from redbroker.engine.metadata.rendezvous import Worker
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.transactions.outages import Outages
    from redbroker.engine.transactions.transactions import Transactions

log = logging.getLogger(__name__)

AT_ONCE = 50
"""Transactional ids that are checked at the same time."""
ROUND_S = 1.0
REFRESH_S = 10.0
"""How often the list of transactional ids is read. A large cluster multiplies this interval."""
IDLE_S = 60.0
"""The longest time between two checks of an id without an open transaction."""
CHECKS_PER_S = 1_000
"""With more ids, each is checked less often. Consumers that wait are freed earlier: see held_up.py."""
RETRY_S = 2.0
STUCK_CHECK_S = 30.0
"""When an id is checked again whose check does not end."""
TAKEN_OVER_S = 1.0
"""After a worker has left, the checks of its ids are spread over this time."""
OWNERS_AT_ONCE = 1_000
"""How many coordinators are computed before other tasks may run."""


class Maintenance:
    """Maintains transactions until the engine closes."""

    def __init__(self, transactions: Transactions, workers: Workers, outages: Outages) -> None:
        self._transactions = transactions
        self._workers = workers
        self._outages = outages
        self._loop = asyncio.get_running_loop()
        self._next_check_s: dict[str, float] = {}  # when to check each transactional id that this process maintains
        self._timeouts_ms: Mapping[str, int] = {}  # all ids, with their time-outs
        self._missing: set[str] = set()  # listed, but not found at the last check
        self._unreachable_until_s: dict[str, float] = {}  # masters, and until when their ids wait
        self._checks = TaskSet()
        self._live_workers: Sequence[Worker] = ()
        self._refresh_s = 0.0
        transactions.maintained = self._next_check_s.keys()

    async def run(self) -> None:
        """Check the transactional ids that are due, every second. Never returns."""
        try:
            await repeat("The check of transactions", self.run_round, lambda: ROUND_S * random.uniform(0.8, 1.2))
        finally:
            self._checks.cancel()

    async def run_round(self) -> None:
        """Begin to check every transactional id that is due. If one master is slow, the others do not wait for it.

        It first reads the list of ids again, if the workers have changed or `REFRESH_S` has passed.
        """
        now_s = self._loop.time()
        live_workers = self._workers.live()
        if live_workers is not self._live_workers or now_s >= self._refresh_s:
            await self._refresh(live_workers)
            self._refresh_s = now_s + REFRESH_S * self._workers.interval_multiplier() * random.uniform(0.8, 1.2)
        due_names = [name for name, next_s in self._next_check_s.items() if next_s <= now_s]
        for name in due_names:
            if len(self._checks) >= AT_ONCE:
                await asyncio.wait(self._checks, return_when=asyncio.FIRST_COMPLETED)
            self._next_check_s[name] = now_s + STUCK_CHECK_S  # the check replaces this when it ends
            self._checks.start(self._check(name))

    async def _refresh(self, live_workers: Sequence[Worker]) -> None:
        """Read the list of transactional ids, and schedule checks for exactly those that this process maintains.

        Without workers, these are the ids that it has used. With workers, they are those that it coordinates: none if
        it is no worker itself.
        """
        if not live_workers:
            timeouts_ms: Mapping[str, int] = self._transactions.cached()
        elif self._workers.node_id >= 0:
            timeouts_ms = await self._transactions.refresh_list()
        else:
            timeouts_ms = {}
        if timeouts_ms is self._timeouts_ms and live_workers is self._live_workers:
            return
        now_s = self._loop.time()
        for chunk in split_into_chunks([*timeouts_ms], OWNERS_AT_ONCE):
            for name in chunk:
                if live_workers and not self._is_coordinated(name, live_workers):
                    self._next_check_s.pop(name, None)
                    continue
                timeout_s = timeouts_ms[name] / 1000
                if name not in self._next_check_s:
                    self._next_check_s[name] = now_s + random.uniform(0, min(TAKEN_OVER_S, timeout_s))
                elif self._timeouts_ms.get(name) != timeouts_ms[name]:  # its next transaction may be overdue earlier
                    self._next_check_s[name] = min(self._next_check_s[name], now_s + timeout_s)
            await asyncio.sleep(0)  # let other tasks run
        for name in self._next_check_s.keys() - timeouts_ms.keys():
            del self._next_check_s[name]
        self._missing &= self._next_check_s.keys()
        self._timeouts_ms = timeouts_ms
        self._live_workers = live_workers

    def _is_coordinated(self, name: str, live_workers: Sequence[Worker]) -> bool:
        """Return whether this worker coordinates a transactional id.

        If the workers are the same as at the last refresh, and the id was listed then, the hashing is skipped: the id
        has a scheduled check exactly if this worker coordinates it.
        """
        if live_workers is self._live_workers and name in self._timeouts_ms:
            return name in self._next_check_s
        return self._workers.owns(name)

    # --- one transactional id --------------------------------------------------------------------------------------

    async def _check(self, name: str) -> None:
        """End the transaction of an id if that is due, and schedule its next check. Errors are only logged."""
        server = self._transactions.server(name)
        delay_s = RETRY_S * random.uniform(0.5, 1)
        if self._claim_attempt(server):
            try:
                left_s = await self.end_if_due(name)
                if left_s is None:
                    delay_s = await self._handle_missing(name)
                else:
                    # With many ids, each waits longer, so that there are at most `CHECKS_PER_S` checks a second.
                    delay_s = max(left_s, len(self._next_check_s) / CHECKS_PER_S)
                    self._missing.discard(name)
                self._unreachable_until_s.pop(server, None)
            except KafkaError as error:
                log.debug("Transaction %r could not be maintained: %s", name, error)
                if error.code in STORAGE_ERRORS or error.code is ErrorCode.COORDINATOR_NOT_AVAILABLE:
                    self._unreachable_until_s[server] = self._loop.time() + RETRY_S
            except Exception:
                log.exception("Transaction %r could not be maintained", name)
        if name in self._next_check_s:
            self._next_check_s[name] = self._loop.time() + delay_s

    def _claim_attempt(self, server: str) -> bool:
        """Return whether a check may contact the Redis master `server` now. It may not if that has just failed.

        `RETRY_S` after a failure, one caller gets True and tries the master again, while the others wait for another
        `RETRY_S`.
        """
        until_s = self._unreachable_until_s.get(server)
        if until_s is None:
            return True
        may_try = until_s <= self._loop.time()
        if may_try:
            self._unreachable_until_s[server] = self._loop.time() + RETRY_S
        return may_try

    async def _handle_missing(self, name: str) -> float:
        """Handle a listed id that Redis does not have, and return the seconds until its next check.

        Either the id has expired, or it was listed just now and will be created in a moment. So it is removed from the
        list only if two checks in a row do not find it.
        """
        if name in self._missing:
            await self._transactions.remove_from_list(name)
        self._missing.add(name)
        return REFRESH_S

    async def end_if_due(self, name: str) -> float | None:
        """Abort the transaction of a transactional id if it has timed out, or write its markers if they are missing.

        Return the seconds until the id should be checked again, or None if it does not exist. Any process may call this
        for any id. Time in which Redis was unreachable does not count towards the timeout.
        """
        transaction = await self._transactions.get(name)
        if transaction is None:
            return None
        if not transaction.is_known:
            log.warning(make_later_version_error(f"Transaction {name!r} has the state {transaction.state}").message)
        elif transaction.is_ending:
            await self._transactions.finish(name)
        elif transaction.deadline_ms is not None:
            now_ms = self._transactions.now_ms(name)
            server = self._transactions.server(name)
            deadline_ms = self._outages.deadline_ms(server, transaction.started_ms, transaction.timeout_ms, now_ms)
            left_ms = deadline_ms - now_ms
            if left_ms > 0:
                return left_ms / 1000
            if await self._transactions.abort(name, transaction.number):
                log.info(
                    "Transaction %r was open for longer than its transaction.timeout.ms (%d), so it was aborted.",
                    name,
                    transaction.timeout_ms,
                )
        return min(transaction.timeout_ms / 1000, IDLE_S * random.uniform(0.8, 1))
