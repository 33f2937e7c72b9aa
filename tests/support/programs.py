"""Runs Python code in a process of its own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]


def run_program(source: str, *arguments: str, python: Sequence[str] = (sys.executable,)) -> str:
    """Return what the program prints. It must end with code 0."""
    done = subprocess.run(
        [*python, "-c", source, *arguments], cwd=ROOT, timeout=60, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
