"""Counts the bytes of records and jobs that a request loads from Redis. Its response can be much smaller."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TypeVar

T = TypeVar("T")


@dataclass
class Loads:
    """What a task has loaded so far, with the tasks that it has started."""

    check: Callable[[], None] | None
    nbytes: int = 0


LOADS: ContextVar[Loads | None] = ContextVar("redbroker_loads", default=None)


@contextmanager
def counting_loads(check: Callable[[], None] | None = None) -> Iterator[Loads]:
    """Count what the block loads. An outer block counts it, too. `check`: see `check_loads`."""
    token = LOADS.set(loads := Loads(check))
    try:
        yield loads
    finally:
        LOADS.reset(token)
        count_load(loads.nbytes)


def check_loads() -> None:
    """Raise KafkaError if the request must not load more. Long loops call it where they can stop."""
    if (loads := LOADS.get()) and loads.check:
        loads.check()


def count_load(nbytes: int) -> None:
    """So many bytes were loaded."""
    if loads := LOADS.get():
        loads.nbytes += nbytes


def loaded(reply: T) -> T:
    """Count a reply of Redis, and return it."""
    if LOADS.get():
        count_load(sum(len(each) for each in (reply if isinstance(reply, list) else [reply]) if type(each) is bytes))
    return reply
