"""Forks a process that runs one function, in a session of its own.

Ctrl-C and signals to the app's process group do not reach another session. systemd sends SIGTERM to each process of a
service, so the new process also ignores the signals that stop an app. The app ends it when its jobs are finished.
"""

import os
import signal
import traceback
from collections.abc import Callable

from redbroker.base.stop_signals import DEFAULT_STOP_HANDLERS, ignore_stop_signals
from redbroker.features.jobs.app.processes.inherited import flush_output


def fork(main: Callable[[], None]) -> int:
    """Run `main` in a new process with its own session, and return the id of that process. Raises OSError.

    Only the parent returns from this function. The new process ignores the signals that stop an app, and exits when
    `main` has ended.
    """
    flush_output()  # otherwise both processes would write what is buffered
    parent_pid = os.getpid()
    # Block the stop signals during the fork, so that none reaches the new process before it ignores them.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, DEFAULT_STOP_HANDLERS)
    try:
        if pid := os.fork():
            return pid
    finally:
        if os.getpid() == parent_pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
    # Only the new process gets here.
    exit_code = 1
    try:
        os.setsid()
        signal.set_wakeup_fd(-1)  # disable it: it would pass signals to the event loop of the parent
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        ignore_stop_signals()
        main()
        exit_code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        flush_output()
        os._exit(exit_code)


def describe_exit(exit_code: int) -> str:
    """Return a phrase such as `was killed by SIGSEGV`. As in `subprocess`, a negative exit code is a signal."""
    if exit_code >= 0:
        return f"has exited with status {exit_code}"
    signal_number = -exit_code
    try:
        description = f"was killed by {signal.Signals(signal_number).name}"
    except ValueError:
        description = f"was killed by signal {signal_number}"
    if signal_number == signal.SIGKILL:
        description += ", for example because memory ran out"
    return description
