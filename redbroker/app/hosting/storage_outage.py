"""Logs an outage of the storage once for the whole app, instead of once for each step that it stalls."""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.progress import NO_RESPONSE, STALLED_S
from redbroker.engine import Engine
from redbroker.engine.health.outage import Outage

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)

PING_S = 2.0
"""The storage is away if it does not respond within this time."""
CHECK_AHEAD_S = 3.5
"""The storage is checked so long before a step counts as stalled, so that the result is known by then."""
CHECK_AGAIN_S = 0.5


class StorageOutage:
    """Checks the storage when a step is about to stall. While all steps advance, it has no timer and sends nothing.

    `explains_stalls` is true while the storage is away, and until the steps have had time to continue.
    """

    def __init__(self, get_engine: Callable[[], ClientEngine]) -> None:
        self._get_engine = get_engine
        self._is_check_due = asyncio.Event()
        self._error: KafkaError | None = None
        self.explains_stalls = False

    def check_soon(self, error: KafkaError | None) -> None:
        """Note that a step is stalled or soon will be. `error` is the last one that the storage has caused, if any."""
        self._error = error or self._error
        self._is_check_due.set()

    async def run(self) -> None:
        """Check the storage on request, and log its outages, until cancelled."""
        await repeat_after("The check of the storage", self._check, self._is_check_due.wait)

    async def _check(self) -> None:
        """Ping the storage, and if it is away, log that until it is back.

        Meanwhile `explains_stalls` keeps the runners from logging their own stalls. It stays set for `STALLED_S`
        longer, so that they have time to continue.
        """
        try:
            while await self.is_away():
                self.explains_stalls = True
                await self._log_until_back()
                await asyncio.sleep(STALLED_S)
        finally:
            self.explains_stalls = False
            self._error = None
            self._is_check_due.clear()

    async def _log_until_back(self) -> None:
        """Log that the outage has begun, regularly that it goes on, and that it has ended."""
        outage = Outage()
        outage.note_failure(self._error, waited_s=STALLED_S - CHECK_AHEAD_S + PING_S)  # since the first step waits
        log.warning("The app waits for its storage, and continues when that is back: %s", self._error or NO_RESPONSE)
        while await self.is_away():
            if outage.note_failure(self._error):
                reason = self._error or NO_RESPONSE
                log.warning("The app still waits for its storage, after %.0f s: %s", outage.seconds, reason)
            await asyncio.sleep(CHECK_AGAIN_S)
        log.warning("The storage is back after about %.0f s, and the app continues.", outage.seconds)

    async def is_refusing(self) -> bool:
        """Return whether Redis is known to refuse records. Through a worker, only a send can find that out."""
        engine = self._get_engine()
        if not isinstance(engine, Engine):
            return False
        try:
            async with asyncio.timeout(PING_S):
                await engine.pressure.check()
                return engine.pressure.is_rejecting or bool(await engine.storage.rejections())
        except TimeoutError:
            return True

    async def is_away(self) -> bool:
        """Return whether the storage fails to respond. If the event loop was blocked, the last result stays."""
        engine = self._get_engine()
        began_s = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(PING_S):
                return not await engine.is_reachable()
        except TimeoutError:
            return self.explains_stalls or not engine.pauses.was_blocked_since(began_s)
