"""Kills a child with the programs that it has started.

Each child leads a session and a process group. Some programs leave the group, for example `timeout`, or the session.
On Linux, /proc shows them. Only a daemon is not found: it has left the session, and its parent has ended.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator

WAIT_S = 3.0
"""A process that waits for a disk can need longer to end. It runs none of its code any more."""
PAUSE_S = 0.002


def kill_with_programs(child: int) -> None:
    """Kill the processes, and wait until they have ended. The child itself may have ended before."""
    _signal(os.killpg, child, signal.SIGSTOP)  # so it starts no program during the search
    sessions = {child}
    end_s = time.monotonic() + WAIT_S
    while True:
        found = _members(sessions)
        _signal(os.killpg, child, signal.SIGKILL)
        for pid in found:
            _signal(os.kill, pid, signal.SIGKILL)
        if not found or time.monotonic() > end_s:
            return
        time.sleep(PAUSE_S)


def _signal(send: Callable[[int, int], None], pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        send(pid, number)


def _members(sessions: set[int]) -> set[int]:
    """The processes of some sessions. Sessions that they have started are added."""
    processes = list(_processes())
    while True:
        found = {pid for pid, _, session in processes if session in sessions}
        started = {session for _, parent, session in processes if parent in found} - sessions
        if not started:
            return found
        sessions |= started


def _processes() -> Iterator[tuple[int, int, int]]:
    """Id, parent and session of each process that has not ended. Nothing without /proc."""
    for name in os.listdir("/proc") if os.path.exists("/proc/self/stat") else ():
        if name.isdigit():
            with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as file:
                state, parent, _, session, *_ = file.read().rpartition(b")")[2].split()
                if state not in b"ZX":
                    yield int(name), int(parent), int(session)
