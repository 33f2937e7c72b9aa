"""Runs a program with the real SDK, worker and scripts, and writes down what its users see."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from redbroker import Connection, Job, RedBroker, Retry
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import catalog
from redbroker.base.errors import KafkaError
from tests.simulation.limits.history import Call, Fault, History, Status
from tests.simulation.limits.program import BACKOFF_S, LOCK_S, DrawnFault, DrawnJob, Program
from tests.simulation.limits.worker import WORKER, WORKER_URL, Worker
from tests.simulation.network import Network
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, Redis
from tests.simulation.world import URL
from tests.support.apps import instance_of
from tests.system.faults.queue_clients import OnPurpose

QUEUE = "limited"
ATTEMPTS = 10
"""More than the failures of a job and all faults together, so no job becomes a dead letter."""
LOOK_INTERVAL_S = 0.5
QUIET_S_MAX = 10 * LOCK_S
"""A run ends if no job has begun for so long."""


@dataclass
class Service:
    """A process that runs jobs."""

    process: Process
    through_worker: bool
    has_started: bool = False
    is_stopping: bool = False


class Run:
    """One run. Its processes are never cleaned up, so it needs a process of its own."""

    def __init__(self, program: Program, seed: int) -> None:
        self.history = History()
        self._program = program
        self._machine = Machine()
        self._redis = Redis(has_replica=False)
        self.network = Network(self._machine, Random(f"network {seed}"), {MASTER: self._redis})
        self._worker = Worker(self._create_process(WORKER))
        self._services: list[Service] = []
        self._service_numbers = itertools.count()
        self._sent_jobs: dict[int, Any] = {}

    def run(self) -> History:
        """Run the program until the queue is empty, or nothing happens any more."""
        try:
            self._machine.run(self._create_process("main").create_task(self._direct()))
        except Exception as error:
            error.add_note(f"errors of processes: {self.history.errors}")
            raise
        return self.history

    async def _direct(self) -> None:
        self._start_task(self._worker.process, self._worker.run())
        await wait_until(lambda: self._worker.is_ready)
        for through_worker in self._program.through_worker:
            self._services.append(await self._start_service(through_worker))
        app, functions = self._declare(URL, "main")
        async with app.sending(), Connection(URL) as connection:
            async with asyncio.TaskGroup() as tasks:
                work = [tasks.create_task(self._send(job, functions[job.function])) for job in self._program.jobs]
                work.append(tasks.create_task(self._cause_faults()))
                await self._watch(OverRedis(connection.engine), work)
            self.history.ended_s = time.monotonic()
            for number in self._sent_jobs:
                await self._note_status(number)

    # --- processes -----------------------------------------------------------------------------------------------

    def _create_process(self, name: str) -> Process:
        process = Process(self._machine, name)
        process.connect = self._connect
        process.set_exception_handler(lambda _, context: self.history.errors.append(f"{name}: {context}"))
        return process

    async def _connect(self, process: Process, factory: Callable[[], Any], host: str) -> Any:
        if host == WORKER:
            return self._worker.connect(process, factory)
        return await self.network.connect(process, factory, host)

    def _start_task(self, process: Process, work: Any) -> None:
        async def note_errors() -> None:
            try:
                await work
            except Exception as error:
                self.history.errors.append(f"{process.name}: {error!r}")

        self._machine.remains.append(process.create_task(note_errors()))

    async def _start_service(self, through_worker: bool) -> Service:
        route = "kafka" if through_worker else "redis"
        service = Service(self._create_process(f"{route}-{next(self._service_numbers)}"), through_worker)
        self._start_task(service.process, self._serve(service))
        await wait_until(lambda: service.has_started)
        return service

    async def _serve(self, service: Service) -> None:
        app, _ = self._declare(WORKER_URL if service.through_worker else URL, service.process.name)
        async with app:
            service.has_started = True
            while not service.is_stopping:
                await asyncio.sleep(LOOK_INTERVAL_S)
                if failure := instance_of(app).failure:
                    raise failure
        service.process.kill()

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

    # --- faults --------------------------------------------------------------------------------------------------

    async def _cause_faults(self) -> None:
        for drawn_fault in self._program.faults:
            await asyncio.sleep(drawn_fault.after_s)
            await self._cause(drawn_fault)

    async def _cause(self, drawn_fault: DrawnFault) -> None:
        """Cause a fault at some `await` of a process, and return when it is repaired."""
        service = self._services[drawn_fault.process]
        process = service.process
        fault = Fault(drawn_fault.kind, process.name, began_s=math.inf, duration_s=drawn_fault.duration_s)

        def begin() -> None:
            fault.began_s = time.monotonic()
            self.history.faults.append(fault)
            if fault.kind == "kill":
                self._kill(process)
            elif fault.kind == "stall":
                process.is_paused = True
            elif fault.kind == "restart":
                self._redis.is_down = True
                self.network.reset(self._redis)
                self._redis.save()
            else:
                service.is_stopping = True

        process.after(drawn_fault.callbacks, begin)
        await wait_until(lambda: fault.began_s < math.inf)
        await asyncio.sleep(fault.duration_s)
        if fault.kind == "stall":
            process.is_paused = False
        elif fault.kind == "restart":
            self._redis.restart()
            self._redis.is_down = False
        else:
            await wait_until(lambda: process.is_dead)
            self._services[drawn_fault.process] = await self._start_service(service.through_worker)
        fault.ended_s = time.monotonic()

    def _kill(self, process: Process) -> None:
        process.kill()
        self._worker.disconnect(process)
        for link in list(self.network.links):
            if link.process is process:
                link.abort()
        for call in self.history.calls:
            if call.process == process.name:
                call.ended_s = min(call.ended_s, process.time())

    # --- users ---------------------------------------------------------------------------------------------------

    async def _send(self, job: DrawnJob, function: Any) -> None:
        await asyncio.sleep(job.send_s)
        sender = function.options(priority=job.priority, key=job.key, delay=job.delay_s, unique=job.unique)
        sent = await sender.send(job.number)
        self.history.sent_s[job.number] = time.monotonic()
        if job.function in self._program.functions_with_result:
            self._sent_jobs[job.number] = sent
        if job.cancel_after_s is not None:
            await asyncio.sleep(job.cancel_after_s)
            if await sent.cancel():
                self.history.cancelled_s[job.number] = time.monotonic()
            await self._note_status(job.number)

    async def _watch(self, cluster: OverRedis, work: list[asyncio.Task[None]]) -> None:
        """Write down the row of the queue, and the status of the jobs that a fault has hit, until the run is over."""
        history = self.history
        began_s = time.monotonic()
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            try:
                [row] = await cluster.load_report(catalog.ALL_QUEUES)
            except KafkaError:
                if any(
                    fault.kind == "restart" and time.monotonic() < fault.ended_s + LOCK_S for fault in history.faults
                ):
                    continue
                raise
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

    async def _note_status(self, number: int) -> None:
        status = await self._sent_jobs[number].status()
        self.history.statuses.append(Status(number, status.state, status.attempt, status.result))


async def wait_until(condition: Callable[[], bool]) -> None:
    """Wait for something in another process. Raises TimeoutError after a virtual minute."""
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
