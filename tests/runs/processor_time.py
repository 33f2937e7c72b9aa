"""Reads from /proc how much processor time a process has used together with the programs that it has started."""

import os
from pathlib import Path

TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def read_family_cpu_s(pid: int) -> float:
    """Return the processor seconds of a process and of all its descendants, also of those that have ended.

    Return 0 if the process is gone, or if the system has no /proc.
    """
    folder = Path(f"/proc/{pid}")
    try:
        fields = (folder / "stat").read_text().rpartition(")")[2].split()
        threads = list((folder / "task").iterdir())
    except OSError:
        return 0.0
    seconds = sum(map(int, fields[11:15])) / TICKS_PER_S  # utime, stime, cutime and cstime
    for thread in threads:
        try:
            children = (thread / "children").read_text().split()
        except OSError:  # the thread has just ended
            continue
        seconds += sum(read_family_cpu_s(int(child)) for child in children)
    return seconds
