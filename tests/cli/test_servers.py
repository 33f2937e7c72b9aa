"""Workers start without typer, and with the same settings as with it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from redbroker.cli import serve
from redbroker.cli.application import application
from redbroker.cli.servers import server_of
from redbroker.settings.config import Settings

NEVER_AT_START = {
    "click", "cryptography", "jinja2", "jwt", "obstore", "prometheus_client", "pydantic", "redis", "rich", "starlette",
    "structlog", "typer", "uvicorn",
}  # fmt: skip


@pytest.mark.parametrize(
    "line",
    [
        "dev",
        "dev --port 0 --data-dir data --host 0.0.0.0 --advertise a:1 --http-port 0",
        "worker",
        "worker --storage redis://a --port 1 --host ::1 --advertise a:1 --http-port 0 --rack a",
    ],
)
def test_typer_finds_the_same_settings(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    found: list[tuple[Settings, dict[str, bool]]] = []

    async def record(settings: Settings, **options: bool) -> None:
        found.append((settings, options))

    monkeypatch.setattr(serve, "serve", record)
    start = server_of(line.split())
    assert start is not None
    start()
    application(line.split())(line.split(), standalone_mode=False)
    assert found[0] == found[1]


@pytest.mark.parametrize(
    "line",
    ["", "topic", "dev --help", "dev --port", "dev --port a", "dev --copies 3", "dev --port 1 --port 2",
     "worker --data-dir a", "worker --listener a=ssl://:1", f"dev --data-dir {__file__}"],
)  # fmt: skip
def test_typer_reads_other_lines(line: str) -> None:
    assert server_of(line.split()) is None


@pytest.mark.system
def test_a_starting_worker_imports_only_what_it_needs(tmp_path: Path) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "redbroker", "dev", "--port", "0", "--data-dir", tmp_path]
    environment = {**os.environ, "REDBROKER_LOG_LEVEL": "error"}
    dev = subprocess.Popen(command, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert dev.stdout
    assert dev.stdout.readline().startswith("ready")
    dev.terminate()
    _, listed = dev.communicate(timeout=20)
    imported = {line.rpartition("|")[2].strip() for line in listed.splitlines()}
    assert "redbroker.broker.server" in imported
    assert not imported & NEVER_AT_START
