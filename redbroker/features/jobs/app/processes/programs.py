"""Kills a child with the programs that it has started.

Each child leads a session and a process group. Some programs leave the group, for example `timeout`, or the session.
On Linux, /proc shows them. Only a daemon is not found: it has left the session, and its parent has ended.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

WAIT_S = 3.0
"""A process that waits for a disk can need longer to end. It runs none of its code any more."""
POLL_S = 0.002


class Process(NamedTuple):
    """A process as /proc shows it."""

    pid: int
    parent_pid: int
    session: int


def kill_with_programs(child_pid: int) -> None:
    """Kill a child and all programs that it has started, and block until they have ended, or for `WAIT_S`.

    The child itself may have ended before.
    """
    _try_to_signal(os.killpg, child_pid, signal.SIGSTOP)  # stop it, so that it starts no program during the search
    sessions = {child_pid}  # a child leads its own session and process group, so both have its id
    end_s = time.monotonic() + WAIT_S
    while True:
        pids = _find_session_members(sessions)
        _try_to_signal(os.killpg, child_pid, signal.SIGKILL)
        for pid in pids:
            _try_to_signal(os.kill, pid, signal.SIGKILL)
        if not pids or time.monotonic() > end_s:
            return
        time.sleep(POLL_S)


def _try_to_signal(send: Callable[[int, int], None], pid: int, signal_number: int) -> None:
    """Send a signal with `os.kill` or `os.killpg`, unless the process is gone or belongs to another user."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        send(pid, signal_number)


def _find_session_members(sessions: set[int]) -> set[int]:
    """Return the ids of all processes in these sessions, and in the sessions that those processes have started.

    The ids of such further sessions are added to the set `sessions`, so that the caller's next search includes them.
    """
    processes = list(_iter_processes())
    while True:
        pids = {process.pid for process in processes if process.session in sessions}
        started_sessions = {process.session for process in processes if process.parent_pid in pids}
        if started_sessions <= sessions:
            return pids
        sessions |= started_sessions


def _iter_processes() -> Iterator[Process]:
    """Yield each process that has not ended. Without /proc, yield nothing."""
    if not os.path.exists("/proc/self/stat"):
        return
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as file:
                _, _, fields = file.read().rpartition(b")")  # the command before them can contain spaces
                state, parent_pid, _, session, *_ = fields.split()
                if state not in b"ZX":  # neither a zombie nor dead
                    yield Process(int(name), int(parent_pid), int(session))
