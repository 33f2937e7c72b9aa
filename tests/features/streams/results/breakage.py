"""Lets the functions of a drawn program fail for a while. Afterwards, its results must be those of its query."""

import functools
import inspect
import zlib
from collections.abc import Callable
from random import Random
from typing import Any

from redbroker import RedBroker
from tests.features.streams.results import functions
from tests.features.streams.results.program import Program
from tests.features.streams.results.script import load_function, write_declarations

ONE_IN = (3, 10, 30)
"""How rare the arguments are for which a function fails."""


class Broken(Exception):
    """What a function raises until it is repaired."""


class Breakage:
    """Decides by their arguments which calls fail. So a record fails again, until `change` or `repair`."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._is_repaired = False
        self.change()

    def change(self) -> None:
        """Let other calls fail from now on."""
        self._salt = self._random.random()
        self._one_in = self._random.choice(ONE_IN)

    def repair(self) -> None:
        self._is_repaired = True

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that can fail after it has done its work. If it returns a function, that can fail."""
        if inspect.iscoroutinefunction(function):

            @functools.wraps(function)
            async def call_later(*arguments: Any) -> Any:
                result = await function(*arguments)
                self._fail_if_drawn(function, arguments)
                return result

            return call_later

        @functools.wraps(function)
        def call(*arguments: Any) -> Any:
            result = function(*arguments)
            if callable(result):
                return self.wrap(result)
            self._fail_if_drawn(function, arguments)
            return result

        return call

    def _fail_if_drawn(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        plain_arguments = [argument for argument in arguments if isinstance(argument, int | str | list)]
        call = f"{self._salt} {function.__name__} {plain_arguments}"
        if plain_arguments and not self._is_repaired and zlib.crc32(call.encode()) % self._one_in == 0:
            raise Broken(call)


def declare_program(app: RedBroker, program: Program, breakage: Breakage | None = None) -> None:
    """Add the steps of a program to an app. With `breakage`, its functions can fail."""
    declare = load_function(write_declarations(program), "declare")
    if breakage is not None:
        for name, function in declare.__globals__.items():
            if inspect.isfunction(function) and function.__module__ == functions.__name__:
                declare.__globals__[name] = breakage.wrap(function)
    declare(app)
