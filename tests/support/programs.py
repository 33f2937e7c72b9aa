"""Runs Python code in a process of its own."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.warm_python import WARM

ROOT = Path(__file__).parents[2]
RUN_MODULE = """
import os, runpy, sys
_, root, folder, *sys.argv = sys.argv
os.environ["PYTHONPATH"] = root
sys.dont_write_bytecode = True  # tests rewrite their programs within a second
os.chdir(folder)
sys.path[:0] = [folder, root]
runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
"""


def build_warm_command(folder: Path, module: str, *arguments: str) -> list[str]:
    """Return a command that does what `python -m` does in `folder`, in a fork that has imported RedBroker.

    Start it without `cwd`: in another folder, it would be no fork.
    """
    return [*WARM, "-c", RUN_MODULE, str(ROOT), str(folder), module, *arguments]


def run_program(source: str, *arguments: str, python: Sequence[str] = (sys.executable,)) -> str:
    """Return what the program prints. It must end with code 0."""
    done = subprocess.run(
        [*python, "-c", source, *arguments], cwd=ROOT, timeout=60, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
