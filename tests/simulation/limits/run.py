"""Runs a program with the real SDK, worker and scripts, and writes down what its users see."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker import Connection, Job, RedBroker, Retry
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.features.jobs.admin import queue_catalog
from tests.simulation.limits.base_run import LOOK_INTERVAL_S, BaseRun
from tests.simulation.limits.history import Call, History, Status
from tests.simulation.limits.program import BACKOFF_S, LOCK_S, DrawnJob, Program
from tests.simulation.world import URL
from tests.system.faults.queue_clients import OnPurpose

QUEUE = "limited"
ATTEMPTS = 10
"""More than the failures of a job and all faults together, so no job becomes a dead letter."""
QUIET_S_MAX = 10 * LOCK_S
"""A run ends if no job has begun for so long."""


class Run(BaseRun):
    """One run, which lasts until the queue is empty, or nothing happens any more."""

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__(History(), seed)
        self._program = program
        self._sent_jobs: dict[int, Any] = {}

    async def _direct(self) -> None:
        await self._start_servers(self._program.through_worker)
        app, functions = self._declare(URL, "main")
        async with app.sending(), Connection(URL) as connection:
            async with asyncio.TaskGroup() as tasks:
                work = [tasks.create_task(self._send(job, functions[job.function])) for job in self._program.jobs]
                work.append(tasks.create_task(self._cause_faults()))
                await self._watch(OverRedis(connection.engine, ADMIN_EXTENSIONS), work)
            self.history.ended_s = time.monotonic()
            for number in self._sent_jobs:
                await self._note_status(number)

    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        """Return the app of a process, and its job functions by name."""
        program = self._program

        async def work(job: Job, number: int) -> int:
            drawn_job = program.jobs[number]
            call = Call(number, drawn_job.function, process, job.attempt, began_s=time.monotonic())
            self.history.calls.append(call)
            try:
                await asyncio.sleep(drawn_job.duration_s)
            except asyncio.CancelledError:
                call.outcome = "cancelled"
                raise
            finally:
                call.ended_s = time.monotonic()
            if job.attempt <= drawn_job.failures:
                call.outcome = "raised"
                raise OnPurpose
            call.outcome = "returned"
            return job.attempt

        app = RedBroker(url)
        queue = app.queue(
            QUEUE,
            lock=LOCK_S,
            retry=Retry(attempts=ATTEMPTS, backoff="fixed", backoff_s=BACKOFF_S),
            partitions=program.partitions,
            priorities=program.has_priorities,
            concurrency=program.concurrency,
            drain_s=1,
            rate=program.queue_limit.rate,
            max_running=program.queue_limit.max_running,
            max_running_per_key=program.queue_limit.max_running_per_key,
        )
        functions = {}
        for name, limit in program.function_limits.items():
            has_result = name in program.functions_with_result
            declare = queue.function(
                name=name,
                result=has_result,
                rate=limit.rate,
                max_running=limit.max_running,
                max_running_per_key=limit.max_running_per_key,
            )
            functions[name] = declare(work)
        return app, functions

    async def _cause_faults(self) -> None:
        for drawn_fault in self._program.faults:
            await asyncio.sleep(drawn_fault.after_s)
            await self._cause(drawn_fault)

    # --- users ---------------------------------------------------------------------------------------------------

    async def _send(self, job: DrawnJob, function: Any) -> None:
        await asyncio.sleep(job.send_s)
        sender = function.options(priority=job.priority, key=job.key, delay=job.delay_s, unique=job.unique)
        self.history.send_began_s[job.number] = time.monotonic()
        sent = await sender.send(job.number)
        self.history.sent_s[job.number] = time.monotonic()
        if job.function in self._program.functions_with_result:
            self._sent_jobs[job.number] = sent
        if job.cancel_after_s is not None:
            await asyncio.sleep(job.cancel_after_s)
            if await self._repeat_during_restart(sent.cancel):
                self.history.cancelled_s[job.number] = time.monotonic()
            await self._note_status(job.number)

    async def _watch(self, cluster: OverRedis, work: list[asyncio.Task[None]]) -> None:
        """Write down the row of the queue, and the status of the jobs that a fault has hit, until the run is over."""
        history = self.history
        began_s = time.monotonic()
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            [row] = await self._repeat_during_restart(lambda: cluster.load_report(queue_catalog.ALL_QUEUES))
            history.rows.append((time.monotonic(), dict(row)))
            for number in self._list_disturbed_jobs():
                await self._note_status(number)
            is_empty = not (row["waiting"] or row["running"] or row["retrying"] or row["delayed"])
            last_start_s = history.calls[-1].began_s if history.calls else began_s
            is_stuck = time.monotonic() > last_start_s + QUIET_S_MAX
            if (is_empty or is_stuck) and all(task.done() for task in work):
                return

    def _list_disturbed_jobs(self) -> list[int]:
        """Return the jobs with a result that ran in a process when a recent fault began."""
        numbers = set()
        for fault in self.history.faults:
            if time.monotonic() < fault.ended_s + LOCK_S:
                for call in self.history.calls:
                    if fault.hits(call.process) and call.began_s <= fault.began_s <= call.ended_s + 0.1:
                        numbers.add(call.job)
        return sorted(numbers & self._sent_jobs.keys())

    async def _repeat_during_restart(self, call: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of a user's call. Raises its KafkaError, unless a restart of Redis explains that."""
        while True:
            try:
                return await call()
            except KafkaError:
                restart_ends_s = [fault.ended_s for fault in self.history.faults if fault.kind == "restart"]
                if time.monotonic() > max(restart_ends_s, default=-math.inf) + LOCK_S:
                    raise
            await asyncio.sleep(LOOK_INTERVAL_S)

    async def _note_status(self, number: int) -> None:
        status = await self._repeat_during_restart(self._sent_jobs[number].status)
        self.history.statuses.append(Status(number, status.state, status.attempt, status.result))
