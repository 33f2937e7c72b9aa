"""How many files, and so connections, a worker may have open."""

import resource
import sys
from contextlib import suppress

OTHER_FILES = 128
"""Connections to Redis and of the HTTP port, certificates and logs: without them, a worker cannot serve any client. Up
to half of these files are also for clients that log in while the worker is full (connection_slots.py)."""
ASSUMED_FILES_MAX = 10_240
"""What macOS allows at least if it reports no limit."""


def raise_open_files_limit() -> int:
    """Raise the limit of open files as far as the system allows, and return how many clients fit into it.

    systemd and shells set a soft limit of 1,024 to protect programs that use select(). A worker does not use select(),
    so it can safely raise the limit. The result leaves some files for Redis connections, logs and the like.
    """
    limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit not in (hard_limit, resource.RLIM_INFINITY):
        new_limit = hard_limit if hard_limit != resource.RLIM_INFINITY else max(limit, ASSUMED_FILES_MAX)
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard_limit))
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return sys.maxsize
    reserved_files = min(OTHER_FILES, limit // 2)
    return limit - reserved_files
