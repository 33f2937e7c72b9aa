"""The option `formerly=` of a subscription: waits for the old name, takes over its work, and keeps it reserved."""

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator

from redbroker.app.handlers.start.takeover import POLL_S, Takeover
from redbroker.base.errors import KafkaError

log = logging.getLogger(__name__)

LONG_WAIT_S = 900.0
"""No deploy takes so long, so a longer wait is logged as a warning."""


class FormerName:
    """Lets one run of a subscription wait until it has taken over the work of its old name."""

    def __init__(self, takeover: Takeover) -> None:
        self._takeover = takeover
        self.reservation = takeover.reservation
        self.waits_for: str | None = f"it takes over the work of its former name {takeover.old_name!r}"
        """Why the subscription has not begun. It is None from the moment when the work is taken over."""

    @property
    def error(self) -> KafkaError | None:
        """The error that keeps the subscription waiting. It is None if it only waits for the old name to stop."""
        return None if self.waits_for is None else self._takeover.last_error

    @contextlib.asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        """Wait until the work of the old name is taken over. During the block, that name gets no records."""
        try:
            await self._wait_and_take_over()
            yield
        finally:
            # Let the old name read again. If the takeover was interrupted, its last request may have blocked that name.
            was_interrupted = self.waits_for is not None
            if was_interrupted or self.reservation.was_taken:
                await self.reservation.release()

    async def _wait_and_take_over(self) -> None:
        """Try to take over the offsets and retries of the group's old name, until that succeeds.

        Until then, `waits_for` has the reason. It is logged at once, and as a warning after `LONG_WAIT_S`.
        """
        takeover = self._takeover
        now_s = asyncio.get_running_loop().time
        warning_due_s = now_s() + LONG_WAIT_S
        is_new_rename = not await takeover.is_rename_stored()  # so that not each later start logs the success
        self.waits_for = await takeover.attempt(always_logs=is_new_rename)
        if self.waits_for is not None:
            log.info("%s waits: %s", takeover.name, self.waits_for)
        while self.waits_for is not None:
            if now_s() > warning_due_s:
                log.warning("%s has waited for %g minutes: %s", takeover.name, LONG_WAIT_S / 60, self.waits_for)
                warning_due_s = math.inf
            await asyncio.sleep(POLL_S)
            self.waits_for = await takeover.attempt(always_logs=True)
