"""The command line of a Python process that RedBroker starts."""

from __future__ import annotations

import sys
from pathlib import Path


def python_module(name: str) -> list[str]:
    """Return `python -P -m name`. Without -P, a file such as `secrets.py` in the current folder would replace a module.

    Only if this process has found RedBroker itself there, as with `python -m` in a checkout, the child must, too.
    """
    here = Path(__file__).parents[2]
    is_checkout = sys.path[0] in ("", str(here)) and here.samefile(".")
    return [sys.executable, *([] if is_checkout else ["-P"]), "-m", name]
