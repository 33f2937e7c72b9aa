"""Shows the first result of a function of the application to a check, at no cost for the later ones."""

from collections.abc import Callable
from types import MethodType
from typing import Any


class FirstResultCheck:
    """Looks at the first result of a function. Read `call` anew for each use: afterwards, it is the function itself."""

    __slots__ = ("_check", "call", "function")

    def __init__(self, function: Callable[..., Any], check: Callable[[Callable[..., Any], Any], None]) -> None:
        self.function = function
        self._check = check
        self.call: Callable[..., Any] = self._call_and_check

    def call_with_two(self, first: Any, second: Any) -> Any:
        """Call the function with two arguments. Unlike `call`, this method can be kept."""
        return self.call(first, second)

    def call_with_three(self, first: Any, second: Any, third: Any) -> Any:
        """Call the function with three arguments. Unlike `call`, this method can be kept."""
        return self.call(first, second, third)

    def _call_and_check(self, *arguments: Any) -> Any:
        """Call the function, and pass it and its result to the check, until that has passed once."""
        result = self.function(*arguments)
        if self.call is self.function:  # the rest of the first batch
            return result
        self._check(self.function, result)
        self.call = self.function
        return result


def remove_check(item: Any) -> Any:
    """Return the function of a `FirstResultCheck`, or of one of its methods. Anything else is returned itself."""
    owner = item.__self__ if isinstance(item, MethodType) else item
    return owner.function if isinstance(owner, FirstResultCheck) else item
