"""All parts of one run: Redis, the clients in their processes, and the history that they write."""

import asyncio
import importlib
import logging
import re
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from random import Random
from typing import Any

import orjson

from redbroker.base.errors import KafkaError
from tests.simulation import job_clients
from tests.simulation.job_checker import JobChecker
from tests.simulation.network import Network
from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, PORT, Redis
from tests.support.virtual_time import WALL_S
from tests.system.faults.checker import Checker, Policy
from tests.system.faults.clients import KINDS
from tests.system.faults.history import History
from tests.system.faults.place import ON_PURPOSE, Place
from tests.system.faults.promise_checker import GIVEN_UP

URL = f"redis://{MASTER}:{PORT}"
RESTART_S = 1.0
OWN_KINDS = {
    "function-sends": job_clients.function_sends,
    "function-runs": job_clients.function_runs,
    "function-operates": job_clients.function_operates,
}


def function_of(kind: str) -> Callable[[Place], Coroutine[Any, Any, None]]:
    """What a client of this kind runs."""
    if kind in OWN_KINDS:
        return OWN_KINDS[kind]
    module, _, name = KINDS[kind].partition(".")
    return getattr(importlib.import_module(f"tests.system.faults.{module}"), name)


@dataclass
class Client:
    """One process of a client."""

    kind: str
    place: Place
    process: Process
    task: asyncio.Task[None]


class Lines(History):
    """The history of one process. The checkers get each line at once."""

    def __init__(self, world: World, by: str) -> None:
        self.by = by
        self._world = world

    def write(self, line: bytes) -> None:
        world = self._world
        operation = orjson.loads(line)
        world.lines.append(line)
        world.checker.add(operation)
        world.jobs.add(operation)
        if operation["type"] == "ok" and operation["f"] not in ("open", "close"):
            world.succeeded[self.by] = operation["at"]


class World(logging.Handler):
    """The parts. It also receives what processes log."""

    def __init__(self, seed: int, masters: dict[str, Redis]) -> None:
        super().__init__(logging.WARNING)
        self.machine = Machine()
        self.network = Network(self.machine, Random(f"network {seed}"), masters)
        self.checker = Checker((), Policy())
        self.verdict = self.checker.verdict
        self.jobs = JobChecker(self.verdict)
        self.lines: list[bytes] = []
        self.clients: list[Client] = []
        self.succeeded: dict[str, float] = {}
        """When each client last had a success."""
        self._numbers = Counter[str]()
        self.wall_s = WALL_S
        self.main = self.process("main")
        self.network.on_acquire = self._note_locks

    def _note_locks(self, process: Process, key: bytes, ranges: list[list]) -> None:
        log = key.decode().partition("{")[2].partition("}")[0]
        for first, last, attempts, _, owner in ranges:
            if attempts > 1 and owner.startswith(b"="):
                Lines(self, process.name).add("lock", "info", log=log, first=first, last=last, attempts=attempts)

    def process(self, name: str) -> Process:
        """A new process, with the right time."""
        process = Process(self.machine, name)
        process.connect = self.network.connect
        process.set_exception_handler(lambda _, context: self.anomaly("unhandled-error", f"{name}: {context}"))
        process.wall_s = self.wall_s
        return process

    def start(self, kind: str, topic: str, partitions: int, rate: float) -> None:
        """Start a client."""
        name = f"{kind}-{self._numbers[kind]}"
        self._numbers[kind] += 1
        place = Place(name, Lines(self, name), "", URL, topic, partitions, rate)
        process = self.process(name)
        client = Client(kind, place, process, process.create_task(function_of(kind)(place)))
        client.task.add_done_callback(lambda _: self._ended(client))
        self.clients.append(client)

    def kill(self, client: Client) -> None:
        """As SIGKILL. What it has sent still arrives."""
        self.clients.remove(client)
        client.process.kill()
        client.place.history.add("close", "ok")
        for link in [each for each in self.network.links if each.process is client.process]:
            link.abort()

    def replace(self, client: Client) -> None:
        """Start another process for one that has ended."""
        self.start(client.kind, client.place.topic, client.place.partitions, client.place.rate)

    def anomaly(self, name: str, example: str) -> None:
        """Add an anomaly that no checker can see."""
        Lines(self, "main").add("anomaly", "ok", name=name, example=without_addresses(example))

    def emit(self, record: logging.LogRecord) -> None:
        text = without_addresses(record.getMessage())
        if record.exc_info and record.exc_info[1]:
            text += f": {record.exc_info[1]!r}"
        if GIVEN_UP.search(text) or not ON_PURPOSE.search(text):
            name = getattr(asyncio._get_running_loop(), "name", "")
            Lines(self, name).add("log", "info", level=record.levelname.lower(), text=text)

    def _ended(self, client: Client) -> None:
        """A client may only end when it should, or if Redis is away while it starts."""
        error = asyncio.CancelledError() if client.task.cancelled() else client.task.exception()
        self.kill(client)
        if isinstance(error, KafkaError) and client.place.name not in self.succeeded and not client.place.stop.is_set():
            client.place.history.add("error", "info", error=str(error))
            self.main.call_later(RESTART_S, self.replace, client)
        elif error is not None or not client.place.stop.is_set():
            self.anomaly("client-failed", f"{client.place.name}: {error!r}")


def without_addresses(text: str) -> str:
    """A text that is the same in each run."""
    return re.sub(r" at 0x[0-9a-f]+", "", text)
