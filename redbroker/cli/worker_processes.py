"""Runs several workers (`redbroker worker --workers 4`): one process each, because a process uses one processor.

    parent ─► worker on port 9092, with the console
           ─► worker on port 9093
           ─► …

The parent imports all modules before it forks. So the workers share their memory, and a new one starts in a fraction of
the time. The parent serves no clients. It restarts a worker that has died, and stops all on SIGTERM or Ctrl-C. If the
parent is killed, the workers stop, too.
"""

from __future__ import annotations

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
from redbroker.base.children import Deaths, end_of
from redbroker.broker.api import load
from redbroker.broker.listeners import listeners_of
from redbroker.cli import expected
from redbroker.cli.running import run
from redbroker.cli.serve import preload_worker, print_ready, serve
from redbroker.cli.worker_ports import settings_of_each

if TYPE_CHECKING:
    from multiprocessing.context import ForkProcess

    from redbroker.cli.serve import Ready
    from redbroker.settings.config import Settings

log = logging.getLogger("redbroker")

SIGNALS = (signal.SIGTERM, signal.SIGINT)
CHECK_S = 0.5
"""How often the parent checks the time while a worker waits for its restart, or all of them stop."""
STOP_MARGIN_S = 10.0


class Worker:
    """One worker: its settings, and its process while it runs."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.port = listeners_of(settings)[0].port
        self.process: ForkProcess | None = None
        self.link: Connection | None = None  # from the process; it closes when the process ends
        self.ready: Ready | None = None
        self.failure = ""  # why it could not start
        self.started_s = 0.0
        self.restart_s = 0.0  # when to start it next
        self.deaths = Deaths()

    def start(self, others: list[Connection]) -> None:
        """Start the process. `others` are the links of the other workers, which it must close."""
        self.link, link = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=work, args=(self, link, [*others, self.link]))
        self.process.start()
        link.close()
        self.failure = ""
        self.started_s = time.monotonic()

    def receive(self) -> bool:
        """Store the message of the process. Return False if the process has ended."""
        assert self.link is not None
        try:
            message = self.link.recv()
        except (EOFError, OSError):
            return False
        if isinstance(message, str):
            self.failure = message
        else:
            self.ready = message
        return True

    def ended(self) -> str:
        """Clean up after the end of the process. Return the reason of its end."""
        assert self.process is not None
        assert self.link is not None
        self.process.join()
        self.link.close()
        code = self.process.exitcode or 0
        self.process = None
        self.link = None
        return self.failure or end_of(code)


class Workers:
    """All workers of one command."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.workers = [Worker(each) for each in settings_of_each(settings)]
        self.kill_s = 0.0  # when those that have not stopped are killed; 0: they shall run
        self.announced = False
        self.exit_code = 0

    def run(self) -> int:
        """Run them until a signal arrives. Return the exit code."""
        for number in SIGNALS:
            signal.signal(number, lambda *_: self.stop())
        while not self.kill_s or any(worker.process for worker in self.workers):
            self._start_due()
            self._wait()
        return self.exit_code

    def stop(self) -> None:
        """Let all workers drain. A second call stops them at once."""
        self.kill_s = self.kill_s or time.monotonic() + 2 * self.settings.drain_ms / 1_000 + STOP_MARGIN_S
        for worker in self.workers:
            if worker.process is not None:
                worker.process.terminate()

    def _start_due(self) -> None:
        """Start the workers that do not run, unless they must wait."""
        for worker in self.workers:
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # `stop` must find every process
            try:
                if worker.process is None and not self.kill_s and time.monotonic() >= worker.restart_s:
                    worker.start([each.link for each in self.workers if each.link])
            finally:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def _wait(self) -> None:
        """Wait until a worker is ready or has ended, or until it is time to start or kill one."""
        links = [worker.link for worker in self.workers if worker.link]
        readable = wait(links, CHECK_S if self.kill_s or len(links) < len(self.workers) else None)
        for worker in self.workers:
            if worker.link not in readable:
                continue
            if not worker.receive():
                self._on_end(worker, worker.ended())
            elif self.announced and not worker.failure:
                log.info("The worker on port %d is ready again.", worker.port)
        if not self.announced and all(worker.ready for worker in self.workers):
            self._announce()
        if self.kill_s and time.monotonic() > self.kill_s:
            for worker in self.workers:
                if worker.process is not None:
                    worker.process.kill()

    def _announce(self) -> None:
        """Print one `ready` line for all workers."""
        self.announced = True
        ready = [worker.ready for worker in self.workers if worker.ready]
        several = {name: ", ".join(each[name] for each in ready) for name in ("kafka", "http") if name in ready[0]}
        print_ready(self.settings, ready[0] | several, len(ready))

    def _on_end(self, worker: Worker, reason: str) -> None:
        """Restart the worker later. If not all have been ready yet, stop the command instead."""
        if self.kill_s:
            return
        if self.announced:
            delay_s = worker.deaths.delay_s(worker.started_s)
            worker.restart_s = time.monotonic() + delay_s
            when = f"in {delay_s:.0f} s" if delay_s else "now"
            log.error("The worker on port %d has ended (%s). It starts again %s.", worker.port, reason, when)
        else:
            logs.report(worker.failure or f"The worker on port {worker.port} could not start ({reason}).")
            self.exit_code = 1
            self.stop()


def run_workers(settings: Settings) -> None:
    """Run `settings.workers` workers, and exit."""
    logs.configure(settings.log_format, settings.log_level)
    workers = Workers(settings)
    load()
    preload_worker(settings)
    with suppress(ImportError):
        import uvloop  # noqa: F401
    gc.freeze()  # so that the collector does not write to the memory that the workers share
    sys.exit(workers.run())


def work(worker: Worker, link: Connection, others: list[Connection]) -> None:
    """The process of one worker. `others` are the parent's ends of all links, which only the parent may keep open."""
    os.setpgrp()  # Ctrl-C reaches only the parent, which sends SIGTERM
    for each in others:
        each.close()
    for number in SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    logs.FIELDS["port"] = worker.port
    try:
        run(_serve(worker.settings, link))
    except Exception as failure:
        link.send(str(expected(failure)))
        sys.exit(1)


async def _serve(settings: Settings, link: Connection) -> None:
    loop = asyncio.get_running_loop()

    def parent_ended() -> None:
        loop.remove_reader(link.fileno())
        os.kill(os.getpid(), signal.SIGTERM)

    loop.add_reader(link.fileno(), parent_ended)
    await serve(settings, on_ready=link.send)
