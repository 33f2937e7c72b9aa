"""When the rounds of the janitor are due. They come sooner while memory is short."""

import asyncio
import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.background import wait_for_event

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.metadata.configs import Configs
    from redbroker.settings.config import Settings

BACKOFF_MS_MIN = 20
"""Kafka allows a log.cleaner.backoff.ms of 0, which would keep Redis busy."""
SPEEDUP = 10
"""If memory is short, retention runs this many times faster."""
SHORT_INTERVAL_S = 1.0
"""If memory is short, the longest time between two rounds."""


class Intervals:
    """The present intervals of one process. A new rule of the cluster can change them."""

    def __init__(self, settings: Settings, configs: Configs, pressure: Pressure) -> None:
        self._settings = settings
        self._configs = configs
        self._pressure = pressure

    def get_compaction_ms(self) -> int:
        """Return the interval between checks for compaction: log.cleaner.backoff.ms if set, or the setting."""
        backoff_ms = self._configs.broker.get("log.cleaner.backoff.ms", self._settings.compaction_check_ms)
        return max(BACKOFF_MS_MIN, int(backoff_ms))

    @property
    def step_s(self) -> float:
        """How often a process decides whether it maintains: at least as often as any round or renewal can be due."""
        settings = self._settings
        shortest_ms = min(
            settings.retention_check_ms,
            settings.retention_bytes_check_ms,
            self.get_compaction_ms(),
            settings.janitor_lease_ms / 4,
        )
        return min(SHORT_INTERVAL_S, shortest_ms / 1000)

    async def wait(self, interval_ms: Callable[[], int], since_s: float, wake_up: asyncio.Event | None = None) -> None:
        """Wait until about one interval after `since_s`, or until `wake_up` is set. If memory is short, wait less.

        The interval is read again every `metadata_refresh_ms`, because a config of the cluster can change it.
        """
        now = asyncio.get_running_loop().time
        jitter = random.uniform(0.8, 1.2)
        if self._pressure.is_memory_short:
            interval_s = interval_ms() / 1000 * jitter
            await asyncio.sleep(min(interval_s / SPEEDUP, SHORT_INTERVAL_S))
            return
        wake_up = wake_up or asyncio.Event()
        while not wake_up.is_set():
            left_s = since_s + interval_ms() / 1000 * jitter - now()
            if left_s <= 0:
                return
            await wait_for_event(wake_up, min(left_s, self._settings.metadata_refresh_ms / 1000))
