"""Makes all that differs between two runs of Python depend on a seed. It cannot be undone, so each run has a process.

The hashes of texts are fixed before Python starts, by PYTHONHASHSEED.
"""

import asyncio
import contextlib
import gc
import os
import random
import socket
import sys
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import Any


def make_repeatable(seed: int) -> None:
    """Call it before the run."""
    random.seed(seed)
    os.urandom = random._urandom = random.Random(f"bytes {seed}").randbytes  # type: ignore[attr-defined]
    os.getpid = lambda: 1
    socket.gethostname = lambda: "host"
    number_objects()
    gc.collect()
    gc.freeze()
    gc.disable()  # when it runs depends on all that Python has done before. `run.py` calls it by the virtual clock


def number_objects() -> None:
    """The order of a set of objects depends on their addresses. Give them numbers instead, as they are first hashed."""
    numbers: dict[int, tuple[int, object]] = {}  # it keeps the objects, so no other gets the address of one

    def number(self: object) -> int:
        return (numbers.get(id(self)) or numbers.setdefault(id(self), (len(numbers), self)))[0]

    class Future(asyncio.Future[Any]):
        __hash__ = number

    class Task(asyncio.Task[Any]):
        __hash__ = number

    def number_classes(name: str, module: ModuleType) -> None:
        for each in list(vars(module).values()) if name.startswith(("redbroker.", "tests.")) else ():
            is_class = issubclass(type(each), type)  # `isinstance` would load a lazy object, such as Django's settings
            if is_class and each.__module__ == name and each.__hash__ is object.__hash__:
                with contextlib.suppress(TypeError):  # a class of the C code
                    each.__hash__ = number  # type: ignore[method-assign, assignment]

    def import_later(loader: SourceFileLoader, module: ModuleType) -> None:
        exec_module(loader, module)
        number_classes(module.__name__, module)

    asyncio.futures.Future, asyncio.tasks.Task = Future, Task  # type: ignore[misc]  # what event loops create
    exec_module = SourceFileLoader.exec_module
    SourceFileLoader.exec_module = import_later
    for name, module in list(sys.modules.items()):
        number_classes(name, module)
