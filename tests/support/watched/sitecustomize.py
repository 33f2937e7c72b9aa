"""Records the imports during which a time limit of RedBroker runs, in any task or thread.

With this folder in PYTHONPATH, Python runs this before each program. It appends lines to the file in LATE_IMPORTS.
"""

import asyncio
import contextlib
import functools
import os
import sys
import weakref

import anyio

LIMITS = {}
"""The limits that run: the function that has set each."""
PIPELINES = weakref.WeakSet()


def place(frame):
    """`engine.startup.connect` for the innermost of our functions that has led to this frame."""
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("redbroker.") and module != "redbroker.base.background":
            return f"{module.removeprefix('redbroker.')}.{frame.f_code.co_name}"
        frame = frame.f_back
    return None


@contextlib.contextmanager
def running(seconds):
    key = object()
    if seconds is not None and (found := place(sys._getframe())):
        LIMITS[key] = found
    try:
        yield
    finally:
        LIMITS.pop(key, None)


async def enter(self, real=asyncio.Timeout.__aenter__):
    self.watched = running(self.when())
    self.watched.__enter__()
    return await real(self)


async def leave(self, *error, real=asyncio.Timeout.__aexit__):
    self.watched.__exit__(None, None, None)
    return await real(self, *error)


async def wait(*args, real=asyncio.wait, **named):
    with running(named.get("timeout")):
        return await real(*args, **named)


@contextlib.contextmanager
def scope(real, seconds, **named):
    with real(seconds, **named) as found, running(seconds):
        yield found


def watch_pipelines(kind):
    """Their commands have a limit, too: storage_timeout_ms."""

    def sending(self, real=kind.sending):
        PIPELINES.add(self)
        real(self)

    kind.sending = sending
    kind.is_watched = True


class Finder:
    def find_spec(self, name, path=None, target=None):
        kind = getattr(sys.modules.get("redbroker.engine.redis.pipeline"), "Pipeline", None)
        if kind is not None and not hasattr(kind, "is_watched"):
            watch_pipelines(kind)
        limits = {*LIMITS.values(), *("Redis" for each in PIPELINES if each._has_commands())}
        if limits and name not in sys.builtin_module_names:
            with open(os.environ["LATE_IMPORTS"], "a") as file:
                file.write(f"{name} {place(sys._getframe())} {' '.join(sorted(limits))}\n")


asyncio.Timeout.__aenter__ = enter
asyncio.Timeout.__aexit__ = leave
asyncio.wait = wait
anyio.fail_after = functools.partial(scope, anyio.fail_after)
anyio.move_on_after = functools.partial(scope, anyio.move_on_after)
os.register_at_fork(after_in_child=lambda: (LIMITS.clear(), PIPELINES.clear()))
sys.meta_path.insert(0, Finder())
