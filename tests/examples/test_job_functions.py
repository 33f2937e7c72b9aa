"""The example of job functions."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import Server

pytestmark = pytest.mark.slow


def test_jobs_are_retried_followed_and_cancelled(valkey: Server) -> None:
    command = [sys.executable, "-m", "examples.job_functions", valkey.url]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == [
        "connected to the mail server",
        "welcome failed in attempt 1: the mail server is busy",
        "welcomed ann@example.com in de",
        "succeeded {'page': 3, 'of': 3} orders-since-2026-01-01.pdf",
        "running",
        "cancelled",
        "disconnected",
    ]
