"""`make coverage` counts what has run, also in a process that is killed, and names the other lines."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import ROOT

MODULE = '''"""Has nine statements."""
import os

def describe(number):
    if number > 0:
        return "positive"
    print(number)
    return "other"

def die():
    os.getpid()
    os.kill(os.getpid(), 9)
'''
TESTS = """
import subprocess, sys
from redbroker import numbers

def test_numbers():
    assert numbers.describe(1) == "positive"
    assert numbers.__doc__ == "Has nine statements."

def test_child():
    assert subprocess.run([sys.executable, "-c", "from redbroker import numbers; numbers.die()"]).returncode == -9
"""


@pytest.mark.long
def test_a_killed_process_counts_and_a_branch_that_is_not_taken_is_named(tmp_path: Path) -> None:
    package = tmp_path / "redbroker"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "numbers.py").write_text(MODULE)
    (tmp_path / "test_numbers.py").write_text(TESTS)

    result = subprocess.run(
        [sys.executable, "-m", "tests.runs.coverage", "test_numbers.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result
    assert "7 of 9 statements have run: 77.78%" in result.stdout
    assert (tmp_path / "build/coverage.txt").read_text() == "redbroker/numbers.py: 7 8\n"
    assert not list(package.rglob("*.pyc")), "later programs would run with probes"
