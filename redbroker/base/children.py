"""The command line of a Python process that RedBroker starts, its end, and the delay before its restart."""

import signal
import sys
import time
from pathlib import Path

RESTART_S_MAX = 30.0
STABLE_S = 60.0
"""A process that has run for this long restarts at once if it dies."""


def build_module_command(name: str) -> list[str]:
    """Return the command that runs a module in a child process: `python -P -m name`.

    -P keeps the current folder out of `sys.path`. Otherwise a user's file such as `secrets.py` would hide the module of
    that name. The flag is left out if this process has imported RedBroker from the current folder, as with `python -m`
    in a checkout, because the child must find RedBroker there, too.
    """
    package_parent = Path(__file__).parents[2]
    is_checkout = sys.path[0] in ("", str(package_parent)) and package_parent.samefile(".")
    flags = [] if is_checkout else ["-P"]
    return [sys.executable, *flags, "-m", name]


def describe_exit(code: int) -> str:
    """Describe how a process with this exit code has ended: `exit code 1`, or `killed by SIGKILL` for -9."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"killed by signal {-code}"


class RestartBackoff:
    """Computes the delay before a process is restarted. `count` is how often it has died in quick succession."""

    count = 0

    def next_delay_s(self, started_s: float) -> float:
        """Count a death of the process that started at `started_s` (monotonic), and return the delay of its restart.

        The delay is 0 after the first death, or if the process ran for more than `STABLE_S`. With each further death in
        quick succession it grows: 1 s, 2 s, 4 s and so on, up to `RESTART_S_MAX`.
        """
        was_stable = time.monotonic() - started_s > STABLE_S
        self.count = 1 if was_stable else min(self.count + 1, 100)  # the cap keeps the power below finite
        if self.count <= 1:
            return 0.0
        return min(RESTART_S_MAX, 2.0 ** (self.count - 2))
