"""The health check of the container finds the worker from its environment."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from examples.processes import Process
from tests.support.certificates import Authority

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def check(port: str, *words: str) -> int:
    """Run the command in the Dockerfile, and return its exit code."""
    env = os.environ | {"REDBROKER_HTTP_HOST": "0.0.0.0", "REDBROKER_HTTP_PORT": port}
    command = [sys.executable, "-I", "-S", "workers/health.py", *words]
    return subprocess.run(command, cwd=ROOT, env=env, timeout=20).returncode


@pytest.mark.parametrize("tls", ["false", "true"])
def test_a_worker_is_healthy_until_it_stops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tls: str) -> None:
    monkeypatch.setenv("REDBROKER_HTTP_TLS", tls)
    monkeypatch.setenv("REDBROKER_TLS_CERT_FILE", str(Authority(tmp_path).issue("worker", "localhost").both))
    worker = Process("worker", "--storage", f"embedded:{tmp_path}", "--port", "0", "--http-port", "0")
    port = worker.http.rpartition(":")[2]
    try:
        assert check(f'"{port}" # as in an .env file\r') == 0
        assert check(port, "livez") == 0
        assert check(port, "nothing") == 1
    finally:
        worker.stop()
    assert check(port) == 1
