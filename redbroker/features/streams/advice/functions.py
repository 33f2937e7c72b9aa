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
GENERATOR_RESULT = Advice(
    __name__,
    "{function} returned a generator, which this operation does not run.",
    fix="return one value, or use flat_map",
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
    """Raise TypeError if a function has returned a coroutine, which would never run. A lambda hides that until then.

    A future is no mistake: its work has begun.
    """
    if inspect.iscoroutine(result):
        result.close()  # or Python would warn, too
    elif not inspect.isasyncgen(result):
        return
    raise TypeError(
        f"{describe_function(function)} has called an async function, which this operation does not await. Fix: call"
        " async functions in map_async"
    )


def check_is_one_value(function: Callable[..., Any], result: Any) -> None:
    """Raise like `check_runs_at_once`, and warn of a generator. It is always true, and only a later step can run it."""
    check_runs_at_once(function, result)
    if inspect.isgenerator(result):
        GENERATOR_RESULT.about(function=describe_function(function)).log()


def describe_function(function: Callable[..., Any]) -> str:
    """Return the name of a function, with its file and line if they are known: `<lambda> (shop.py:12)`."""
    name = getattr(function, "__name__", repr(function))
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} ({basename(code.co_filename)}:{code.co_firstlineno})"
