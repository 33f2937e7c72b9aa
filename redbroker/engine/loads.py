"""Counts the bytes of records and jobs that a request loads from Redis. Its response can be much smaller."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass
class Loads:
    """Counts the bytes that a task has loaded from Redis, including the loads of the tasks that it has started.

    `check` raises KafkaError if the request must not load more. It is None if there is no limit. A list that can
    be continued ends after `page_bytes`, if that is set.
    """

    check: Callable[[], None] | None
    nbytes: int = 0
    page_bytes: int | None = None


LOADS: ContextVar[Loads | None] = ContextVar("redbroker_loads", default=None)


@contextmanager
def counting_loads(check: Callable[[], None] | None = None) -> Iterator[Loads]:
    """Count the bytes that the `with` block loads from Redis, and yield the counter.

    If blocks are nested, the count of the inner one is added to the outer one at its end. `check` is a function that
    raises KafkaError if the request must not load more. Code in the block runs it by calling `check_loads`.
    """
    loads = Loads(check)
    token = LOADS.set(loads)
    try:
        yield loads
    finally:
        LOADS.reset(token)
        count_load(loads.nbytes)


def check_loads() -> None:
    """Raise KafkaError if the request must not load more. Long loops call it where they can stop."""
    loads = LOADS.get()
    if loads and loads.check:
        loads.check()


def limit_page_bytes(nbytes: int) -> int:
    """Return how many bytes one page of a list may load: `nbytes`, or less if the quota of the request demands it."""
    loads = LOADS.get()
    if loads is None or loads.page_bytes is None:
        return nbytes
    return min(nbytes, loads.page_bytes)


def count_load(nbytes: int) -> None:
    """Add bytes to what the current request has loaded. Does nothing outside of `counting_loads`."""
    if loads := LOADS.get():
        loads.nbytes += nbytes


def count_reply[T](reply: T) -> T:
    """Add the bytes of a Redis reply to what the current request has loaded, and return the reply unchanged."""
    if LOADS.get():
        values = reply if isinstance(reply, list) else [reply]
        count_load(sum(len(value) for value in values if type(value) is bytes))
    return reply
