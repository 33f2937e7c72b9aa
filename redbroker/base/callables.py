"""Inspects the functions of users, however they are wrapped, and also if their annotations cannot be evaluated."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterable
from itertools import islice
from types import SimpleNamespace
from typing import Any, get_type_hints

LAYERS_MAX = 100
MARKERS = {"Depends": "dependency", "Dependant": "dependency", "Dependency": "dependency", "Provide": "provider"}
"""Class and attribute of the defaults that FastAPI, FastStream, Taskiq and Dependency Injector replace."""


def layers_of(function: Any, *, decorated: bool = True) -> list[Any]:
    """A callable, and what it calls as a partial, an object or, with `decorated`, a decorator. The outermost first."""
    found = [function]
    for each in islice(found, LAYERS_MAX):  # grows
        if decorated and hasattr(each, "__wrapped__"):
            found.append(each.__wrapped__)
        elif isinstance(each, functools.partial):
            found.append(each.func)
        elif callable(each) and inspect.isfunction(call := type(each).__call__):
            found.append(call)
    return found


def is_wrapped(function: Any) -> bool:
    """Whether a decorator is called first. It may convert or add arguments, as `pydantic.validate_call` does."""
    return any(hasattr(each, "__wrapped__") for each in layers_of(function))


def yields(function: Any) -> bool:
    """Whether this is a generator, plain or async."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """The signature, with annotations as types. One that names what does not exist, at least not yet, is a text.

    A function that hides its parameters, as some in C do, takes all. Raises TypeError for a wrong partial.
    """
    try:
        if sys.version_info >= (3, 14):
            from annotationlib import Format

            found = inspect.signature(function, annotation_format=Format.FORWARDREF)
            written = inspect.signature(function, annotation_format=Format.STRING)
        else:
            found = written = inspect.signature(function)
    except (TypeError, ValueError) as error:
        if isinstance(function, functools.partial) and isinstance(error.__cause__, TypeError):
            raise TypeError(f"A partial is wrong: {error.__cause__}. Fix: correct its arguments.") from None
        return inspect.signature(lambda *args, **kwargs: None)
    inner = layers_of(function)[-1]
    names = getattr(inner, "__globals__", None) or getattr(inspect.getmodule(inner), "__dict__", {})

    def typed(annotation: Any, text: Any) -> Any:
        try:
            return get_type_hints(SimpleNamespace(__annotations__={"it": annotation}), names, include_extras=True)["it"]
        except Exception:  # it is imported, or generic, for type checkers only
            return str(text)

    pairs = zip(found.parameters.values(), written.parameters.values(), strict=True)
    return found.replace(
        parameters=[each.replace(annotation=typed(each.annotation, other.annotation)) for each, other in pairs],
        return_annotation=typed(found.return_annotation, written.return_annotation),
    )


def check_callable(function: Any, name: str, others: Iterable[inspect.Parameter]) -> None:
    """Raise TypeError if calls would not do the work. `others`: the parameters that can keep their default."""
    for each in others:
        names = MARKERS.keys() & {kind.__name__ for kind in type(each.default).__mro__}
        if any(hasattr(each.default, MARKERS[one]) for one in names) and not is_wrapped(function):
            raise TypeError(
                f"{name} would get a {type(each.default).__name__} object as {each.name}: RedBroker injects nothing."
                " Fix: create the value in the function or in a hook, or bind it with functools.partial."
            )
    for layer in layers_of(function):
        is_cache = type(layer).__module__ == "functools" and hasattr(layer, "cache_info")
        if is_cache and (yields(layer.__wrapped__) or inspect.iscoroutinefunction(layer.__wrapped__)):
            raise TypeError(f"{name} has a cache, but what it returns can run only once. Fix: remove the cache.")
    if inspect.isclass(function) and (
        any("__call__" in vars(each) for each in function.__mro__) or not signature_of(function).parameters
    ):
        raise TypeError(f"{name} is a class, so a call only creates an object. Fix: pass an object, or its method.")
