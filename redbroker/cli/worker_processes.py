"""Runs several workers (`redbroker worker --workers 4`): one process each, because a process uses one processor.

    parent ─► worker on port 9092, with the console
           ─► worker on port 9093
           ─► …

The parent imports all modules before it forks. So the workers share their memory, and a new one starts in a fraction of
the time. The parent serves no clients. It restarts a worker that has died, and stops all on SIGTERM or Ctrl-C. If the
parent is killed, the workers stop, too.

`redbroker run` has another supervisor, `redbroker/app/commands/processes.py`. That one runs the user's code, so it
starts new interpreters, does not know when they are ready, and does not restart an app that has failed. This one forks,
waits until all workers are ready, and from then on restarts a worker whatever has ended it, because clients need its
port. They share the backoff before a restart (`redbroker/base/children.py`).
"""

import asyncio
import gc
import logging
import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING

from redbroker.base import logs
from redbroker.base.children import RestartBackoff, describe_exit
from redbroker.broker.api import load_core_apis
from redbroker.cli import require_expected_error
from redbroker.cli.running import run
from redbroker.cli.serve import preload_worker, print_ready, serve
from redbroker.cli.wiring import preload_jobs
from redbroker.cli.worker_ports import build_worker_settings
from redbroker.engine.assembly import ACCEPTED_URLS
from redbroker.security.listeners import load_checked_listeners

if TYPE_CHECKING:
    from multiprocessing.context import ForkProcess

    from redbroker.cli.serve import Ready
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

SIGNALS = (signal.SIGTERM, signal.SIGINT)
CHECK_S = 0.5
"""How often the parent checks the time while a worker waits for its restart, or all of them stop."""
STOP_MARGIN_S = 10.0


class Worker:
    """One worker: its settings, and its process while it runs."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.port = load_checked_listeners(settings)[0].port
        self.process: ForkProcess | None = None
        self.pipe: Connection | None = None  # for messages from the process; it closes when the process ends
        self.ready: Ready | None = None  # the addresses that the process sends once clients can connect
        self.failure = ""  # the error message that the process sends if it fails
        self.started_s = 0.0
        self.restart_s = 0.0  # when to start it next
        self.deaths = RestartBackoff()

    def start(self, other_pipes: list[Connection]) -> None:
        """Fork the worker's process, with a new pipe for its messages to the parent.

        `other_pipes` are the parent's pipes to the other workers. The child inherits them, and must close its copies.
        """
        self.pipe, child_end = multiprocessing.Pipe()
        parent_pipes = [*other_pipes, self.pipe]
        self.process = multiprocessing.get_context("fork").Process(
            target=run_child, args=(self, child_end, parent_pipes)
        )
        self.process.start()
        child_end.close()
        self.failure = ""
        self.started_s = time.monotonic()

    def receive(self) -> bool:
        """Read a message of the process: its addresses into `ready`, or why it failed into `failure`.

        Return False if the process has ended instead.
        """
        assert self.pipe is not None
        try:
            message = self.pipe.recv()
        except EOFError, OSError:
            return False
        if isinstance(message, str):
            self.failure = message
        else:
            self.ready = message
        return True

    def reap(self) -> str:
        """Join the process that has ended, and close its pipe. Return its error message, or else how it exited."""
        assert self.process is not None
        assert self.pipe is not None
        self.process.join()
        self.pipe.close()
        exit_code = self.process.exitcode or 0
        self.process = None
        self.pipe = None
        return self.failure or describe_exit(exit_code)


class WorkerSupervisor:
    """Starts all workers of one command, restarts those that end, and stops them at a signal."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.workers = [Worker(worker_settings) for worker_settings in build_worker_settings(settings)]
        self.kill_deadline_s: float | None = None  # set by `stop`: workers that still run then are killed
        self.has_printed_ready = False
        self.exit_code = 0

    @property
    def is_stopping(self) -> bool:
        return self.kill_deadline_s is not None

    def run(self) -> int:
        """Keep the workers running until a signal arrives, and wait until all have ended. Return the exit code."""
        for signal_number in SIGNALS:
            signal.signal(signal_number, lambda *_: self.stop())
        while not self.is_stopping or any(worker.process for worker in self.workers):
            self._start_missing_workers()
            self._handle_next_events()
        return self.exit_code

    def stop(self) -> None:
        """Send SIGTERM to all workers, so that they finish their requests and exit.

        The first call also sets the deadline after which they are killed. A later call sends a second SIGTERM, on which
        workers stop at once.
        """
        if not self.is_stopping:
            self.kill_deadline_s = time.monotonic() + 2 * self.settings.drain_ms / 1_000 + STOP_MARGIN_S
        for worker in self.workers:
            if worker.process is not None:
                worker.process.terminate()

    def _start_missing_workers(self) -> None:
        """Start the workers that do not run, unless their backoff still lasts, or all are stopping."""
        for worker in self.workers:
            # Delay signals during the fork. Their handler calls `stop`, which would miss the new process.
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
            try:
                if worker.process is None and not self.is_stopping and time.monotonic() >= worker.restart_s:
                    worker.start([other.pipe for other in self.workers if other.pipe])
            finally:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def _handle_next_events(self) -> None:
        """Wait until a worker is ready or has ended, and handle that. After the deadline of a stop, kill all.

        While a worker waits for its restart, or all are stopping, this waits for at most `CHECK_S`.
        """
        pipes = [worker.pipe for worker in self.workers if worker.pipe]
        has_timer = self.is_stopping or len(pipes) < len(self.workers)
        readable = wait(pipes, timeout=CHECK_S if has_timer else None)
        for worker in self.workers:
            if worker.pipe not in readable:
                continue
            has_ended = not worker.receive()
            if has_ended:
                self._on_worker_ended(worker, worker.reap())
            elif self.has_printed_ready and not worker.failure:
                log.info("The worker on port %d is ready again.", worker.port)
        if not self.has_printed_ready and all(worker.ready for worker in self.workers):
            self._print_ready()
        if self.kill_deadline_s is not None and time.monotonic() > self.kill_deadline_s:
            for worker in self.workers:
                if worker.process is not None:
                    worker.process.kill()

    def _print_ready(self) -> None:
        """Print one `ready` line for all workers."""
        self.has_printed_ready = True
        ACCEPTED_URLS.add(self.settings.storage_url)  # a restarted worker is not refused while the others serve
        all_addresses = [worker.ready for worker in self.workers if worker.ready]
        combined = dict(all_addresses[0])
        for name in ("kafka", "http"):  # the other parts are the same for all, or only the first worker has them
            if name in combined:
                combined[name] = ", ".join(addresses[name] for addresses in all_addresses)
        print_ready(self.settings, combined, workers=len(all_addresses))

    def _on_worker_ended(self, worker: Worker, reason: str) -> None:
        """Schedule the restart of a worker whose process has ended, with a backoff if it ends repeatedly.

        If the command is still starting, report the failure and stop all workers instead, with exit code 1.
        """
        if self.is_stopping:
            return
        if self.has_printed_ready:
            delay_s = worker.deaths.next_delay_s(worker.started_s)
            worker.restart_s = time.monotonic() + delay_s
            when = f"in {delay_s:.0f} s" if delay_s else "now"
            log.error("The worker on port %d has ended (%s). It starts again %s.", worker.port, reason, when)
        else:
            logs.report_error(worker.failure or f"The worker on port {worker.port} could not start ({reason}).")
            self.exit_code = 1
            self.stop()


def run_workers(settings: Settings) -> None:
    """Run `settings.workers` workers, and exit."""
    logs.configure_logging(settings.log_format, settings.log_level)
    workers = WorkerSupervisor(settings)
    load_core_apis()
    with suppress(ModuleNotFoundError):  # the core also runs without features
        preload_jobs()  # or each worker would pause to import pydantic at the first request for a job
    preload_worker(settings)
    with suppress(ImportError):
        import uvloop  # noqa: F401  imported before the fork, too
    gc.freeze()  # so that the collector does not write to the memory that the workers share
    sys.exit(workers.run())


def run_child(worker: Worker, pipe: Connection, parent_pipes: list[Connection]) -> None:
    """Run one worker in the forked process. If it fails, send the reason through `pipe`, and exit with code 1.

    `parent_pipes` are the parent's ends of the pipes to all workers, which this process has inherited and closes. A
    worker notices the death of the parent when its pipe closes, and that happens only if no other process holds it.
    """
    os.setpgrp()  # Ctrl-C reaches only the parent, which sends SIGTERM
    for parent_pipe in parent_pipes:
        parent_pipe.close()
    for signal_number in SIGNALS:
        signal.signal(signal_number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # the parent has blocked them for the fork
    logs.PROCESS_LOG_FIELDS["port"] = worker.port
    try:
        run(_serve(worker.settings, pipe))
    except Exception as failure:
        pipe.send(str(require_expected_error(failure)))
        sys.exit(1)


async def _serve(settings: Settings, pipe: Connection) -> None:
    """Serve clients, and send the addresses through `pipe` when ready. Drain if the parent's end of it closes."""
    loop = asyncio.get_running_loop()

    def on_parent_ended() -> None:
        loop.remove_reader(pipe.fileno())
        os.kill(os.getpid(), signal.SIGTERM)

    # The parent never writes to the pipe, so it becomes readable only when the parent's end closes.
    loop.add_reader(pipe.fileno(), on_parent_ended)
    await serve(settings, on_ready=pipe.send)
