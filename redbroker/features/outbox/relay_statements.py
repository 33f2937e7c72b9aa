"""Runs the statements of the relay, so that they do not queue behind handlers that fill the application's pool.

With SQLAlchemy, the relay goes first: see `with_sqlalchemy/pool_priority.py`. With Django, its thread keeps a
connection, unless that is the only one of a pool.
"""

import logging
import math
import time
from collections.abc import Callable

from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.connector import Claim
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.obstacles import has_spare_connection

log = logging.getLogger(__name__)

CHECK_S = 5.0
"""How often the relay asks whether a connection is spare, while the pool is full."""
LONG_WAIT_S = 5.0
LOG_S = 300.0
POOL_IS_FULL = (
    "The outbox has waited %.0f s for a connection, so its events are late: all connections of the pool are in use, and"
    " it cannot open another one. Fix: enlarge the pool, or run fewer handlers at once."
)


class RelayStatements(Statements):
    """Runs statements one at a time, also while the pool has no free connection."""

    def __init__(self, database: Database) -> None:
        super().__init__(database, is_for_relay=True)
        self._has_spare = False
        self._is_check_due = False
        self._checked_s = -math.inf
        self._logged_s = -math.inf

    async def _call[T](self, function: Callable[[SqlConnection], T]) -> T:
        if not self._connector.prepare_claims():
            return await self._connector.call(function)
        if self._is_check_due:
            await self._check_spare()
        return await self._call_with_claim(function)

    async def _check_spare(self) -> None:
        """Ask whether the relay may open a connection beyond the pool. Without an answer, it may not."""
        try:
            self._has_spare = await self._call_with_claim(lambda db: has_spare_connection(self._database, db))
        except Exception as error:
            log.debug("Whether the database has a spare connection is unknown: %s", error)
            self._has_spare = False
        self._is_check_due = False
        self._checked_s = time.monotonic()

    async def _call_with_claim[T](self, function: Callable[[SqlConnection], T]) -> T:
        claim = Claim(may_open=self._has_spare)
        began_s = time.monotonic()
        has_connected = False

        def call_connected(db: SqlConnection) -> T:
            nonlocal has_connected
            has_connected = True
            return function(db)

        try:
            result = await self._connector.call_with_claim(call_connected, claim)
        finally:
            self._has_spare = claim.may_open
            if claim.found_pool_full:
                self._warn_of_long_wait(claim.waited_s if has_connected else time.monotonic() - began_s)
        # Only after a success, so that an outage does not count as the answer.
        if claim.found_pool_full or self._checked_s == -math.inf:
            self._is_check_due = time.monotonic() - self._checked_s >= CHECK_S
        return result

    def _warn_of_long_wait(self, waited_s: float) -> None:
        if waited_s >= LONG_WAIT_S and time.monotonic() - self._logged_s >= LOG_S:
            self._logged_s = time.monotonic()
            log.warning(POOL_IS_FULL, waited_s)
