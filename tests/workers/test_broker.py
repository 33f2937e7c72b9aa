"""Containers of earlier versions start a worker as a Python module."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]


def test_the_module_starts_a_worker_with_these_options(tmp_path: Path) -> None:
    words = [sys.executable, "-m", "workers.broker", "--storage", f"embedded:{tmp_path}", "--port", "0"]
    worker = subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE)
    try:
        assert worker.stdout and worker.stdout.readline().startswith(b"ready  kafka 127.0.0.1")
    finally:
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(20) == 0
