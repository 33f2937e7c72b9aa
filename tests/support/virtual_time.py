"""An event loop that never waits: if nothing can run, its clock moves to the next timer.

    asyncio.Runner(loop_factory=VirtualLoop).run(asyncio.sleep(3600))      # ends at once

In the thread of such a loop, the functions of `time` return its clock. So the code under test needs no change. It must
not wait for a socket, a thread or a process, because the clock does not: use the engine in memory.
"""

import asyncio
import contextlib
import functools
import selectors
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

START_S = 1_000.0
"""`time.monotonic` at the start. Some code takes 0 for "never"."""
WALL_S = 1_800_000_000.0
"""How far `time.time` is ahead of that."""
ITERATION_S = 0.00001
"""What an iteration takes. Otherwise a loop with `sleep(0)` would stop the clock."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """The loop. A test may change `wall_s`: then `time.time` jumps."""

    def __init__(self, iteration_s: float = ITERATION_S) -> None:
        self.iteration_s = iteration_s
        self.now_s = START_S
        self.wall_s = WALL_S
        super().__init__(_Skipping(self))

    def time(self) -> float:
        return self.now_s

    def run_forever(self) -> None:
        with clocks_of_loops():
            super().run_forever()

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Call the function without a thread."""

        async def call() -> Any:
            return func(*args)

        return self.create_task(call())


class _Skipping(selectors.DefaultSelector):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> Any:
        ready = super().select(None if timeout is None else 0)
        self._loop.now_s += self._loop.iteration_s + (0 if ready else timeout or 0)
        return ready


def _clock(real: Callable[[], Any], virtual: Callable[[VirtualLoop], Any]) -> tuple[Callable[[], Any], Any]:
    def now() -> Any:
        loop = asyncio._get_running_loop()
        return virtual(loop) if isinstance(loop, VirtualLoop) else real()

    return real, staticmethod(now)  # as the real one, it is no method in a class


CLOCKS = (
    _clock(time.monotonic, lambda loop: loop.time()),
    _clock(time.perf_counter, lambda loop: loop.time()),
    _clock(time.time, lambda loop: loop.time() + loop.wall_s),
    _clock(time.time_ns, lambda loop: round(loop.time() * 1e9) + round(loop.wall_s * 1e9)),
)
VIRTUAL = {id(real): replacement for real, replacement in CLOCKS}


@contextlib.contextmanager
def clocks_of_loops() -> Iterator[None]:
    """Replace the clocks in `time`, and where RedBroker has them already: in modules, and as defaults of classes."""
    with contextlib.ExitStack() as patches:
        for owner, name in _places(len(sys.modules)):
            if (after := _replaced(before := getattr(owner, name))) is not before:
                patches.callback(setattr, owner, name, before)
                setattr(owner, name, after)
        yield


_found: dict[tuple[Any, str], None] = {(time, real.__name__): None for real, _ in CLOCKS}


@functools.lru_cache(1)
def _places(modules: int) -> list[tuple[Any, str]]:
    """Where clocks are. The search takes longer than most tests, so it is repeated only after an import."""
    for module in [each for name, each in list(sys.modules.items()) if name.startswith("redbroker.")]:
        for name, value in list(vars(module).items()):
            if id(value) in VIRTUAL or (time, name) in _found:
                _found[module, name] = None  # by its name: a test may have replaced it for now
            elif issubclass(type(value), type) and (init := vars(value).get("__init__")):  # not by a lazy `__class__`
                for place in ("__defaults__", "__kwdefaults__"):
                    if _replaced(defaults := getattr(init, place, None)) is not defaults:
                        _found[init, place] = None
    return list(_found)


def _replaced(value: Any) -> Any:
    """A clock, or the defaults of a function, with virtual clocks. Without a real clock, it is the same object."""
    if isinstance(value, dict) and not VIRTUAL.keys().isdisjoint(map(id, value.values())):
        return {name: VIRTUAL.get(id(each), each) for name, each in value.items()}
    if isinstance(value, tuple) and not VIRTUAL.keys().isdisjoint(map(id, value)):
        return tuple(VIRTUAL.get(id(each), each) for each in value)
    return VIRTUAL.get(id(value), value)
