"""Counts the bytes of records and jobs that a request loads from Redis. Its response can be much smaller."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TypeVar

T = TypeVar("T")


@dataclass
class Loads:
    """What a task has loaded so far, with the tasks that it has started."""

    nbytes: int = 0


LOADS: ContextVar[Loads | None] = ContextVar("redbroker_loads", default=None)


@contextmanager
def counting_loads() -> Iterator[Loads]:
    """Count what the block loads."""
    token = LOADS.set(loads := Loads())
    try:
        yield loads
    finally:
        LOADS.reset(token)


def count_load(nbytes: int) -> None:
    """So many bytes were loaded."""
    if loads := LOADS.get():
        loads.nbytes += nbytes


def loaded(reply: T) -> T:
    """Count a reply of Redis, and return it."""
    if LOADS.get():
        count_load(sum(len(each) for each in (reply if isinstance(reply, list) else [reply]) if type(each) is bytes))
    return reply
