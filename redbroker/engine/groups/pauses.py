"""Notices when the event loop did not run, because a function blocked it or the process was stopped.

Meanwhile this process sends no heartbeats, and those of clients wait in the socket buffers. If heartbeats are missing,
log lines name the cause: the process, or Redis.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

CHECK_S = 0.25
NOTED_S = 0.35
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
        self._awake_s = self._loop.time()
        self._past: deque[tuple[float, float]] = deque(maxlen=PAUSES_MAX)  # the end and the length of each

    async def run(self) -> None:
        """Check regularly. Never returns."""
        self._awake_s = self._loop.time()
        while True:
            await asyncio.sleep(CHECK_S)
            self.check()

    def check(self) -> None:
        """Notice a pause that has just ended."""
        now_s = self._loop.time()
        paused_s = now_s - self._awake_s
        self._awake_s = now_s
        if paused_s > NOTED_S:
            self._past.append((now_s, paused_s))
        if paused_s > LONG_S:
            self.on_long_pause(paused_s)

    def reason(self, silent_s: float, fix: str) -> str:
        """Why the server has received nothing for so long. `fix`: what helps if the loop was blocked."""
        self.check()
        since_s = self._awake_s - silent_s
        blocked_s = sum(min(length_s, end_s - since_s) for end_s, length_s in self._past if end_s > since_s)
        if 2 * blocked_s >= silent_s:
            return f"the event loop was blocked for {blocked_s:.1f} s. Fix: {fix}"
        return f"{self._server} did not respond"
