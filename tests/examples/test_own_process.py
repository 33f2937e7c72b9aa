"""The example of jobs in processes of their own."""

import subprocess
import sys

import pytest

from tests.support.programs import ROOT
from tests.support.servers import Server

pytestmark = pytest.mark.slow


def test_searches_that_never_end_are_killed(valkey: Server) -> None:
    command = [sys.executable, "-m", "examples.own_process", valkey.url]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == [
        "['7', '12']",
        "TimeoutError: search took longer than timeout_s (1).",
        "searching cancelled: True",
    ]
    assert "drain_s" not in done.stderr
