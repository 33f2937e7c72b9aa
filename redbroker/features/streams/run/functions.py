"""The functions that an application passes to operations: of the value, or of key and value, as in Kafka Streams."""

import asyncio
import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from types import NoneType, UnionType
from typing import Annotated, Any, Protocol, TypeVar, Union, get_args, get_origin

from redbroker.base.callables import resolve_signature
from redbroker.base.own_code import mark_as_own
from redbroker.features.streams.advice.functions import (
    CHANGED_WITHOUT_RETURN,
    check_is_one_value,
    check_runs_at_once,
    describe_function,
)
from redbroker.features.streams.plan.nodes import build_topology_error
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.values.first_result import FirstResultCheck

IMMUTABLE_TYPES = frozenset((int, float, str, bool, bytes, type(None)))
"""Functions cannot change such values."""
POSITIONAL_KINDS = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
OPTIONAL_SOURCE = re.compile(r"^\W*(None\b|(\w+\.)?Optional\[|(\w+\.)?Union\[.*\bNone\b)|\|\s*None'?$")
"""Finds in the source of an annotation that it includes None, and not only its items do."""
STOP_ITERATION_MESSAGE = "a function raised StopIteration. Fix: next(…, None) returns None if there is nothing"
BatchFunction = Callable[[Records], Iterator[Any]]
"""Returns an iterator that calls a function of the application for each record of a batch."""


def takes_key(function: Callable[..., Any], extra_arguments: int = 0) -> bool:
    """Return whether an application's function takes key and value, and not only the value.

    `extra_arguments` is how many more arguments follow the value. For example, it is 1 for `update(value, aggregate)`
    and `update(key, value, aggregate)`. Only required positional parameters count.
    """
    parameters = resolve_signature(function).parameters.values()
    positional = [parameter for parameter in parameters if parameter.kind in POSITIONAL_KINDS]
    required = [parameter for parameter in positional if parameter.default is parameter.empty]
    return len(required) == 2 + extra_arguments


def adapt_to_key(
    function: Callable[..., Any], extra_arguments: int = 0, *, allow_generator: bool = False, allow_async: bool = False
) -> Callable[..., Any]:
    """Return a version of an application's function that always takes key, value and 0 or 1 `extra_arguments`.

    If the function does not take the key, a wrapper drops it. Raises STREAMS_INVALID_TOPOLOGY if it is no function, has
    other parameters, or is of a kind that is not allowed:

    allow_generator   it may be a generator function. Elsewhere, a generator object would be mistaken for its result
    allow_async       it may be async
    """
    if not callable(function):
        raise build_topology_error(f"{function!r} is not a function. Fix: pass one, such as lambda value: …")
    if inspect.isasyncgenfunction(function) or (inspect.iscoroutinefunction(function) and not allow_async):
        raise build_topology_error(
            f"{function.__name__} is async, and only map_async calls async functions. Fix: call it there"
        )
    if inspect.isgeneratorfunction(function) and not allow_generator:
        raise build_topology_error(
            f"{function.__name__} has a yield, and only flat_map takes several results. Fix: return one value"
        )
    mark_as_own(function)
    has_key = takes_key(function, extra_arguments)
    if not has_key and not _accepts_arguments(function, 1 + extra_arguments):
        name = getattr(function, "__name__", repr(function))
        argument_count = 1 + extra_arguments
        raise build_topology_error(
            f"{name} has the wrong number of parameters. Fix: {argument_count}, or {argument_count + 1} to get the"
            " key, too"
        )
    if allow_async:
        return function if has_key else lambda key, *arguments: function(*arguments)
    check = FirstResultCheck(function, check_runs_at_once if allow_generator else check_is_one_value)
    # These run for each record, and are faster without *arguments.
    if extra_arguments and has_key:
        return check.call_with_three
    if extra_arguments:
        return lambda key, value, other: check.call(value, other)
    if has_key:
        return check.call_with_two
    return lambda key, value: check.call(value)


def warn_if_return_missing(
    function: Callable[..., Any], update: Callable[[Any, Any, Any], Any]
) -> Callable[[Any, Any, Any], Any]:
    """Wrap `update(key, value, aggregate)`, so that a warning is logged if the application's `return` is missing.

    `update` calls the application's `function`, and returns the next aggregate. A `return` seems to be missing if the
    result is None although the aggregate was changed in place. The wrapper stops checking once a checked call has
    returned something other than None, or has caused the warning.
    """
    is_checked = False

    def call(key: Any, value: Any, aggregate: Any) -> Any:
        nonlocal is_checked
        if is_checked or aggregate is None:
            return update(key, value, aggregate)
        repr_before = repr(aggregate)
        result = update(key, value, aggregate)
        is_checked = result is not None or warn_if_changed(function, key, repr_before, aggregate)
        return result

    return call


def warn_if_changed(function: Callable[..., Any], key: Any, repr_before: str, value: Any) -> bool:
    """Log a warning and return True if a function that returned None has changed its argument `value` in place.

    `repr_before` is the `repr` of the value before the call. A function may return None on purpose, to delete a value.
    But if it has also changed the value, its author has probably forgotten the `return`.
    """
    if repr_before == repr(value):
        return False
    location = describe_function(function)
    CHANGED_WITHOUT_RETURN.about(function=location, key=key).log()
    return True


def check_initial(function: Callable[[], Any]) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY unless the argument `initial=` is a function without parameters."""
    if not callable(function) or not _accepts_arguments(function, 0):
        suggested_result = "…" if callable(function) else repr(function)
        raise build_topology_error(f"initial= must be a function without parameters. Fix: lambda: {suggested_result}")


def _accepts_arguments(function: Callable[..., Any], count: int) -> bool:
    """Return whether a function can be called with `count` positional arguments."""
    try:
        resolve_signature(function).bind(*range(count))
    except TypeError:
        return False
    return True


def declares_none(function: Callable[..., Any], extra_arguments: int = 0) -> bool | None:
    """Return whether the annotation of a function's value includes None, or None if it declares no type.

    `extra_arguments` is how many arguments follow the value, as for `takes_key`.
    """
    parameters = resolve_signature(function).parameters.values()
    positional = [parameter for parameter in parameters if parameter.kind in POSITIONAL_KINDS]
    if not positional:
        return None
    index = 1 if takes_key(function, extra_arguments) else 0
    return _includes_none(positional[index].annotation)


def _includes_none(annotation: Any) -> bool | None:
    """Return whether a type includes None. Return None if the annotation is missing, or allows any type."""
    if annotation in (inspect.Parameter.empty, Any, object) or isinstance(annotation, TypeVar):
        return None
    if isinstance(annotation, str):  # it could not be evaluated
        return bool(OPTIONAL_SOURCE.search(annotation))
    origin = get_origin(annotation)
    if origin is Annotated:
        return _includes_none(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return any(map(_includes_none, get_args(annotation)))
    return annotation in (None, NoneType)


def adapt_to_batch(function: Callable[..., Any], *, allow_generator: bool = False) -> BatchFunction:
    """Return a function that maps an application's function over a batch. Reading the result makes the calls.

    Raises STREAMS_INVALID_TOPOLOGY unless it takes a value, or a key and a value.
    """
    adapt_to_key(function, allow_generator=allow_generator)  # only checks the function
    check = FirstResultCheck(function, check_runs_at_once if allow_generator else check_is_one_value)
    if takes_key(function):
        return lambda records: map(check.call, records.keys, records.values)
    return lambda records: map(check.call, records.values)


def adapt_on_timer(on_timer: Callable[[Any, Any], Any] | None) -> Callable[[Any, Any], Any] | None:
    """Return what calls `on_timer`. Raises STREAMS_INVALID_TOPOLOGY if a call would not run its code."""
    if on_timer is None:
        return None
    kinds = inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction
    if any(is_kind(on_timer) for is_kind in kinds):
        raise build_topology_error(
            f"on_timer={getattr(on_timer, '__name__', on_timer)} is async or has a yield, so its code would never run."
            " Fix: use a synchronous function, and ctx.forward"
        )
    return FirstResultCheck(on_timer, check_is_one_value).call_with_two


class CallGuard(Protocol):
    """Makes the calls of a function for a batch, and decides what becomes of the records that it cannot take."""

    def call(self, records: Records, calls: Iterator[Any]) -> tuple[Records, list[Any]]:
        """Return the records that go on, with their results."""


def adapt_mapper_to_batch(function: Callable[..., Any]) -> Callable[[Records, CallGuard], Records]:
    """Return a function that replaces the values of a batch by the results of an application's function.

    It warns if the function changes a value and returns None, because its `return` may be missing. Only the first
    record of each batch is checked. The checks stop once such a call has returned a value, or has caused the warning.
    """
    call_for_batch = adapt_to_batch(function)
    is_checked = False

    def call(records: Records, guard: CallGuard) -> Records:
        nonlocal is_checked
        needs_check = not is_checked and bool(records.values) and records.values[0] is not None
        repr_before = repr(records.values[0]) if needs_check else ""
        records, results = guard.call(records, call_for_batch(records))
        if needs_check:
            is_checked = results[0] is not None or warn_if_changed(
                function, records.keys[0], repr_before, records.values[0]
            )
        return records.with_values(results)

    return call


def call_for_each_row(function: Callable[..., Any], *columns: Sequence[Any]) -> list[Any]:
    """Call a function of the application for each row of some columns, and return the results.

    Raises ValueError if the function raises StopIteration, for example in a call of `next`. `list(map(…))` takes that
    exception for the end of the rows, so all later rows would be dropped silently.
    """
    results = list(map(function, *columns))
    if len(results) < len(columns[0]):
        raise ValueError(STOP_ITERATION_MESSAGE)
    return results


def copy_if_mutable(value: Any) -> Any:
    """Return a deep copy of a value, or the value itself if it cannot be changed.

    A result waits for the rest of its batch before the next operation gets it, whereas Kafka Streams passes it on at
    once. Without a copy, the application's function could change the result meanwhile.
    """
    return value if type(value) in IMMUTABLE_TYPES else deepcopy(value)


@contextmanager
def treat_cancel_as_failure() -> Iterator[None]:
    """Turn a CancelledError into a ValueError, unless the current asyncio task is really being cancelled.

    A function of the application can raise CancelledError, for example because it awaits a cancelled task. The record
    that it was processing must then fail like after any other error. Otherwise asyncio would treat the stream task as
    cancelled, and it would end without any report.
    """
    try:
        yield
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise ValueError("a function raised CancelledError") from error
