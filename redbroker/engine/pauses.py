"""Notices when the event loop did not run, because a function blocked it or the process was stopped.

Meanwhile this process sends no heartbeats, and those of clients wait in the socket buffers. If heartbeats are missing,
log lines name the cause: the process, or Redis.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable

from redbroker.base.periodic import repeat

CHECK_S = 0.25
PAUSE_S_MIN = 0.35
"""A longer time between two checks is a pause."""
LONG_S = 1.0
"""After such a pause, heartbeats may be waiting in the socket buffers."""
PAUSES_MAX = 100
"""How many pauses are remembered."""


class Pauses:
    """The last pauses of this process. `on_long_pause` is called with the length of each long one."""

    def __init__(self, server: str = "Redis") -> None:
        self._server = server
        self.on_long_pause: Callable[[float], None] = lambda seconds: None
        self._loop = asyncio.get_running_loop()
        self._last_check_s = self._loop.time()
        self._long_pause_end_s = -math.inf
        self._recent_pauses: deque[tuple[float, float]] = deque(maxlen=PAUSES_MAX)  # the end and the length of each

    async def run(self) -> None:
        """Look for a pause every `CHECK_S`. Never returns."""
        self._last_check_s = self._loop.time()
        await repeat("The check for pauses", self.check, CHECK_S)

    def check(self) -> None:
        """Record a pause of the event loop if the last check was too long ago. Call `on_long_pause` for a long one."""
        now_s = self._loop.time()
        paused_s = now_s - self._last_check_s
        self._last_check_s = now_s
        if paused_s > PAUSE_S_MIN:
            self._recent_pauses.append((now_s, paused_s))
        if paused_s > LONG_S:
            self._long_pause_end_s = now_s
            self.on_long_pause(paused_s)

    def was_blocked_since(self, time_s: float) -> bool:
        """Return whether a long pause has ended after this time of the event loop, or ends just now."""
        return self._long_pause_end_s > time_s or self._loop.time() - self._last_check_s > LONG_S

    def explain_silence(self, silent_s: float, fix: str) -> str:
        """Return a phrase that explains why the server has received nothing for `silent_s` seconds.

        If the event loop was blocked for at least half of that time, the phrase says so and ends with `fix`. Otherwise
        it blames the server.
        """
        if self.was_mostly_blocked(silent_s):
            return f"the event loop was blocked for {self._measure_blocked_s(silent_s):.1f} s. Fix: {fix}"
        return f"{self._server} did not respond"

    def was_mostly_blocked(self, silent_s: float) -> bool:
        """Return whether the event loop was blocked for at least half of the last `silent_s` seconds."""
        self.check()
        return 2 * self._measure_blocked_s(silent_s) >= silent_s

    def _measure_blocked_s(self, period_s: float) -> float:
        """Add up the pauses, as far as they fall into the `period_s` seconds before the last check."""
        since_s = self._last_check_s - period_s
        return sum(min(length_s, end_s - since_s) for end_s, length_s in self._recent_pauses if end_s > since_s)
