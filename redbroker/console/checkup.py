"""Runs the checks of `redbroker doctor` while the overview is open: once a minute, and when the cluster changes.

They take seconds if a server hangs, so pages hardly wait for them. A result belongs to the problems that the overview
saw when the checks began. So a page never shows findings from before a fault, or from before its repair.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.operations.doctor.exposure import check_settings
from redbroker.operations.doctor.findings import Finding, examine

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

RENEW_S = 60.0
VALID_S = 90.0
"""After the first time, the checks run again. After the second, their result is not shown any more."""
PAUSE_S = 1.0


class Checkup:
    """The newest findings. `run` reads them after a page has asked for them."""

    def __init__(self, settings: Settings, now_s: Callable[[], float] = time.monotonic) -> None:
        self._settings = settings
        self._now_s = now_s
        self._wanted = asyncio.Event()
        self._ended = asyncio.Event()
        self._asked: object = None
        self._state: object = None
        self._found: list[Finding] | str = []
        self._checked_s = -math.inf

    async def newest(self, state: object, wait_s: float) -> list[Finding] | str | None:
        """Return the findings for this state of the cluster, risks first; or why the checks have failed.

        None: they have not ended within `wait_s`.
        """
        if not self._is_for(state, RENEW_S):
            self._asked = state
            self._wanted.set()
        if not self._is_for(state, VALID_S):
            with contextlib.suppress(TimeoutError):
                async with timeout(wait_s):
                    await self._ended.wait()
        return self._found if self._is_for(state, VALID_S) else None

    async def run(self) -> None:
        """Check whenever a page needs it. Never returns."""
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            if self._is_for(state := self._asked, RENEW_S):  # a page has asked while the last checks ran
                continue
            self._found = await self._check()
            self._state, self._checked_s = state, self._now_s()
            self._ended.set()
            self._ended = asyncio.Event()
            await asyncio.sleep(PAUSE_S)

    def _is_for(self, state: object, within_s: float) -> bool:
        return state == self._state and self._now_s() - self._checked_s < within_s

    async def _check(self) -> list[Finding] | str:
        try:
            # Without this setting, the console usually has no credentials for the bucket either.
            _, found = await examine(self._settings, uses_bucket=bool(self._settings.tier_url))
            return sorted([*found, *check_settings(self._settings)], key=lambda finding: finding.level != "risk")
        except KafkaError as error:
            return error.message
        except Exception:
            log.exception("The settings could not be checked.")
            return "The log of the console has the reason."
