"""A real Alertmanager with grafana/alertmanager.yml, and a webhook that notes its notifications."""

import contextlib
import json
import re
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import Request, urlopen

import yaml

from grafana.prometheus import ALERTS
from tests.support.servers import free_port, wait_until

PROGRAM = "prometheus-alertmanager"
CONFIGURATION = ALERTS.with_name("alertmanager.yml")
DEFAULT_TIMERS = {"group_wait": "30s", "group_interval": "5m", "repeat_interval": "4h"}
UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}


class Notification(NamedTuple):
    """One message to a person. `status` is "firing" or "resolved"."""

    time_s: float
    status: str
    alert_names: list[str]


@dataclass
class Alertmanager:
    """A running server, and what it has sent."""

    address: str
    notifications: list[Notification] = field(default_factory=list)

    def post(self, alerts: list[dict[str, Any]]) -> None:
        """Send alerts, as Prometheus does."""
        headers = {"Content-Type": "application/json"}
        urlopen(
            Request(f"http://{self.address}/api/v2/alerts", json.dumps(alerts).encode(), headers), timeout=20
        ).close()

    def is_ready(self) -> bool:
        with urlopen(f"http://{self.address}/-/ready", timeout=5):
            return True


def parse_duration(duration: str) -> int:
    """Return the seconds of a duration such as `1m30s`."""
    assert re.fullmatch(r"(\d+[smhd])+", duration), duration
    return sum(int(count) * UNITS_S[unit] for count, unit in re.findall(r"(\d+)(\w)", duration))


def shorten_timers(route: dict[str, Any], speed: int) -> None:
    for name in DEFAULT_TIMERS.keys() & route.keys():
        route[name] = f"{parse_duration(route[name]) * 1_000 // speed}ms"
    for child in route.get("routes", ()):
        shorten_timers(child, speed)


def configure(webhook_url: str, speed: int) -> dict[str, Any]:
    """Return the shipped configuration, with a webhook in its default receiver, and timers that run faster."""
    configuration = yaml.safe_load(CONFIGURATION.read_text())
    route = configuration["route"] = DEFAULT_TIMERS | configuration["route"]
    shorten_timers(route, speed)
    (receiver,) = [receiver for receiver in configuration["receivers"] if receiver["name"] == route["receiver"]]
    receiver["webhook_configs"] = [{"url": webhook_url}]
    return configuration


@contextlib.contextmanager
def running_webhook(notifications: list[Notification]) -> Iterator[str]:
    """Yield the URL of a webhook that appends to `notifications`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            names = sorted({alert["labels"]["alertname"] for alert in message["alerts"]})
            notifications.append(Notification(time.time(), message["status"], names))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextlib.contextmanager
def running_alertmanager(folder: Path, speed: int = 1) -> Iterator[Alertmanager]:
    """Run a server whose timers are `speed` times as fast as the shipped ones. It creates `folder` for its files."""
    folder.mkdir()
    alertmanager = Alertmanager(f"127.0.0.1:{free_port()}")
    command = [
        PROGRAM,
        "--config.file=alertmanager.yml",
        "--storage.path=data",
        f"--web.listen-address={alertmanager.address}",
        "--cluster.listen-address=",
    ]
    with running_webhook(alertmanager.notifications) as webhook_url, (folder / "log").open("w") as log:
        (folder / "alertmanager.yml").write_text(json.dumps(configure(webhook_url, speed)))
        with subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process:
            try:
                wait_until(alertmanager.is_ready, 60, what=f"Alertmanager is ready; see {folder}/log")
                yield alertmanager
            finally:
                process.kill()
