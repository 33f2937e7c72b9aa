"""The last release and today's find each other's unique keys, and the last release runs the jobs of both."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import Server
from tests.system.earlier import unique_sender
from tests.system.faults.versions import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def test_a_key_of_the_last_release_counts_only_for_its_function(valkey: Server, old_folder: Path) -> None:
    def run(folder: Path, *steps: str) -> list[str]:
        command = [sys.executable, "-m", unique_sender.__name__, valkey.url, *steps]
        return subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()

    assert run(old_folder, "bill") == ["True True"]
    assert run(ROOT, "bill", "mail", "mail") == ["False False", "True True", "False False"]
    assert run(old_folder, "bill") == ["False False"]
    assert run(old_folder, "run") == ["ran", "ran"]
    assert run(ROOT, "mail") == ["True False"]
    assert run(old_folder, "mail")[0].startswith("False")
