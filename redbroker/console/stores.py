"""Measures the stores of stream applications for their pages, in the background and one application at a time.

With many tasks or windows that takes seconds. So pages hardly wait, and a result is kept much longer than it took.
"""

import asyncio
import logging
import time
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.applications import StoreRow
from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.features.streams.admin.overviews import OUTBOX, measure_stores

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.state.description import Application


log = logging.getLogger(__name__)

WAIT_S = 1.0
VALIDITY_FACTOR = 20
"""A measurement is valid for this multiple of the time that it took."""
APPLICATIONS_MAX = 100


class Measurement(NamedTuple):
    """The sizes of the state stores of a stream application, measured at `time_s`.

    `rows` has the size of each store by its name, and is None if Redis has refused the measurement. Both times are
    seconds since 1970.
    """

    application: Application
    rows: dict[str, StoreRow] | None
    time_s: float
    valid_until_s: float


class StoreSizes:
    """Measures the state stores of stream applications in the background, and caches the newest result of each."""

    def __init__(self) -> None:
        self._newest: dict[str, Measurement] = {}
        self._running = TaskSet()
        self._lock = asyncio.Lock()

    async def load(self, engine: Engine, application: Application) -> Measurement | None:
        """Return the newest sizes, or None if the first measurement of this topology has not ended.

        If they are missing or outdated, start a measurement unless one runs, and wait up to `WAIT_S` for it.
        """
        name = application.id
        newest = self._newest.get(name)
        if newest is None or newest.application != application or newest.valid_until_s < time.time():
            # The task of a running measurement is named after its application.
            measuring = next((task for task in self._running if task.get_name() == name), None)
            if measuring is None:
                measuring = self._running.start(self._measure(engine, application))
                measuring.set_name(name)
            await asyncio.wait({measuring}, timeout=WAIT_S)
            newest = self._newest.get(name)
        return newest if newest and newest.application == application else None

    async def _measure(self, engine: Engine, application: Application) -> None:
        """Measure the stores, and keep the result. Beyond `APPLICATIONS_MAX`, forget the oldest result."""
        async with self._lock:
            began_s = time.time()
            rows = None
            try:
                all_rows = await measure_stores(engine, application)
                rows = {row["store"]: row for row in all_rows if row["store"] != OUTBOX}
            except KafkaError as error:  # some managed services forbid MEMORY USAGE
                log.info("The stores of %s could not be measured: %s", application.id, error)
            # The longer a measurement takes, the longer it is kept, so that measuring causes little load.
            valid_until_s = began_s + (time.time() - began_s) * VALIDITY_FACTOR
            self._newest[application.id] = Measurement(application, rows, began_s, valid_until_s)
            if len(self._newest) > APPLICATIONS_MAX:
                oldest_name = min(self._newest, key=lambda name: self._newest[name].time_s)
                del self._newest[oldest_name]
