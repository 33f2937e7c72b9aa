"""Checks the types of a user's program."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path

from tests.support.tools import missing


def mypy_report(program: str, folder: Path) -> str:
    """What mypy reports in strict mode. In this process, it would leave millions of objects for garbage collections."""
    if not importlib.util.find_spec("mypy"):
        missing("mypy (with `make check`)")
    (folder / "program.py").write_text(program)
    words = [sys.executable, "-m", "mypy", "--strict", "--config-file", "pyproject.toml", str(folder / "program.py")]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    return done.stdout + done.stderr
