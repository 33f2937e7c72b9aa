"""The servers and processes of the shop, and a customer who never stops ordering.

services ─► proxy ─► Redis          each service has its own PostgreSQL
         └► proxy ─► worker ─┘
"""

import contextlib
import itertools
import json
import math
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from urllib.request import urlopen

from sqlalchemy import NullPool, create_engine

from tests.support.closing_proxy import ClosingProxy
from tests.support.postgres import Postgres
from tests.support.servers import Server, free_port
from tests.system.faults.history import History
from tests.system.faults.mishaps import databases, shop
from tests.system.faults.versions import Version

PROCESSES = {"orders": 1, "billing": 2, "shipping": 2, "mails": 1}
ORDERS_PER_S = 10
READY_S = 45.0
STOP_S = 40.0


@dataclass
class Process:
    """A process of a service."""

    deployment: shop.Deployment
    popen: subprocess.Popen[bytes]

    @property
    def name(self) -> str:
        return self.deployment.process

    def request(self, path: str, body: bytes | None = None) -> bool:
        """Return whether an HTTP request to the process succeeds."""
        try:
            with urlopen(f"http://127.0.0.1:{self.deployment.http_port}{path}", body, timeout=5):
                return True
        except OSError:
            return False


class Stage:
    """Runs the shop within `with`. The `remote` services connect to the worker. Logs and history go to `folder`."""

    def __init__(self, folder: Path, version: Version, remote: Collection[str], drivers: Mapping[str, str]) -> None:
        self.folder = folder
        self.history_path = folder / "history.jsonl"
        self.history = History(self.history_path, "stage")
        self.processes: list[Process] = []
        self.orders_bad_records = True
        """Whether the customer also places the orders on which a service always fails."""
        self.last_kill_s = -math.inf
        self._version = version
        self._remote = remote
        self._drivers = drivers
        self._unusual_numbers = itertools.count()
        self._process_numbers = itertools.count(1)
        self._customer = threading.Thread(target=self._place_orders)
        self._has_closed_shop = threading.Event()

    def __enter__(self) -> Stage:
        with contextlib.ExitStack() as stack:
            stack.callback(self.history.close)
            self.redis = stack.enter_context(Server("--appendonly", "yes", "--appendfsync", "always"))
            self._worker_port = free_port()
            self.redis_proxy = stack.enter_context(ClosingProxy(self.redis.port))
            self.worker_proxy = stack.enter_context(ClosingProxy(self._worker_port))
            self.mail_server = stack.enter_context(ClosingProxy(free_port()))  # it only accepts connections
            self.start_worker()
            stack.callback(lambda: end_at_once(self.worker))
            self.databases = {service: stack.enter_context(Postgres("-F")) for service in PROCESSES}
            self.code = {service: self._install(service) for service in PROCESSES}
            """What the next process of each service is started with."""
            stack.callback(lambda: end_at_once(*(process.popen for process in self.processes)))
            for service, count in PROCESSES.items():
                for _ in range(count):
                    self.start(service)
            for process in self.processes:
                self.wait_until_ready(process)
            self._customer.start()
            stack.callback(self.stop_ordering)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # --- processes -----------------------------------------------------------------------------------------------

    def list_processes(self, service: str) -> list[Process]:
        return [process for process in self.processes if process.deployment.service == service]

    def start(self, service: str) -> Process:
        """Start a process with the current code of a service."""
        return self.start_code(self.code[service])

    def start_code(self, code: shop.Deployment) -> Process:
        name = f"{code.service}-{next(self._process_numbers)}"
        deployment = replace(code, process=name, http_port=free_port())
        self.history.add("process", "start", process=name)
        process = Process(deployment, self._spawn(name, shop.__name__, json.dumps(asdict(deployment))))
        self.processes.append(process)
        return process

    def wait_until_ready(self, process: Process) -> None:
        """Wait for the readiness probe, as Kubernetes does. Note in the history if it does not succeed."""
        deadline_s = time.monotonic() + READY_S
        while not process.request("/readyz"):
            if time.monotonic() > deadline_s:
                self.history.add("process", "unready", process=process.name)
                return
            time.sleep(0.1)

    def kill(self, process: Process, *, is_timed: bool = False) -> None:
        """Kill a process. With `is_timed`, nothing else keeps its work from continuing."""
        self.processes.remove(process)
        end_at_once(process.popen)
        self.last_kill_s = time.monotonic()
        self.history.add("process", "kill", process=process.name, is_timed=is_timed)

    def stop(self, process: Process) -> None:
        """Send SIGTERM, and wait for the end."""
        self.processes.remove(process)
        self.history.add("process", "stop", process=process.name)
        process.popen.terminate()
        try:
            process.popen.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self.history.add("process", "hang", process=process.name)
            end_at_once(process.popen)

    def deploy(self, service: str, *, overlap_s: float = 0.0, **changes: object) -> None:
        """Change the code of a service, and replace its processes one by one. Each stops when the next is ready."""
        self.code[service] = replace(self.code[service], **changes)
        for process in self.list_processes(service):
            self.wait_until_ready(self.start(service))
            time.sleep(overlap_s)
            self.stop(process)

    def restart_ended_processes(self) -> None:
        """Note each process that has ended by itself, and start another."""
        for process in list(self.processes):
            if process.popen.poll() is not None:
                self.history.add("process", "exit", process=process.name, code=process.popen.returncode)
                self.processes.remove(process)
                self.start(process.deployment.service)

    def start_worker(self) -> None:
        addresses = f"--port={self._worker_port}", f"--advertise=127.0.0.1:{self.worker_proxy.port}"
        self.worker = self._spawn("worker", "redbroker", "worker", "--storage", self.redis.url, *addresses)

    # --- what people do ------------------------------------------------------------------------------------------

    def run_command(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command of `redbroker` on Redis."""
        command = [sys.executable, "-m", "redbroker", *words, "--storage", self.redis.url]
        return subprocess.run(command, cwd=self._version.clients, capture_output=True, text=True, timeout=120)

    def read_effects(self) -> dict[str, list[int]]:
        """Return the orders that have had each effect, in the order in which it was stored."""
        orders_by_effect: dict[str, list[int]] = {}
        for service in self.code:
            for name, order in self.read_effects_of(service):
                orders_by_effect.setdefault(name, []).append(order)
        return orders_by_effect

    def read_effects_of(self, service: str) -> list[tuple[str, int]]:
        """Return the name and the order of each effect in the database of a service."""
        with create_engine(self.code[service].database_url, poolclass=NullPool).connect() as db:
            return [(name, order) for _, name, order in db.execute(databases.effects.select().order_by("position"))]

    def read_dead_letters(self) -> dict[str, list[int]]:
        """Return the orders in each dead-letter topic."""
        orders_by_topic = {}
        for name in ("billing", "mails", "labels"):  # the others have no limit of attempts
            output = self.run_command("consume", f"{name}.dlq")
            assert output.returncode == 0, output.stderr
            values = map(json.loads, output.stdout.splitlines())
            orders_by_topic[name] = [value.get("arguments", value)["order"] for value in values]
        return orders_by_topic

    def place_unusual_order(self, orders: range) -> None:
        self._place_order(orders[next(self._unusual_numbers)])

    def stop_ordering(self) -> None:
        self._has_closed_shop.set()
        self._customer.join()

    # --- inside --------------------------------------------------------------------------------------------------

    def _install(self, service: str) -> shop.Deployment:
        """Create the tables of a service, and return its first code."""
        database_url = self.databases[service].new_database()
        databases.tables.create_all(create_engine(database_url, poolclass=NullPool))
        storage_url = f"redis://127.0.0.1:{self.redis_proxy.port}"
        if service in self._remote:
            storage_url = f"kafka://127.0.0.1:{self.worker_proxy.port}"
        return shop.Deployment(
            service=service,
            process="",
            storage_url=storage_url,
            database_url=database_url,
            http_port=0,
            mail_port=self.mail_server.port,
            history=str(self.history_path.resolve()),
            group=service,
            former_group=None,
            fee_types=0,
            driver=self._drivers[service],
        )

    def _spawn(self, name: str, module: str, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("a") as log:
            command = [sys.executable, "-m", module, *arguments]
            return subprocess.Popen(command, cwd=self._version.clients, stdout=log, stderr=log)

    def _place_orders(self) -> None:
        """Place one order after the other."""
        for order in itertools.count(1):
            if self._has_closed_shop.wait(1 / ORDERS_PER_S):
                return
            if not self.orders_bad_records and (shop.is_unbillable(order) or shop.is_unmailable(order)):
                continue
            self._place_order(order)

    def _place_order(self, order: int) -> None:
        """Place an order at the oldest web server, and note it if that confirms it."""
        for web_server in self.list_processes("orders")[:1]:
            if web_server.request(f"/orders/{order}", b""):
                self.history.add("order", "ok", order=order)


def end_at_once(*processes: subprocess.Popen[bytes]) -> None:
    for process in processes:
        process.kill()
        process.wait()
