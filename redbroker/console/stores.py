"""Measures the stores of stream applications for their pages, in the background and one application at a time.

With many tasks or windows that takes seconds. So pages hardly wait, and a result is kept much longer than it took.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports.memory import OUTBOX, StoreRow, measure_stores
from redbroker.base.background import Tasks
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.streams.description import Application


log = logging.getLogger(__name__)

WAIT_S = 1.0
KEPT_TIMES = 20
APPLICATIONS_MAX = 100


class Measured(NamedTuple):
    """The rows of `measure_stores` by store; None if Redis has refused. The times are seconds since 1970."""

    of: Application
    rows: dict[str, StoreRow] | None
    time_s: float
    until_s: float


class StoreSizes:
    """The newest sizes of each application."""

    def __init__(self) -> None:
        self._newest: dict[str, Measured] = {}
        self._running = Tasks()
        self._turn = asyncio.Lock()

    async def of(self, engine: Engine, application: Application) -> Measured | None:
        """Return the newest sizes, or None if the first measurement has not ended."""
        name = application.id
        if (found := self._newest.get(name)) is None or found.of != application or found.until_s < time.time():
            running = next((each for each in self._running if each.get_name() == name), None)
            running = running or self._running.start(self._measure(engine, application))
            running.set_name(name)
            await asyncio.wait({running}, timeout=WAIT_S)
        return found if (found := self._newest.get(name)) and found.of == application else None

    async def _measure(self, engine: Engine, application: Application) -> None:
        async with self._turn:
            began_s = time.time()
            rows = None
            try:
                rows = {
                    row["store"]: row for row in await measure_stores(engine, application) if row["store"] != OUTBOX
                }
            except KafkaError as error:  # some managed services forbid MEMORY USAGE
                log.info("The stores of %s could not be measured: %s", application.id, error)
            until_s = began_s + (time.time() - began_s) * KEPT_TIMES
            self._newest[application.id] = Measured(application, rows, began_s, until_s)
            if len(self._newest) > APPLICATIONS_MAX:
                del self._newest[min(self._newest, key=lambda name: self._newest[name].time_s)]
