"""Inspects the functions of users, however they are wrapped, and also if their annotations cannot be evaluated."""

import functools
import inspect
import logging
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from redbroker.base.type_aliases import evaluate_strings, resolve_aliases

log = logging.getLogger(__name__)

LAYERS_MAX = 100
WARNINGS_MAX = 1_000
INJECTION_MARKERS = {
    "Depends": "dependency",
    "Dependant": "dependency",
    "Dependency": "dependency",
    "Provide": "provider",
}
"""The parameter defaults that FastAPI, FastStream, Taskiq and Dependency Injector replace with injected values: the
name of their class, and an attribute that confirms it."""


def unwrap_layers(function: Any, *, decorated: bool = True) -> list[Any]:
    """Return a callable and all callables that it wraps, the outermost first.

    A partial wraps its function, and a callable object its `__call__`. If `decorated` is true, a decorator also wraps
    the function in its `__wrapped__`.
    """
    layers = [function]
    # Each step appends what `layer` wraps, and the next step visits that. The limit ends a cycle of wrappers.
    for layer in islice(layers, LAYERS_MAX):
        if decorated and hasattr(layer, "__wrapped__"):
            layers.append(layer.__wrapped__)
        elif isinstance(layer, functools.partial):
            layers.append(layer.func)
        elif callable(layer) and inspect.isfunction(type(layer).__call__):
            layers.append(type(layer).__call__)
    return layers


def is_decorated(function: Any) -> bool:
    """Return whether the function has a decorator, which may convert or add arguments (`pydantic.validate_call`)."""
    return any(hasattr(layer, "__wrapped__") for layer in unwrap_layers(function))


def is_generator_function(function: Any) -> bool:
    """Return whether this is a generator function, synchronous or async."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def resolve_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a function, with its annotations evaluated to types without aliases.

    An annotation that names something undefined (at least so far) is returned as a string. A function that hides its
    parameters, as some in C do, gets `(*args, **kwargs)`. Raises TypeError for a partial with wrong arguments.
    """
    # `source_signature` has the annotations as they are written. They are the fallback if one cannot be evaluated.
    try:
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        source_signature = inspect.signature(function, annotation_format=Format.STRING)
    except (TypeError, ValueError) as error:
        if isinstance(function, functools.partial) and isinstance(error.__cause__, TypeError):
            raise TypeError(f"A partial is wrong: {error.__cause__}. Fix: correct its arguments.") from None
        return inspect.signature(lambda *args, **kwargs: None)
    innermost = unwrap_layers(function)[-1]
    namespace = getattr(innermost, "__globals__", None) or getattr(inspect.getmodule(innermost), "__dict__", {})
    parameters = []
    for name, parameter in signature.parameters.items():
        source = source_signature.parameters[name].annotation
        annotation = _evaluate_annotation(parameter.annotation, source, namespace)
        parameters.append(parameter.replace(annotation=annotation))
    return_annotation = _evaluate_annotation(signature.return_annotation, source_signature.return_annotation, namespace)
    return signature.replace(parameters=parameters, return_annotation=return_annotation)


def resolve_fields(cls: type) -> dict[str, Any]:
    """Return the annotations of a class and its bases, evaluated as in `resolve_signature`."""
    fields = {}
    for base in reversed(cls.__mro__):
        namespace = getattr(inspect.getmodule(base), "__dict__", {})
        for name, annotation in get_annotations(base, format=Format.FORWARDREF).items():
            fields[name] = _evaluate_annotation(annotation, annotation, namespace)
    return fields


def resolve_attributes(error_class: type[BaseException]) -> dict[str, Any]:
    """Return the annotations of an exception class. If it has none, return those of its constructor."""
    if fields := resolve_fields(error_class):
        return fields
    if not inspect.isfunction(error_class.__init__):
        return {}
    parameters = resolve_signature(error_class.__init__).parameters.values()
    return {item.name: item.annotation for item in parameters if item.annotation is not item.empty}


def _evaluate_annotation(annotation: Any, source: Any, namespace: dict[str, Any] | None) -> Any:
    """Return the type that an annotation names in `namespace`.

    If it cannot be evaluated, return `source`, the annotation as it is written in the code, as a string.
    """
    try:
        return resolve_aliases(evaluate_strings(annotation, namespace))
    except Exception:  # for example, the type is imported only under `if TYPE_CHECKING`
        return str(source)


def check_callable(function: Any, name: str, optional_parameters: Iterable[inspect.Parameter]) -> None:
    """Log a warning, once, if calling a user's function may not do what the user expects. There are three cases:

    - A default such as FastAPI's `Depends(…)` asks for dependency injection, which RedBroker does not do.
    - A coroutine or generator function has a `functools` cache, but a cached coroutine or generator runs only once.
    - The user has passed a class, but may have meant an instance of it.

    Raises TypeError for a class without a constructor: its records or jobs would count as done, but no code would run.

    `name` is the function's name in the message. `optional_parameters` are its parameters that can keep their default.
    """
    for parameter in optional_parameters:
        if _is_injection_marker(parameter.default) and not is_decorated(function):
            warn_of_function(
                f"{name} would get a {type(parameter.default).__name__} object as {parameter.name}: RedBroker injects"
                " nothing. Fix: create the value in the function or in a hook, or bind it with functools.partial."
            )
    if caches_unstarted_work(function):
        warn_of_function(f"{name} has a cache, but what it returns can run only once. Fix: remove the cache.")
    if inspect.isclass(function):
        message = f"{name} is a class, so a call only creates an object. Fix: pass an object, or its method."
        if not _has_constructor(function):
            raise TypeError(message)
        instances_are_callable = any("__call__" in vars(base) for base in function.__mro__)
        if instances_are_callable or not resolve_signature(function).parameters:
            warn_of_function(message)


@functools.lru_cache(WARNINGS_MAX)
def warn_of_function(message: str) -> None:
    """Log a warning about a user's function, only once in this process: a function is inspected and called often."""
    log.warning(message)


def caches_unstarted_work(function: Any) -> bool:
    """Return whether a `functools` cache wraps a coroutine or generator function, whose results can run only once."""
    for layer in unwrap_layers(function):
        is_cache = type(layer).__module__ == "functools" and hasattr(layer, "cache_info")
        if is_cache and (is_generator_function(layer.__wrapped__) or inspect.iscoroutinefunction(layer.__wrapped__)):
            return True
    return False


def _has_constructor(cls: Any) -> bool:
    """Return whether calling a class runs any code other than that of `object` and `type`."""
    has_own_methods = cls.__init__ is not object.__init__ or cls.__new__ is not object.__new__
    return has_own_methods or type(cls).__call__ is not type.__call__


def _is_injection_marker(default: Any) -> bool:
    """Return whether a parameter's default asks a framework to inject a value, as FastAPI's `Depends(…)` does."""
    class_names = {base.__name__ for base in type(default).__mro__}
    marker_names = INJECTION_MARKERS.keys() & class_names
    return any(hasattr(default, INJECTION_MARKERS[name]) for name in marker_names)
