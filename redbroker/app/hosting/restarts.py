"""Starts a runner again that has failed, in a program that continues without it, such as a web server.

No error of a record gets here. A runner fails if it cannot read or commit, for example without a permission.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import LATE_CALLS_MAX
from redbroker.app.calls.threads import Threads
from redbroker.app.hosting.stalls import OBSERVE_S, StallWatch
from redbroker.app.hosting.storage_outage import StorageOutage
from redbroker.base.background import start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.error_text import LoggedTracebacks, format_error
from redbroker.base.progress import RERUN_CAUSES, DueStep, RerunCause
from redbroker.base.tracebacks import release_frames
from redbroker.base.troubles import Troubles

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner

log = logging.getLogger(__name__)

BACKOFF_S = 1.0
BACKOFF_S_MAX = 60.0
HEALTH_POLL_S = 0.5
WORKED_S = 1.0
JOINING = ("joining", "rebalancing")
POSITIONS_S = 1.0
"""A stop waits up to so long for runners that have just begun to find their first positions."""
POSITIONS_POLL_S = 0.01


class StartAgainError(Exception):
    """Ends a runner that a new one must replace at once. That is no failure, and is not logged."""


class RestartableRunner:
    """Holds the current `runner`, and the `failure` of an earlier one until the current one works.

    `watch` and the counts of reruns continue across restarts.
    """

    def __init__(self, make_runner: Callable[[], Runner], storage_outage: StorageOutage, troubles: Troubles) -> None:
        self._make_runner = make_runner
        self.runner = make_runner()
        self.failure: Exception | None = None
        self.watch = StallWatch(
            self.runner.name, self._list_due_steps, storage_outage, troubles, self.runner.find_owner
        )
        self._earlier_reruns = Counter[RerunCause]()
        self._hanging_pools = list[Threads]()

    def health(self) -> dict[str, Any]:
        """Return the health of the runner, with its stalls, its reruns, and the timed-out calls that still run.

        While it is stalled or has failed, its lag is unknown, and is never reported as 0. Nor is it 0 while work
        waits for an outage, even if all of that work has been fetched.
        """
        health = self.runner.health()
        stalls = self.watch.stalls
        waits_s = [stall.seconds for stall in stalls]
        if outage := health.get("outage"):
            waits_s.append(outage["seconds"])
        if waits_s or self.failure is not None:
            count_key, age_key = self.runner.lag_keys
            health[count_key] = max(health[count_key], 1)
            health[age_key] = max(health[age_key], max(waits_s, default=OBSERVE_S))
        reruns = self._earlier_reruns + self.runner.count_reruns()
        health["stalls"] = [stall._asdict() for stall in stalls]
        health["reruns"] = {cause: reruns[cause] for cause in RERUN_CAUSES}
        if self.runner.threads is not None:
            health["timed_out_calls"] = []
            for pool in dict.fromkeys([*self._hanging_pools, self.runner.threads]):
                health["timed_out_calls"] += pool.timed_out_calls.describe()
        return health

    def _list_due_steps(self) -> list[DueStep]:
        """Return the steps that should advance now, for the watch for stalls. After a failure, `run` is one."""
        due_steps = self.runner.list_due_steps()
        if self.failure is not None:  # without its message, which can contain the values of a record
            due_steps.append(DueStep("run", partition=None, reason=f"it has failed with {type(self.failure).__name__}"))
        elif self.runner.is_stopping:
            due_steps.append(DueStep("run", partition=None, reason="it stops after a failure"))
        return due_steps

    async def run_until_failure(self) -> None:
        """Run the runner until cancelled, and replace it whenever it asks for that. Raises its failure."""
        task = asyncio.current_task()
        while True:
            try:
                return await self.runner.run()
            except StartAgainError:
                if task is not None and task.cancelling():  # the app stops anyway
                    raise asyncio.CancelledError from None
            self._replace_runner()

    async def run(self) -> None:
        """Run the runner until cancelled. If it fails, log that, and replace it by a new one after a backoff.

        Raises its error if too many threads of the failed runners hang: each new runner would add more.
        """
        task = asyncio.current_task()
        now_s = asyncio.get_running_loop().time
        backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX)
        tracebacks = LoggedTracebacks()
        while True:
            began_s = now_s()
            watching = start_own_task(self._clear_failure_when_working())
            try:
                return await self.run_until_failure()
            except Exception as error:
                # Keep the thread pools of failed runners that still have calls running past their time limit.
                self._hanging_pools = [
                    pool for pool in (*self._hanging_pools, self.runner.threads) if pool and pool.late_call_count
                ]
                is_cancelled = task is not None and task.cancelling()
                if is_cancelled or sum(pool.late_call_count for pool in self._hanging_pools) >= LATE_CALLS_MAX:
                    raise
                if now_s() - began_s > BACKOFF_S_MAX:  # it has worked for long, so begin with a short delay again
                    backoff.failures = 0
                self.failure = error
                delay_s = backoff.next_delay_s()
                message = self.runner.failure_message
                exc_info = tracebacks.share(error, "an earlier failure")
                log.error(
                    "%s until the next start, in %g s: %s", message, delay_s, format_error(error), exc_info=exc_info
                )
                release_frames(error)
            finally:
                watching.cancel()
            await asyncio.sleep(delay_s)
            self._replace_runner()

    def _replace_runner(self) -> None:
        self._earlier_reruns += self.runner.count_reruns()
        self._earlier_reruns["restart"] += 1
        next_runner = self._make_runner()
        next_runner.take_over(self.runner)
        self.runner = next_runner

    async def _clear_failure_when_working(self) -> None:
        """Set `failure` to None once the runner has been in its group for `WORKED_S` without failing again."""
        worked_s = 0.0
        while self.failure is not None:
            await asyncio.sleep(HEALTH_POLL_S)
            if self.runner.health()["state"] in JOINING or self.runner.is_stopping:
                worked_s = 0.0
            else:
                worked_s += HEALTH_POLL_S
            if worked_s > WORKED_S:
                self.failure = None


async def wait_for_positions(restartables: Collection[RestartableRunner]) -> None:
    """Wait up to `POSITIONS_S` until each runner knows where it begins, so that its stop can commit that."""
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + POSITIONS_S
    while now_s() < deadline_s:
        if not any(restartable.runner.needs_positions for restartable in restartables):
            return
        await asyncio.sleep(POSITIONS_POLL_S)
