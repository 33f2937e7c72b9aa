"""Notices a function of the application that returns a coroutine or a generator in place of its result.

The code of such an object has not run, and the object is always true. A lambda hides this until it is called.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from os.path import basename
from types import MethodType
from typing import Any

from redbroker.base.earlier_names import get_earlier_logger_name

log = logging.getLogger(get_earlier_logger_name(__name__))


class FirstResultCheck:
    """Looks at the first result of a function. Read `call` anew for each use: afterwards, it is the function itself."""

    __slots__ = ("_allow_generator", "call", "function")

    def __init__(self, function: Callable[..., Any], *, allow_generator: bool = False) -> None:
        self.function = function
        self._allow_generator = allow_generator
        self.call: Callable[..., Any] = self._call_and_check

    def call_with_two(self, first: Any, second: Any) -> Any:
        """Call the function with two arguments. Unlike `call`, this method can be kept."""
        return self.call(first, second)

    def call_with_three(self, first: Any, second: Any, third: Any) -> Any:
        """Call the function with three arguments. Unlike `call`, this method can be kept."""
        return self.call(first, second, third)

    def _call_and_check(self, *arguments: Any) -> Any:
        """Call the function, and log a warning if this is its first result, and that is no plain value."""
        result = self.function(*arguments)
        if self.call is self.function:  # the rest of the first batch
            return result
        self.call = self.function
        if inspect.isawaitable(result) or inspect.isasyncgen(result):
            log.warning(
                "%s returned an async object, which this operation does not await. Fix: call async functions in"
                " map_async",
                describe_function(self.function),
            )
        elif inspect.isgenerator(result) and not self._allow_generator:
            log.warning(
                "%s returned a generator, which this operation does not run. Fix: return one value, or use flat_map",
                describe_function(self.function),
            )
        return result


def remove_check(item: Any) -> Any:
    """Return the function of a `FirstResultCheck`, or of one of its methods. Anything else is returned itself."""
    owner = item.__self__ if isinstance(item, MethodType) else item
    return owner.function if isinstance(owner, FirstResultCheck) else item


def describe_function(function: Callable[..., Any]) -> str:
    """Return the name of a function, with its file and line if they are known: `<lambda> (shop.py:12)`."""
    name = getattr(function, "__name__", repr(function))
    code = getattr(function, "__code__", None)
    return name if code is None else f"{name} ({basename(code.co_filename)}:{code.co_firstlineno})"
