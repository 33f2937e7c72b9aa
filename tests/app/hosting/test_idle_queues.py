"""What `redbroker run` says about a queue with a type of values, if the process has no worker for it."""

import contextlib
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.programs import build_warm_command
from tests.support.servers import Server, wait_until
from tests.support.teams import running_teams

pytestmark = pytest.mark.slow

WAIT_S = 60
NOTICE = "no functions for these queues, so it does not run their jobs: prices."
SERVICE = """
from redbroker import RedBroker
app = RedBroker()
prices = app.queue("prices", value=str, answers=(KeyError,))
app.topic("orders").subscribe(group=__name__)(lambda order: None)
"""
WORKER = "prices.worker()(lambda product: 50)"
OUTBOX = """
from sqlalchemy import MetaData, create_engine
from redbroker import outbox_tables
engine = create_engine(f"sqlite:///{__file__}.db")
metadata = MetaData()
outbox_tables(metadata)
metadata.create_all(engine)
app.outbox(engine)
"""


class Services:
    """Runs services that all declare the queue, and have a handler."""

    def __init__(self, folder: Path, storage: Server) -> None:
        self.folder = folder
        self.environment = {**os.environ, "REDBROKER_STORAGE_URL": storage.url}

    @contextlib.contextmanager
    def running(self, name: str, code: str = "", *, until: str = "partitions assigned") -> Iterator[Path]:
        """Run a service, and yield the path of its log once that has the text `until`."""
        (self.folder / f"{name}.py").write_text(SERVICE + code)
        log = self.folder / f"{name}.log"
        words = build_warm_command(self.folder, "redbroker", "run", f"{name}:app")
        with log.open("w") as file, subprocess.Popen(words, env=self.environment, stderr=file, stdout=file) as process:
            try:
                wait_until(lambda: until in log.read_text(), WAIT_S)
                time.sleep(2)  # for its types to be stored, and for its first looks at the queue
                yield log
            finally:
                process.terminate()

    def run_script(self, code: str) -> None:
        (self.folder / "script.py").write_text(SERVICE.partition("app.topic")[0] + code)
        subprocess.run(build_warm_command(self.folder, "script"), env=self.environment, timeout=WAIT_S, check=True)


@pytest.fixture
def services(tmp_path: Path, valkey: Server) -> Services:
    return Services(tmp_path, valkey)


def test_a_service_that_only_asks_gets_no_advice(services: Services) -> None:
    with services.running("shop") as log, services.running("pricing", WORKER):
        services.run_script("assert prices.blocking.request('apple') == 50")
    assert "no functions" not in log.read_text()
    services.run_script("prices.blocking.send('apple')")
    with services.running("shop") as log:  # also while the other service is down
        assert "no functions" not in log.read_text()
    with services.running("pricing") as log:  # the twin: it has lost the import of its worker
        wait_until(lambda: NOTICE in log.read_text(), WAIT_S)


def test_a_service_that_asks_through_a_worker_gets_no_advice(tmp_path: Path) -> None:
    with running_teams(tmp_path) as teams:
        services = Services(tmp_path, teams.storage)
        with services.running("pricing", WORKER):
            services.run_script("assert prices.blocking.request('apple') == 50")
        services.environment |= {
            "REDBROKER_STORAGE_URL": "kafka://" + teams.servers.addresses["sasl_ssl"].rpartition("/")[2],
            "REDBROKER_KAFKA_USERNAME": "alice",
            "REDBROKER_KAFKA_PASSWORD_FILE": teams.file("password", "alice-secret"),
            "REDBROKER_KAFKA_TLS_CA_FILE": str(teams.servers.authority.ca),
        }
        teams.user("admin").out("acl add alice -o all --topic prices --topic prices.dlq --topic orders --group shop")
        for operation in ("describe-configs", "describe"):  # at first, it may not see who runs the queue
            teams.user("admin").out(f"acl add alice -o {operation} --group prices")
            with services.running("shop") as log:
                assert "no functions" not in log.read_text()


def test_a_new_service_without_its_worker_gets_advice_when_the_first_job_comes(services: Services) -> None:
    with services.running("pricing") as log:
        assert "no functions" not in log.read_text()
        services.run_script("prices.blocking.send('apple')")
        wait_until(lambda: NOTICE in log.read_text(), WAIT_S)


def test_a_service_that_has_started_without_redis_gets_advice_when_that_is_back(tmp_path: Path) -> None:
    with Server() as storage:
        services = Services(tmp_path, storage)
        storage.kill()
        with services.running("pricing", OUTBOX, until="Waiting for the storage") as log:
            storage.start()
            services.run_script("prices.blocking.send('apple')")
            wait_until(lambda: NOTICE in log.read_text(), WAIT_S)
