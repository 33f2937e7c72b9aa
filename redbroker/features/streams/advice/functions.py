"""The warnings about functions of the application that probably do not do what their author means."""

import inspect
from collections.abc import Callable
from os.path import basename
from typing import Any

from redbroker.base.advice import Advice

CHANGED_WITHOUT_RETURN = Advice(
    __name__,
    "{function} has changed the value of {key!r} and returned None.",
    fix="return the value.",
)
ON_TIMER_NEVER_RUNS = Advice(
    __name__,
    "on_timer={function} is async or has a yield, so its code never runs.",
    fix="use a plain function, and ctx.forward",
)
ASYNC_RESULT = Advice(
    __name__,
    "{function} returned an async object, which this operation does not await.",
    fix="call async functions in map_async",
)
GENERATOR_RESULT = Advice(
    __name__,
    "{function} returned a generator, which this operation does not run.",
    fix="return one value, or use flat_map",
)
TIMER_IN_1970 = Advice(
    __name__,
    "{operation} sets a timer to {due_ms}, a time in 1970, so it is due at once.",
    fix="for a duration, pass ctx.{now} + {due_ms}",
)
CANNOT_TAKE_NONE = Advice(
    __name__,
    "The function of {operation} cannot take None, so records without a value are dropped and counted there.",
    fix="if they matter, handle None in the function; if not, filter them out before it.",
)
NO_ON_TIMER = Advice(
    __name__,
    "{operation} has a timer, but has no on_timer, so nothing happens when it is due.",
    fix="process(…, on_timer=…)",
)
WINDOWS_SKIP_NONE = Advice(
    __name__,
    "The windows of {operation} skip records without a value, and count them as dropped.",
    fix="if they matter, give them a value with map(), or use a function whose value is annotated as `X | None`;"
    " if not, filter them out before it.",
)
WINDOWS_PASS_NONE = Advice(
    __name__,
    "The windows of {operation} pass records without a value to their function, although other aggregations skip them.",
    fix="to keep that, annotate the function's value as `X | None`; to skip them, annotate it as `X`, or filter"
    " them out.",
)


def check_runs_at_once(function: Callable[..., Any], result: Any) -> None:
    """Warn if a function has returned a coroutine. Its code has not run, and a lambda hides that until it is called."""
    if inspect.isawaitable(result) or inspect.isasyncgen(result):
        ASYNC_RESULT.about(function=describe_function(function)).log()


def check_is_one_value(function: Callable[..., Any], result: Any) -> None:
    """Warn if a function has returned a coroutine or a generator. Its code has not run, and it is always true."""
    check_runs_at_once(function, result)
    if inspect.isgenerator(result):
        GENERATOR_RESULT.about(function=describe_function(function)).log()


def describe_function(function: Callable[..., Any]) -> str:
    """Return the name of a function, with its file and line if they are known: `<lambda> (shop.py:12)`."""
    name = getattr(function, "__name__", repr(function))
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} ({basename(code.co_filename)}:{code.co_firstlineno})"
