"""Start a Prometheus server on a free port, with the rules of grafana/alerts.yml."""

import json
import shutil
import socket
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ALERTS = Path(__file__).with_name("alerts.yml")
INTERVAL = {
    "$__interval": "5s",
    "$__rate_interval_ms": "20000",
    "$__rate_interval": "20s",
    "$__range": "60s",
    "$cluster": ".*",
    "$namespace": ".*",
    "$service_namespace": ".*",
    "$topic": ".*",
    "$group": ".*",
    "$instance": ".*",
    "$application": ".*",
}
"""Values for Grafana's variables."""


def filled(query: str) -> str:
    """Replace Grafana's variables in a query."""
    for name, value in INTERVAL.items():
        query = query.replace(name, value)
    return query


def free_port() -> int:
    """A free port."""
    with socket.create_server(("127.0.0.1", 0)) as found:
        return int(found.getsockname()[1])


def prometheus_binary() -> str | None:
    """The path of Prometheus (Debian package `prometheus`), or None."""
    return shutil.which("prometheus")


class Prometheus:
    """`with Prometheus(folder, ["127.0.0.1:9644"]) as prometheus:` scrapes these addresses every second.

    `jobs`: further `scrape_configs`. `sections` replace top-level sections of the configuration.
    """

    def __init__(
        self,
        folder: Path,
        targets: Sequence[str],
        apps: Sequence[str] = (),
        jobs: Sequence[dict[str, Any]] = (),
        sections: dict[str, Any] | None = None,
    ) -> None:
        self.folder = folder
        self.targets = list(targets)
        self.apps = list(apps)
        self.port = free_port()
        self.jobs = jobs
        self.sections = sections or {}
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Prometheus:
        self.scrape(self.targets)
        configuration = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(ALERTS)],
            "scrape_configs": [
                {"job_name": "redbroker", "file_sd_configs": [{"files": [str(self.folder / "targets.json")]}]},
                {"job_name": "redbroker-apps", "static_configs": [{"targets": self.apps}]},
                *self.jobs,
            ],
        }
        (self.folder / "prometheus.yml").write_text(json.dumps(configuration | self.sections))
        with (self.folder / "log").open("wb") as log:
            self._process = subprocess.Popen(
                [
                    prometheus_binary() or "prometheus",
                    f"--config.file={self.folder}/prometheus.yml",
                    f"--storage.tsdb.path={self.folder}/data",
                    f"--web.listen-address=127.0.0.1:{self.port}",
                ],
                stdout=log,
                stderr=log,
            )
        self.wait_for("vector(1)", 30)
        return self

    def __exit__(self, *_: object) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process.wait(20)

    def scrape(self, targets: Sequence[str]) -> None:
        """Replace the scraped addresses."""
        (self.folder / "targets.json").write_text(json.dumps([{"targets": list(targets)}]))

    def get(self, path: str, **parameters: object) -> Any:
        """Call Prometheus' API and return its data."""
        url = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=20) as response:
            return json.load(response)["data"]

    def values(self, query: str) -> list[float]:
        """The values of a query now."""
        return [float(each["value"][1]) for each in self.get("query", query=filled(query))["result"]]

    @property
    def url(self) -> str:
        """The server's address."""
        return f"http://127.0.0.1:{self.port}"

    def wait_for(self, query: str, timeout_s: float) -> None:
        """Wait until a query returns data."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            try:
                if self.values(query):
                    return
            except OSError:
                pass
            time.sleep(0.3)
        raise TimeoutError(f"{query} returned no data within {timeout_s} s; see {self.folder}/log")
