"""The functions that an application passes to operations: of the value, or of key and value, as in Kafka Streams."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from os.path import basename
from typing import Any

from redbroker.base.callables import signature_of
from redbroker.streams.records import Records
from redbroker.streams.topology import wrong

log = logging.getLogger(__name__)

CONSTANT = frozenset((int, float, str, bool, bytes, type(None)))
"""Functions cannot change such values."""
POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def takes_key(function: Callable[..., Any], others: int = 0) -> bool:
    """Whether a function needs two arguments, besides `others`: then it gets key and value, otherwise the value."""
    parameters = signature_of(function).parameters.values()
    needed = [each for each in parameters if each.kind in POSITIONAL and each.default is each.empty]
    return len(needed) == 2 + others


def with_key(
    function: Callable[..., Any], others: int = 0, *, several: bool = False, awaited: bool = False
) -> Callable[..., Any]:
    """A function that takes key, value and `others` more arguments. Raises if it has other parameters.

    several   it may be a generator. Otherwise, the generator would be its result, which is always true
    awaited   it may be async
    """
    if not callable(function):
        raise wrong(f"{function!r} is not a function. Fix: pass one, such as lambda value: …")
    if inspect.isasyncgenfunction(function) or (inspect.iscoroutinefunction(function) and not awaited):
        raise wrong(f"{function.__name__} is async, and only map_async calls async functions. Fix: call it there")
    if inspect.isgeneratorfunction(function) and not several:
        raise wrong(f"{function.__name__} has a yield, and only flat_map takes several results. Fix: return one value")
    if takes_key(function, others):
        return function
    if not _accepts(function, 1 + others):
        name = getattr(function, "__name__", repr(function))
        least = 1 + others
        raise wrong(f"{name} has the wrong number of parameters. Fix: {least}, or {least + 1} to get the key, too")
    if others == 1:  # faster than the next line
        return lambda key, value, other: function(value, other)
    return lambda key, *arguments: function(*arguments)


def fold(function: Callable[..., Any], update: Callable[[Any, Any, Any], Any]) -> Callable[[Any, Any, Any], Any]:
    """`update(key, value, aggregate)`, which calls a function of the application, and returns the next aggregate.

    Its `return` may be missing: see `is_changed`. Only the calls before the first result are checked.
    """
    is_checked = False

    def call(key: Any, value: Any, aggregate: Any) -> Any:
        nonlocal is_checked
        if is_checked or aggregate is None:
            return update(key, value, aggregate)
        before = repr(aggregate)
        result = update(key, value, aggregate)
        is_checked = result is not None or is_changed(function, key, before, aggregate)
        return result

    return call


def is_changed(function: Callable[..., Any], key: Any, before: str, value: Any) -> bool:
    """Whether a function that returned None has changed its argument, whose `repr` was `before`. Then it is logged.

    None deletes a value, and can be the intention. But if the argument is changed, `return` may be missing.
    """
    if before == repr(value):
        return False
    name = getattr(function, "__name__", repr(function))
    code = getattr(function, "__code__", None)
    place = name if code is None else f"{name} ({basename(code.co_filename)}:{code.co_firstlineno})"
    log.warning("%s has changed the value of %r and returned None. Fix: return the value.", place, key)
    return True


def check_initial(function: Callable[[], Any]) -> None:
    """Raise if `initial` is a value, and not a function that returns it."""
    if not callable(function) or not _accepts(function, 0):
        shown = "…" if callable(function) else repr(function)
        raise wrong(f"initial= must be a function without parameters. Fix: lambda: {shown}")


def _accepts(function: Callable[..., Any], arguments: int) -> bool:
    try:
        signature_of(function).bind(*range(arguments))
    except TypeError:
        return False
    return True


def over(function: Callable[..., Any], *, several: bool = False) -> Callable[[Records], list[Any]]:
    """A function that returns the results for all records. `several`: see `with_key`."""
    with_key(function, several=several)
    if takes_key(function):
        return lambda records: call_each(function, records.keys, records.values)
    return lambda records: call_each(function, records.values)


def over_values(function: Callable[..., Any]) -> Callable[[Records], list[Any]]:
    """The same for a function that returns new values. Its `return` may be missing, as in `fold`."""
    change = over(function)
    is_checked = False

    def call(records: Records) -> list[Any]:
        nonlocal is_checked
        if is_checked or not records.values:
            return change(records)
        before = repr(records.values[0])
        results = change(records)
        is_checked = results[0] is not None or is_changed(function, records.keys[0], before, records.values[0])
        return results

    return call


def call_each(function: Callable[..., Any], *columns: Sequence[Any]) -> list[Any]:
    """Call a function of the application for each row of some columns.

    If it raises StopIteration, as `next` does, `map` would end, and all later rows would be missing.
    """
    results = list(map(function, *columns))
    if len(results) < len(columns[0]):
        raise ValueError("a function raised StopIteration. Fix: next(…, None) returns None if there is nothing")
    return results


def own_copy(value: Any) -> Any:
    """A copy of a value that a function may change before the next operation gets it.

    Kafka Streams passes each result on at once. Here, results wait for the others of their batch.
    """
    return value if type(value) in CONSTANT else deepcopy(value)


@contextmanager
def cancelled_as_failure() -> Iterator[None]:
    """Let a record fail if a function raises CancelledError, for example because it awaits a cancelled task.

    asyncio would take this for the end of the stream task, and nothing would report it.
    """
    try:
        yield
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise ValueError("a function raised CancelledError") from error
