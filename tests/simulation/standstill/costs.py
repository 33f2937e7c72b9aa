"""Prints, as JSON, how many commands Redis runs for idle processes and for a scrape, also inside of scripts.

`PYTHONHASHSEED=0 python -m tests.simulation.standstill.costs`. Virtual time makes the numbers the same in each run.
"""

import asyncio
import json
import logging
import os
import time
from collections.abc import Awaitable
from typing import Any

from redbroker import RedBroker, Retry
from redbroker.cli.wiring import load_apis
from tests.simulation.limits.base_run import BaseRun, wait_until
from tests.simulation.limits.history import History
from tests.simulation.repeatable import make_repeatable
from tests.simulation.world import URL
from tests.system.faults.list_checker import CALM_S

SETTLE_S = 60.0
IDLE_S = 120.0
FAILURE_S = 40.0
PROCESSES = 2


class CostRun(BaseRun):
    """A service with a handler, a queue and a stream. It is measured after its start, and after a failure."""

    def __init__(self) -> None:
        super().__init__(History(), seed=0)
        self.costs: dict[str, int] = {}
        self._failure_ends_s = 0.0

    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        app = RedBroker(url, application_id="totals")
        orders = app.topic("orders", key=str, value=int, partitions=2)
        orders.subscribe(group="billing")(self._work)
        function = app.queue("mails", retry=Retry(attempts=None)).function(name="mail")(self._work)
        app.stream("orders").group_by_key().count(store="counts")
        return app, {"orders": orders, "mail": function}

    async def _work(self, order: int) -> None:
        if time.monotonic() < self._failure_ends_s:
            raise KeyError(order)

    async def _direct(self) -> None:
        for _ in range(PROCESSES):
            self._services.append(await self._start_service(through_worker=False))
        await asyncio.sleep(SETTLE_S)
        self.costs["idle"] = await self._count(asyncio.sleep(IDLE_S))

        self._failure_ends_s = time.monotonic() + FAILURE_S
        app, targets = self._declare(URL, "main")
        async with app.sending():
            await targets["orders"].send(1, key="ann")
            await targets["mail"].send(1)
        await asyncio.sleep(2 * FAILURE_S + CALM_S)
        self.costs["idle after a failure"] = await self._count(asyncio.sleep(IDLE_S))

        self._start_task(self._worker.process, self._worker.run(metrics_age_ms=0))
        await wait_until(lambda: self._worker.is_ready)
        await self._worker.scrape()  # the first one fills caches
        for service in self._services:
            service.process.is_paused = True
        await asyncio.sleep(0.1)
        self.costs["scrape"] = await self._count(self._worker.scrape())

    async def _count(self, work: Awaitable[object]) -> int:
        earlier_count = self._redis.command_count
        await work
        return self._redis.command_count - earlier_count


if __name__ == "__main__":
    load_apis()
    make_repeatable(0)
    logging.disable()
    run = CostRun()
    errors = run.run().errors
    print("\n".join(errors) or json.dumps(run.costs), flush=True)
    os._exit(bool(errors))
