"""Replaces the files `conftest.py` of a release, which use many inner names. `tests` is the folder of that release."""

import gc
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from tests.support.servers import Server
from tests.support.teams import Teams, running_teams
from tests.support.worker_process import WorkerProcess


def pytest_collectstart(collector: pytest.Collector) -> None:
    """anyio runs all async tests, so no test file needs its marker."""
    if isinstance(collector, pytest.Module):
        collector.add_marker("anyio")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Iterator[None]:
    """Fail a test that is skipped, for example because kcat is missing."""
    report = yield
    if report.skipped:
        report.outcome = "failed"
        report.longrepr = f"this run allows no skip: {report.longrepr}"
    return report


@pytest.fixture(scope="session", autouse=True)
def own_surroundings(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Protect the data of the person who runs the tests, and let the garbage collector end the clients of tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("data")))
        patch.setattr(gc, "freeze", lambda: None)
        yield


@pytest.fixture(scope="module", autouse=True)
def collected_clients() -> Iterator[None]:
    """End the Kafka clients that a module has left. Otherwise they connect to ports that later tests may use."""
    yield
    gc.collect()


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def valkey() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.fixture
def cluster(valkey: Server) -> Iterator[SimpleNamespace]:
    """Run a worker for the tests in `tests/manual`. They use only these two addresses."""
    with WorkerProcess(valkey.url) as worker:
        yield SimpleNamespace(storage_url=valkey.url, bootstrap=f"127.0.0.1:{worker.wait_ready()}")


@pytest.fixture
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running
