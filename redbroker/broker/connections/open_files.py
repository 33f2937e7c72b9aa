"""How many files, and so connections, a worker may have open."""

from __future__ import annotations

import resource
import sys
from contextlib import suppress

OTHER_FILES = 128
"""Connections to Redis and of the HTTP port, certificates and logs: without them, a worker cannot serve any client. Up
to half of these files are also for clients that log in while the worker is full (places.py)."""
UNKNOWN_MAX = 10_240
"""What macOS allows at least if it reports no limit."""


def clients_possible() -> int:
    """Raise the limit of this process as far as the system allows, and return how many clients fit into it.

    systemd and shells begin with 1,024, because programs that use select() fail with more. A worker does not use it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft not in (hard, resource.RLIM_INFINITY):
        with suppress(ValueError, OSError):
            soft = hard if hard != resource.RLIM_INFINITY else max(soft, UNKNOWN_MAX)
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft - min(OTHER_FILES, soft // 2)
