"""Starts a runner again that has failed, in a program that continues without it, such as a web server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from redbroker.app.calls.handler import LATE_MAX
from redbroker.app.calls.runner import Runner
from redbroker.app.calls.threads import Threads
from redbroker.base.backoff import Backoff
from redbroker.base.earlier_names import logger_name
from redbroker.base.error_text import cause_of

log = logging.getLogger(logger_name("redbroker.app.app"))

PAUSE_S = 1.0
PAUSE_S_MAX = 60.0
LOOK_S = 0.5
WORKED_S = 1.0
JOINING = ("joining", "rebalancing")


class Restarts:
    """Has the `runner` that `make` has made last, and the `failure` of an earlier one until this one works."""

    def __init__(self, make: Callable[[], Runner]) -> None:
        self._make = make
        self.runner = make()
        self.failure: Exception | None = None

    async def run(self) -> None:
        """Run until cancelled. Raises if too many threads of the runners hang: each new one would add more."""
        task = asyncio.current_task()
        now_s = asyncio.get_running_loop().time
        backoff = Backoff(PAUSE_S, PAUSE_S_MAX)
        threads = list[Threads]()
        while True:
            began_s = now_s()
            watching = asyncio.create_task(self._forget_failure())
            try:
                return await self.runner.run()
            except Exception as error:
                threads = [each for each in (*threads, self.runner.threads) if each and each.late]
                if (task and task.cancelling()) or sum(each.late for each in threads) >= LATE_MAX:
                    raise
                if now_s() - began_s > PAUSE_S_MAX:
                    backoff.failures = 0
                self.failure, pause_s, message = error, backoff.next_s(), self.runner.failure_message
                log.exception("%s until the next start, in %g s: %s", message, pause_s, cause_of(error))
            finally:
                watching.cancel()
            await asyncio.sleep(pause_s)
            self.runner = self._make()

    async def _forget_failure(self) -> None:
        """Wait until the runner has joined, and has finished the records with which it began."""
        worked_s = 0.0
        while self.failure is not None:
            await asyncio.sleep(LOOK_S)
            health = self.runner.health()
            begins = health["state"] in JOINING or (health.get("in_flight") and not health["handled"])
            worked_s = 0.0 if begins or self.runner.is_stopping else worked_s + LOOK_S
            if worked_s > WORKED_S + health.get("oldest_s", 0.0):
                self.failure = None
