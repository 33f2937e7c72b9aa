"""A simulated Redis, a worker and services that run jobs, and the faults that hit them."""

import asyncio
import contextlib
import itertools
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from redbroker import KafkaError, RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.simulation.limits.history import Fault, History
from tests.simulation.limits.program import DrawnFault
from tests.simulation.limits.worker import WORKER, WORKER_URL, Worker
from tests.simulation.network import Network
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, Redis
from tests.simulation.world import URL
from tests.support.apps import instance_of
from tests.system.faults.list_checker import CALM_S, build_listing

LOOK_INTERVAL_S = 0.5
LIST_INTERVAL_S = 13.0


@dataclass
class Service:
    """A process that runs jobs."""

    process: Process
    through_worker: bool
    has_started: bool = False
    is_stopping: bool = False


class BaseRun(ABC):
    """One run. Its processes are never cleaned up, so it needs a process of its own."""

    def __init__(self, history: History, seed: int) -> None:
        self.history = history
        self._machine = Machine()
        self._redis = Redis(has_replica=False)
        self.network = Network(self._machine, Random(f"network {seed}"), {MASTER: self._redis})
        self._worker = Worker(self._create_process(WORKER))
        self._services: list[Service] = []
        self._service_numbers = itertools.count()
        self._cut_process: Process | None = None

    def run(self) -> History:
        """Run the program, and return what its users have seen."""
        try:
            self._machine.run(self._create_process("main").create_task(self._direct()))
        except Exception as error:
            error.add_note(f"errors of processes: {self.history.errors}")
            raise
        return self.history

    @abstractmethod
    async def _direct(self) -> None:
        """Do what the users do, from the beginning of the run to its end."""

    @abstractmethod
    def _declare(self, url: str, process: str) -> tuple[RedBroker, dict[str, Any]]:
        """Return the app of a process, and its job functions by name."""

    # --- processes -----------------------------------------------------------------------------------------------

    def _create_process(self, name: str) -> Process:
        process = Process(self._machine, name)
        process.connect = self._connect
        process.set_exception_handler(lambda _, context: self.history.errors.append(f"{name}: {context}"))
        return process

    async def _connect(self, process: Process, factory: Callable[[], Any], host: str) -> Any:
        if process is self._cut_process:
            raise ConnectionRefusedError(111, "Connection refused")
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
        self.history.starts_s.append(time.monotonic())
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

    async def _start_servers(self, routes: tuple[bool, ...]) -> None:
        """Start the worker, and a service for each route, which says whether it connects through the worker."""
        self._start_task(self._worker.process, self._worker.run())
        await wait_until(lambda: self._worker.is_ready)
        for through_worker in routes:
            self._services.append(await self._start_service(through_worker))

    # --- the list of problems ------------------------------------------------------------------------------------

    def _watch_list(self, since_s: float) -> None:
        """Read the list of problems from this time until the end of the run."""

        async def watch() -> None:
            await asyncio.sleep(since_s - time.monotonic())
            while True:
                if not self._redis.is_down:
                    with contextlib.suppress(KafkaError):  # Redis has gone down meanwhile
                        await self._read_list()
                await asyncio.sleep(LIST_INTERVAL_S)

        self._start_task(self._create_process("operator"), watch())

    async def _read_list_when_calm(self) -> None:
        """Read the list of problems when it must have forgotten all work that is done now."""
        await asyncio.sleep(CALM_S + 1)
        await self._read_list()

    async def _read_list(self) -> None:
        """Add the list of problems to the history. Like a command, this remembers nothing of an earlier look."""
        async with open_engine(Settings(storage_url=URL, replicas=0)) as engine:
            cluster = OverRedis(engine, ADMIN_EXTENSIONS)
            await cluster.reload_topics()
            service_map = await cluster.load_report(catalog.ALL_SERVICES)
            self.history.listings.append(build_listing(time.monotonic(), service_map["problems"]))

    # --- faults --------------------------------------------------------------------------------------------------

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

    async def _cut_off(self, process: Process, duration_s: float) -> None:
        """Reset the connections of a process to Redis, and refuse new ones for a while."""
        self._cut_process = process
        for link in list(self.network.links):
            if link.process is process:
                link.reset()
        await asyncio.sleep(duration_s)
        self._cut_process = None

    async def _stop_redis(self, duration_s: float) -> None:
        """Reset all connections to Redis, and refuse new ones for a while. No data is lost."""
        self._redis.is_down = True
        self.network.reset(self._redis)
        await asyncio.sleep(duration_s)
        self._redis.is_down = False


async def wait_until(condition: Callable[[], bool]) -> None:
    """Wait for something in another process. Raises TimeoutError after a virtual minute."""
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
