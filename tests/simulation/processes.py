"""Processes that share one thread and one virtual clock. Each is an event loop of its own.

So a process dies or pauses as a real one does: its loop is not run, and no `finally` is. This file uses the private
queues of asyncio's loop.
"""

import asyncio
import heapq
import math
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from tests.support.virtual_time import ITERATION_S, START_S, VirtualLoop, clocks_of_loops

BUSY_MAX = 100_000
"""So many iterations without a wait are a loop that never ends."""


class Process(VirtualLoop):
    """One process.

    connect   opens its connections; see `network.py`
    """

    connect: Callable[[Process, Any, str], Coroutine[Any, Any, Any]]

    def __init__(self, machine: Machine, name: str) -> None:
        super().__init__()
        self.machine = machine
        self.name = name
        self.is_dead = False
        self.is_paused = False
        self._thread_id = threading.get_ident()
        self._left = math.inf
        self._then = lambda: None
        machine.processes.append(self)

    def time(self) -> float:
        return self.machine.now_s

    async def create_connection(self, factory: Any, host: str, port: int, ssl: None = None) -> Any:  # type: ignore[override]
        return await self.connect(self, factory, host)

    def after(self, callbacks: int, then: Callable[[], None]) -> None:
        """Call `then` when so many more callbacks have run. So a fault can be at any await."""
        self._left = callbacks
        self._then = then

    def kill(self) -> None:
        """Never run again. Its objects stay: the garbage collector would run the `finally` blocks of its tasks."""
        self.is_dead = True
        self.machine.processes.remove(self)
        self.machine.remains += self, asyncio.all_tasks(self)

    def next_s(self) -> float:
        """When it has something to do."""
        if self.is_paused or self.is_dead:
            return math.inf
        if self._ready:
            return 0
        while self._scheduled and self._scheduled[0].cancelled():
            heapq.heappop(self._scheduled)
        return self._scheduled[0].when() if self._scheduled else math.inf

    def iterate(self) -> None:
        """Run one iteration."""
        while self._scheduled and self._scheduled[0].when() <= self.machine.now_s:
            self._ready.append(heapq.heappop(self._scheduled))
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        for _ in range(len(self._ready)):
            if not (handle := self._ready.popleft()).cancelled():
                handle._run()
                self._left -= 1
            if self._left <= 0:
                self._left = math.inf
                self._then()
            if self.is_paused or self.is_dead:
                break


class Machine:
    """Runs the process that has the earliest thing to do."""

    def __init__(self) -> None:
        self.now_s = START_S
        self.processes: list[Process] = []
        self.remains: list[object] = []

    def run(self, main: asyncio.Future[Any]) -> Any:
        """Run all processes until `main` is done, and return its result."""
        busy = 0
        with clocks_of_loops():
            while not main.done():
                times_s = [each.next_s() for each in self.processes]
                next_s = min(times_s)
                busy = busy + 1 if next_s <= self.now_s else 0
                next_s = max(next_s, self.now_s)
                due = [each for each, at_s in zip(self.processes, times_s, strict=True) if at_s <= next_s]
                if busy > BUSY_MAX:
                    raise RuntimeError(f"{due[0].name} never waits: {list(due[0]._ready)[:3]}")
                self.now_s = next_s + ITERATION_S
                for each in due:
                    if not (each.is_paused or each.is_dead):
                        each.iterate()
        asyncio._set_running_loop(None)
        return main.result()
