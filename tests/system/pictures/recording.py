"""Records scenarios, and serves them again. A recording is a folder with the database of a Prometheus."""

import contextlib
import json
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from grafana.prometheus import Prometheus
from tests.system.incidents import shop
from tests.system.incidents.stage import INTERVALS, Stage
from tests.system.pictures import services
from tests.system.pictures.scenarios import SCENARIOS, Installation, Target

WELL_S = 90
"""How long all is well before an incident."""
INCIDENT_S = 360
"""A handler counts as stuck after 300 s."""
PERIOD_FILE = "period.json"
"""It is written last, so a folder without it is no recording."""


class Period(NamedTuple):
    """The time that a recording covers, in seconds since 1970."""

    start_s: int
    end_s: int


class RunningInstallation(NamedTuple):
    """A stage, and the addresses of its metrics by Prometheus' job."""

    stage: Stage
    addresses: dict[str, list[str]]


def is_recorded(folder: Path) -> bool:
    return (folder / PERIOD_FILE).exists()


def record(folder: Path, scenarios: Sequence[str]) -> None:
    """Run all scenarios at once. Replace the recording of each, in a subfolder of its name."""
    installations = list({target.installation for name in scenarios for target in SCENARIOS[name]})
    shutil.rmtree(folder / "logs", ignore_errors=True)
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(installations)) as threads:
        started = threads.map(lambda installation: start(stack, folder / "logs", installation), installations)
        running = dict(zip(installations, started, strict=True))
        for name in scenarios:
            shutil.rmtree(folder / name, ignore_errors=True)
            (folder / name).mkdir()
            sections = {"global": INTERVALS, "scrape_configs": build_jobs(SCENARIOS[name], running)}
            stack.enter_context(Prometheus(folder / name, targets=[], sections=sections))

        start_s = int(time.time())
        for stage, _ in running.values():
            stage.switch_on(shop.OPEN)
        time.sleep(WELL_S)
        list(threads.map(lambda installation: installation.cause(running[installation].stage), installations))
        time.sleep(INCIDENT_S)
        period = Period(start_s, end_s=int(time.time()))
    for name in scenarios:
        (folder / name / PERIOD_FILE).write_text(json.dumps(period._asdict()))


def start(stack: contextlib.ExitStack, logs: Path, installation: Installation) -> RunningInstallation:
    """Start an installation, which ends with `stack`."""
    stage = stack.enter_context(Stage(logs / installation.name))
    added = [stage.add_service(name, services.__name__) for name in installation.services]
    addresses = {"redbroker": stage.prometheus.targets, "redbroker-apps": stage.prometheus.apps + added}
    return RunningInstallation(stage, addresses)


def build_jobs(targets: list[Target], running: dict[Installation, RunningInstallation]) -> list[dict[str, Any]]:
    """Return Prometheus' `scrape_configs` for a scenario."""
    jobs = []
    for job in ("redbroker", "redbroker-apps"):
        groups = [
            {"targets": running[installation].addresses[job], "labels": labels} for installation, labels in targets
        ]
        jobs.append({"job_name": job, "static_configs": groups})
    return jobs


def read_period(folder: Path) -> Period:
    return Period(**json.loads((folder / PERIOD_FILE).read_text()))


@contextlib.contextmanager
def serving(folder: Path) -> Iterator[Prometheus]:
    """Run a Prometheus that only answers queries. It gets a copy of the recording, because it writes to its folder."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(folder / "data", Path(copy, "data"))
        with Prometheus(Path(copy), targets=[], sections={"rule_files": [], "scrape_configs": []}) as prometheus:
            yield prometheus
