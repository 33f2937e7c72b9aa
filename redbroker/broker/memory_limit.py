"""How much memory this process may use."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

CGROUP_FILES = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")  # version 2, version 1
RECENT_SHARE = 16
RECENT_BYTES_MAX = 1 << 30


def read_memory_limit() -> int:
    """Return the memory of the machine, or the limit of the container if that is smaller, in bytes."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for file in CGROUP_FILES:
        try:
            limits.append(int(Path(file).read_text()))
        except OSError, ValueError:  # ValueError: "max"
            continue
    return min(limits)


def compute_recent_bytes_max(settings: Settings) -> int:
    """Return how much memory a worker may use to keep the newest records.

    By default, the workers of one command share a sixteenth of the available memory, and at most 1 GiB.
    """
    if settings.recent_bytes_max is not None:
        return settings.recent_bytes_max
    shared_bytes = min(read_memory_limit() // RECENT_SHARE, RECENT_BYTES_MAX)
    return shared_bytes // settings.workers
