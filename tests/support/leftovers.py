"""Finds what an object still holds, by following all references from it."""

import asyncio
import gc
import logging
from collections import deque
from collections.abc import Callable
from types import FrameType, FunctionType, ModuleType

# These lead to all other objects of the process, including those of the test.
SHARED_TYPES = (type, ModuleType, FrameType, asyncio.AbstractEventLoop, asyncio.Task, logging.Logger)


def find_holders(root: object, is_leftover: Callable[[object], bool]) -> set[str]:
    """Return the shortest path from `root` to each leftover, as the names of the types on the way."""
    paths = set()
    visited = {id(root): root}  # it keeps the objects alive, so that no id is used again
    waiting = deque([(root, type(root).__name__)])
    while waiting:
        holder, path = waiting.popleft()
        for held in _list_references(holder):
            if id(held) in visited or isinstance(held, SHARED_TYPES):
                continue
            visited[id(held)] = held
            if is_leftover(held):
                paths.add(path)
            else:
                waiting.append((held, f"{path} > {type(held).__name__}"))
    return paths


def _list_references(holder: object) -> list[object]:
    if isinstance(holder, FunctionType):
        return list(holder.__closure__ or ())  # without the globals of its module
    if isinstance(holder, dict):
        return [*holder.keys(), *holder.values()]  # the collector skips keys that are strings
    return gc.get_referents(holder)
