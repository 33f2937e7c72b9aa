"""The backend for Django's tasks, in a project."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.programs import build_warm_command
from tests.support.repetitions import in_long
from tests.support.servers import Server

pytestmark = pytest.mark.slow


def start(line: str, url: str = "redis://127.0.0.1:1", settings: str = "project.settings") -> subprocess.Popen[bytes]:
    variables = {"DJANGO_SETTINGS_MODULE": settings, "REDBROKER_STORAGE_URL": url}
    command = build_warm_command(Path(__file__).parent, *line.split())
    return subprocess.Popen(command, env=os.environ | variables)


def test_without_a_server() -> None:
    assert start("django test project.cases.InMemory").wait(100) == 0


def test_with_threads_that_wait(valkey: Server) -> None:
    assert start("django test project.cases.WithThreads", valkey.url).wait(100) == 0


def test_through_the_outbox() -> None:
    assert start("django test project.outbox_cases", settings="project.outbox_settings").wait(100) == 0


@pytest.mark.parametrize(("options", "case"), [("", "WithWorker"), *in_long(("--processes 1", "WithProcesses"))])
def test_with_redbroker_run(valkey: Server, options: str, case: str) -> None:
    with start(f"redbroker run redbroker.django_tasks:default {options}", valkey.url) as service:
        try:
            assert start(f"django test project.cases.{case}", valkey.url).wait(100) == 0
        finally:
            service.terminate()
    assert service.returncode == 0


@pytest.mark.long
@pytest.mark.parametrize(("settings", "fix"), [("", "set DJANGO_SETTINGS_MODULE"), ("project.settings", "add it")])
def test_a_missing_backend_is_explained(settings: str, fix: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert start("redbroker run redbroker.django_tasks:at_once", settings=settings).wait(100) == 1
    assert f"Fix: {fix}" in (error := capfd.readouterr().err) and "Traceback" not in error


@pytest.mark.long
def test_with_time_limits(valkey: Server) -> None:
    with start("redbroker run redbroker.django_tasks:default", valkey.url, "project.limit_settings") as service:
        try:
            assert start("django test project.cases.WithLimits", valkey.url, "project.limit_settings").wait(100) == 0
        finally:
            service.terminate()
