"""One whole installation: Redis, two workers, the shop, PostgreSQL, the console, Prometheus and Alertmanager."""

import asyncio
import contextlib
import html
import os
import re
import subprocess
import sys
import threading
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

import yaml

from grafana.prometheus import ALERTS, Prometheus
from redbroker import KafkaError, RedBroker
from tests.support.postgres import Postgres
from tests.support.programs import ROOT
from tests.support.servers import Server, free_port, wait_until
from tests.system.faults.mishaps.stage import end_at_once
from tests.system.incidents import shop
from tests.system.incidents.alertmanager import parse_duration, running_alertmanager

INTERVALS = yaml.safe_load(ALERTS.with_name("prometheus.yml").read_text())["global"]
SCRAPE_S = parse_duration(INTERVALS["scrape_interval"])
EVALUATION_S = parse_duration(INTERVALS["evaluation_interval"])
WORKERS = ("worker-1", "worker-2")
LIFE_S = 14
"""Of each process in a crash loop."""
UPLOADS_MAX = 200
READY_S = 240.0
"""Many stages start at once."""


class Headline(NamedTuple):
    """The top of the console's overview. `level` decides its colour."""

    level: str
    title: str
    text: str


class Stage:
    """Runs within `with`. The shop is not open yet. It creates `folder` for the logs."""

    def __init__(self, folder: Path, *, has_replica: bool = False) -> None:
        self.folder = folder
        self._has_replica = has_replica
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._http_ports = {name: free_port() for name in (*WORKERS, *shop.SERVICES, "console")}

    def __enter__(self) -> Stage:
        self.folder.mkdir(parents=True)
        with contextlib.ExitStack() as stack:
            self.redis = stack.enter_context(Server("--appendonly", "yes", "--maxmemory", "64mb"))
            if self._has_replica:
                self.replica = stack.enter_context(Server("--replicaof", "127.0.0.1", str(self.redis.port)))
                wait_until(lambda: "state=online" in str(self.redis.command("INFO", "replication")), READY_S)
            self.database = stack.enter_context(Postgres("-F"))
            stack.callback(lambda: end_at_once(*self.processes.values()))
            self._start_processes()
            self.alertmanager = stack.enter_context(running_alertmanager(self.folder / "alertmanager"))
            self.prometheus = stack.enter_context(self._build_prometheus())
            self.prometheus.wait_for(f"sum(up) == {len(WORKERS) + len(shop.SERVICES)}", READY_S)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def switch_on(self, switch: Path) -> None:
        """Create one of the files that the shop looks at."""
        (self.folder / switch).touch()

    def add_service(self, name: str, module: str) -> str:
        """Start `python -m MODULE NAME STORAGE HTTP_PORT`, and return the address of its metrics."""
        port = free_port()
        self._http_ports[name] = port
        self._spawn(name, module, name, self.redis.url, str(port))
        self._wait_for_pages(name, path="/readyz")
        return f"127.0.0.1:{port}"

    def kill(self, name: str) -> None:
        end_at_once(self.processes[name])

    def keep_killing(self, name: str) -> None:
        """Kill a service and start it again, every `LIFE_S` until the stage ends."""
        has_ended = threading.Event()

        def kill_and_start() -> None:
            while not has_ended.is_set():
                self.kill(name)
                _, _, module, *arguments = self.processes[name].args
                self._spawn(name, module, *arguments)
                has_ended.wait(LIFE_S)

        thread = threading.Thread(target=kill_and_start)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(has_ended.set)

    def run_command(self, *words: str) -> None:
        command = [sys.executable, "-m", "redbroker", *words, "--storage", self.redis.url]
        subprocess.run(command, capture_output=True, check=True, timeout=120)

    def fill_redis(self) -> None:
        """Send records with the SDK, until they are rejected."""

        async def send_until_rejected(record_bytes: int) -> None:
            app = RedBroker(self.redis.url, delivery_timeout_ms=1_000)
            uploads = app.topic("uploads", value=bytes, partitions=1)
            async with app:
                for _ in range(UPLOADS_MAX):
                    try:
                        await uploads.send(os.urandom(record_bytes))
                    except KafkaError as error:
                        if "maxmemory" in str(error):
                            return
            raise AssertionError("Redis has rejected no record")

        asyncio.run(send_until_rejected(record_bytes=900_000))
        # Redis frees the large buffer of that sender, and then has room again.
        asyncio.run(send_until_rejected(record_bytes=100_000))

    def read_headline(self) -> Headline:
        page = self._get("console", "/")
        match = re.search(r'<header class="headline (\w+)">\s*<h1>(.*?)</h1>(.*?)</header>', page, re.DOTALL)
        assert match, page
        level, title, text = (html.unescape(re.sub("<[^>]+>", "", part)).strip() for part in match.groups())
        return Headline(level, title, text)

    def _start_processes(self) -> None:
        storage = f"--storage={self.redis.url}"
        kafka_ports = {name: free_port() for name in WORKERS}
        for name, port in kafka_ports.items():
            self._spawn(name, "redbroker", "worker", storage, f"--port={port}", f"--http-port={self._http_ports[name]}")
        self._spawn("console", "redbroker", "console", storage, f"--port={self._http_ports['console']}")
        self._wait_for_pages(*WORKERS, path="/readyz")

        kafka_url = "kafka://" + ",".join(f"127.0.0.1:{port}" for port in kafka_ports.values())
        urls = {
            "orders": (self.redis.url, "sqlite:///orders.db"),
            "billing": (self.redis.url, self.database.new_database()),
            "mails": (kafka_url, ""),
        }
        for name in shop.SERVICES:
            self._spawn(name, shop.__name__, name, *urls[name], str(self._http_ports[name]))
        self._wait_for_pages(*shop.SERVICES, path="/readyz")
        self._wait_for_pages("console", path="/")

    def _build_prometheus(self) -> Prometheus:
        folder = self.folder / "prometheus"
        folder.mkdir()
        alerting = {"alertmanagers": [{"static_configs": [{"targets": [self.alertmanager.address]}]}]}
        return Prometheus(
            folder,
            targets=[f"127.0.0.1:{self._http_ports[name]}" for name in WORKERS],
            apps=[f"127.0.0.1:{self._http_ports[name]}" for name in shop.SERVICES],
            sections={"global": INTERVALS, "alerting": alerting},
        )

    def _spawn(self, name: str, module: str, *arguments: str) -> None:
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        command = [sys.executable, "-m", module, *arguments]
        with (self.folder / f"{name}.log").open("w") as log:
            self.processes[name] = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log)

    def _wait_for_pages(self, *names: str, path: str) -> None:
        for name in names:
            wait_until(lambda name=name: self._get(name, path), READY_S, f"{name} is ready; see {self.folder}")

    def _get(self, name: str, path: str) -> str:
        with urlopen(f"http://127.0.0.1:{self._http_ports[name]}{path}", timeout=30) as response:
            return response.read().decode()
