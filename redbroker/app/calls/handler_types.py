"""For type checkers: a decorator accepts only handlers for the values of its topic, and keeps their type.

A type variable cannot have a bound such as "takes a V". Therefore `__call__` is a union of two callables, and a type
checker calls both. `Unchanged` returns the type of the handler. The other one checks it, and its `Never` adds nothing
to the result. V is the type of the values, C that of the context. `value_types.py` has the check that runs.
"""

import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Concatenate, Never, Protocol, overload

type Takes[V, C] = Callable[Concatenate[V, ...], Any] | Callable[Concatenate[C, V, ...], Any] | functools.partial[Any]


class Unchanged(Protocol):
    """For type checkers: the half of a decorator that gives the decorated handler its own, unchanged type."""

    def __call__[H: Callable[..., Any]](self, handler: H, /) -> H: ...


class ForValues[V, C]:
    """For type checkers: the half of a decorator that checks that a handler takes a value V, and maybe a context C.

    It is used in a union with `Unchanged`, and returns `Never`, so that it adds nothing to the type of the result.
    """

    @overload
    def __call__(self, handler: Takes[V, C], /) -> Never: ...
    @overload
    def __call__[M: Mapping[str, Any]](self: ForValues[dict[Any, Any], C], handler: Takes[M, C], /) -> Never: ...
    def __call__(self, handler: Any, /) -> Any: ...


class ForLists[V, C]:
    """For type checkers: the half of a decorator that checks that a batch handler takes a list of values V.

    It is used in a union with `Unchanged`, and returns `Never`, so that it adds nothing to the type of the result.
    """

    @overload
    def __call__(self, handler: Takes[list[V], C] | Takes[list[V | None], C], /) -> Never: ...
    @overload
    def __call__[M: Mapping[str, Any]](self: ForLists[dict[Any, Any], C], handler: Takes[list[M], C], /) -> Never: ...
    def __call__(self, handler: Any, /) -> Any: ...


class Decorator[V, C]:
    """What `subscribe` returns."""

    __call__: Unchanged | ForValues[V, C]


class BatchDecorator[V, C]:
    """What `subscribe` returns with `batch`."""

    __call__: Unchanged | ForLists[V, C]


class ForResults[R]:
    """For type checkers: a further part of a decorator, which checks that a handler returns R or None."""

    def __call__(self, handler: Callable[..., R | Awaitable[R | None] | None], /) -> Never:
        raise NotImplementedError


class DecoratorWithResult[V, C, R]:
    """What `subscribe` returns if `to` is a topic with the values R."""

    __call__: Unchanged | ForValues[V, C] | ForResults[R]


class BatchDecoratorWithResults[V, C, R]:
    """What `subscribe` returns with `batch`, if `to` is a topic with the values R."""

    __call__: Unchanged | ForLists[V, C] | ForResults[Sequence[R | None]]
