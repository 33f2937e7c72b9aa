"""The servers and processes of a run: one Redis, and for each service a PostgreSQL and two processes."""

import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from tests.support.servers import free_port, wait_until
from tests.system.faults.history import History
from tests.system.faults.mishaps.stage import STOP_S, end_at_once
from tests.system.faults.restores.checker import LOST_JOBS
from tests.system.faults.restores.orders import number_order
from tests.system.faults.restores.services import DEPLOYMENT_VARIABLE, SERVICES, Deployment
from tests.system.faults.restores.stores import Database, Redis
from tests.system.faults.versions import TODAY, Version

MAIN = "tests.system.faults.restores.main"
PROCESSES = 2
COPIES_MAX = 10
COMMAND_S = 120.0
DRAIN_S = 60.0
LISTED_S = 45.0


@dataclass(frozen=True)
class Setup:
    """What differs between runs: the services that handle batches, and those that connect to a worker."""

    version: Version = TODAY
    batched: tuple[str, ...] = ()
    remote: tuple[str, ...] = ()


class Copy(NamedTuple):
    """A dump or a snapshot, and a time before it was made."""

    data: bytes
    since_s: float


class Stage:
    """Runs the services within `with`. Logs and history go to `folder`."""

    def __init__(self, folder: Path, setup: Setup) -> None:
        self.folder = folder
        self.history_path = folder / "history.jsonl"
        self.history = History(self.history_path, "stage")
        self.copies: dict[str, list[Copy]] = {store: [] for store in (*SERVICES, "redis")}
        """The earlier states to which each store can return."""
        self._setup = setup
        self._began_s = time.monotonic()
        self._open_sign = folder / "open"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._process_numbers = itertools.count(1)
        self._worker_port = free_port()

    def __enter__(self) -> Stage:
        with contextlib.ExitStack() as stack:
            stack.callback(self.history.close)
            self.redis = stack.enter_context(Redis())
            self.databases = {service: stack.enter_context(Database()) for service in SERVICES}
            stack.callback(lambda: end_at_once(*self._processes.values()))
            if self._setup.remote:
                self._start_worker()
            for service, database in self.databases.items():
                database.create_tables()
                self._start(service)
            self._open_sign.touch()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @contextlib.contextmanager
    def stopped(self, service: str) -> Iterator[None]:
        """Stop all processes of a service with SIGTERM, and start new ones after the block."""
        self.note_ended_processes()
        names = [name for name in self._processes if name.startswith(service)]
        for name in names:
            self._processes[name].terminate()
        for name in names:
            try:
                self._processes[name].wait(STOP_S)
            except subprocess.TimeoutExpired:
                self.history.add("process", "hang", process=name)
            end_at_once(self._processes.pop(name))
        yield
        self._start(service)

    def note_ended_processes(self) -> None:
        """Note each process that has ended by itself. Nothing starts it again."""
        for name, process in list(self._processes.items()):
            if process.poll() is not None:
                self.history.add("process", "exit", process=name)
                del self._processes[name]

    def stop_ordering(self) -> None:
        self._open_sign.unlink()

    def number_next_order(self) -> int:
        """Return a number that is above those of all orders so far."""
        return number_order(time.monotonic() - self._began_s)

    def make_copy(self, store: str) -> Copy:
        """Return a copy of Redis or of a service's database, and keep it for later faults."""
        since_s = time.monotonic()
        data = self.redis.take_snapshot() if store == "redis" else self.databases[store].dump()
        self.copies[store].append(Copy(data, since_s))
        del self.copies[store][:-COPIES_MAX]
        return self.copies[store][-1]

    def forget_copies(self, *stores: str) -> None:
        for store in stores:
            self.copies[store].clear()

    def read_effects(self) -> dict[str, list[int]]:
        """Return the orders that have had each effect, in the order in which it was stored."""
        orders_by_effect: dict[str, list[int]] = {}
        for database in self.databases.values():
            for name, order in database.read_effects():
                orders_by_effect.setdefault(name, []).append(order)
        return orders_by_effect

    def wait_for_outboxes(self) -> None:
        """Wait until the events that are in the outboxes now have left them. Note in the history if they do not."""
        for service, database in self.databases.items():
            waiting_ids = database.read_outbox_ids()
            deadline_s = time.monotonic() + DRAIN_S
            while waiting_ids and time.monotonic() < deadline_s:
                time.sleep(0.1)
                waiting_ids &= database.read_outbox_ids()
            if waiting_ids:
                self.history.add("outbox", "fail", service=service)

    def move_outbox(self, service: str) -> None:
        """Run the one command that a person may need."""
        deployment = self._describe(service, "command")
        result = self._run("outbox", "move", f"{MAIN}:app", "--yes", deployment=deployment)
        output = result.stdout + result.stderr
        self.history.add("command", "fail" if result.returncode else "ok", output=output)

    def run_jobs_again(self) -> None:
        """Do what the problem about lost jobs says, if it is listed."""
        if any(id_.endswith(LOST_JOBS) for id_ in self.read_problems()):
            with self.stopped("shop"):
                self.run_command("group", "seek", "confirmations", "--to", "start", "--yes")

    def read_problems(self, expected: str = "") -> list[str]:
        """Note and return the ids in the list of problems. With `expected`, first wait for one that ends so."""
        if self._setup.version != TODAY:
            return []
        deadline_s = time.monotonic() + LISTED_S
        while True:
            report, _ = json.JSONDecoder().raw_decode(self.run_command("doctor", "--format=json"))
            ids = [problem["id"] for problem in report["problems"]]
            is_listed = not expected or any(id_.endswith(expected) for id_ in ids)
            if is_listed or time.monotonic() > deadline_s:
                break
            time.sleep(1)
        self.history.add("problems", "ok" if is_listed else "fail", expected=expected, ids=ids)
        return ids

    def run_command(self, *words: str) -> str:
        """Run a command of `redbroker` on Redis, and return its output."""
        result = self._run(*words, "--storage", self.redis.url)
        assert result.stdout or not result.returncode, result.stderr
        return result.stdout

    def _run(self, *words: str, deployment: Deployment | None = None) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "redbroker", *words],
            cwd=self._setup.version.clients,
            env=build_variables(deployment),
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
        )

    def _start(self, service: str) -> None:
        for _ in range(PROCESSES):
            name = f"{service}-{next(self._process_numbers)}"
            self._spawn(name, MAIN, deployment=self._describe(service, name))

    def _start_worker(self) -> None:
        self._spawn("worker", "redbroker", "worker", "--storage", self.redis.url, f"--port={self._worker_port}")
        wait_until(lambda: socket.create_connection(("127.0.0.1", self._worker_port)).close() is None, COMMAND_S)

    def _spawn(self, name: str, module: str, *words: str, deployment: Deployment | None = None) -> None:
        with (self.folder / f"{name}.log").open("a") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", module, *words],
                cwd=self._setup.version.clients,
                env=build_variables(deployment),
                stdout=log,
                stderr=log,
            )

    def _describe(self, service: str, process: str) -> Deployment:
        is_remote = service in self._setup.remote
        return Deployment(
            service=service,
            process=process,
            storage_url=f"kafka://127.0.0.1:{self._worker_port}" if is_remote else self.redis.url,
            database_url=self.databases[service].url,
            history=str(self.history_path.resolve()),
            open_sign=str(self._open_sign.resolve()),
            began_s=self._began_s,
            has_batches=service in self._setup.batched,
            has_job_inbox=self._setup.version == TODAY,
        )


def build_variables(deployment: Deployment | None) -> dict[str, str]:
    """Return the environment of a process. Unlike in other tests, its Redis is not disposable."""
    variables = {name: value for name, value in os.environ.items() if name.lower() != "redbroker_storage_disposable"}
    if deployment:
        variables[DEPLOYMENT_VARIABLE] = json.dumps(asdict(deployment))
    return variables
