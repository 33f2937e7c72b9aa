"""Finds the arguments that the decorators of a function pass to it, such as a database session.

    def with_session(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function(Session(), *args, **kwargs)

`functools.wraps` gives the wrapper the signature of the function, which has one parameter too many. Calling the wrapper
would have side effects. So this module reads its source, and reports only what is certain from that.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import linecache
from collections.abc import Callable
from typing import Any, NamedTuple

from redbroker.base.callables import resolve_signature, unwrap_layers

POSITIONAL_KINDS = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
Definition = ast.FunctionDef | ast.AsyncFunctionDef


class SuppliedArguments(NamedTuple):
    """The names of the parameters that decorators fill.

    A caller cannot pass those `by_position`. It may pass those `by_keyword`, if the decorator allows that.
    """

    by_position: frozenset[str] = frozenset()
    by_keyword: frozenset[str] = frozenset()


def find_supplied_arguments(function: Callable[..., Any]) -> SuppliedArguments:
    """Return the parameters of a function that its decorators fill; none if a `__signature__` says what it takes."""
    layers = unwrap_layers(function)
    wrappers = [layer for layer in layers if hasattr(layer, "__wrapped__")]
    if not wrappers or any(hasattr(layer, "__signature__") for layer in layers):
        return SuppliedArguments()
    parameters = resolve_signature(wrappers[-1].__wrapped__).parameters.values()
    open_names = [parameter.name for parameter in parameters if parameter.kind in POSITIONAL_KINDS]
    by_position: set[str] = set()
    by_keyword: set[str] = set()
    for wrapper in reversed(wrappers):
        definition = _parse_definition(wrapper)
        if definition is None:
            continue
        calls = _find_calls_of_wrapped(wrapper, definition)
        positions_of_calls = {_find_added_positions(definition, call) for call in calls}
        if len(positions_of_calls) == 1:  # otherwise it depends on the call
            [positions] = positions_of_calls
            filled_names = {name for index, name in enumerate(open_names) if index in positions}
            if filled_names.isdisjoint(_find_accepted_keywords(definition)):  # otherwise they stem from the caller
                by_position |= filled_names
                open_names = [name for name in open_names if name not in filled_names]
        by_keyword |= _find_added_keywords(definition, calls)
    return SuppliedArguments(frozenset(by_position), frozenset(by_keyword))


def _parse_definition(wrapper: Any) -> Definition | None:
    """Return the syntax tree of a wrapper; None if it is not a `def`, or if its source is missing."""
    if not inspect.isfunction(getattr(wrapper, "__func__", wrapper)):  # an object may have copied a `__code__`
        return None
    code = wrapper.__code__
    source = "".join(linecache.getlines(code.co_filename, wrapper.__globals__))
    with contextlib.suppress(SyntaxError, ValueError):  # the file has changed since its import
        for node in ast.walk(_parse_module(source)):
            if isinstance(node, Definition) and node.name == code.co_name:
                first_line = min(part.lineno for part in (node, *node.decorator_list))
                if first_line == code.co_firstlineno:
                    return node
    return None


@functools.lru_cache(maxsize=4)
def _parse_module(source: str) -> ast.Module:
    """Parse the source of a module. It is cached, because many functions have the same decorator."""
    return ast.parse(source)


def _find_calls_of_wrapped(wrapper: Any, definition: Definition) -> list[ast.Call]:
    """Return the places where a wrapper calls the function that it wraps."""
    variables = set()
    for name, cell in zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            if cell.cell_contents is wrapper.__wrapped__:
                variables.add(name)
    return [node for node in ast.walk(definition) if isinstance(node, ast.Call) and _get_name(node.func) in variables]


def _find_added_positions(definition: Definition, call: ast.Call) -> frozenset[int]:
    """Return the positions at which a call has arguments that the wrapper has not got from its caller.

    There are none unless the call also passes on all positional arguments of the wrapper. Otherwise the additional
    ones may be converted arguments of the caller.
    """
    own_names = [parameter.arg for parameter in (*definition.args.posonlyargs, *definition.args.args)]
    arguments = list(call.args)
    if definition.args.vararg is not None:
        rest_name = definition.args.vararg.arg
        last = arguments.pop() if arguments else None
        passes_rest = isinstance(last, ast.Starred) and _get_name(last.value) == rest_name
        if not passes_rest or _is_assigned(definition, rest_name):
            return frozenset()
    names = [_get_name(argument) for argument in arguments]
    passes_own = [name for name in names if name in own_names] == own_names
    if not passes_own or any(isinstance(argument, ast.Starred) for argument in arguments):
        return frozenset()
    return frozenset(index for index, name in enumerate(names) if name not in own_names)


def _find_added_keywords(definition: Definition, calls: list[ast.Call]) -> set[str]:
    """Return the keywords that a wrapper adds: in one of these calls, or as in `kwargs["session"] = …`.

    One that it also reads as `kwargs["email"]` is left out, because it may only convert what its caller must pass.
    """
    keywords: set[str] = set()
    for call in calls:
        keywords.update(keyword.arg for keyword in call.keywords if keyword.arg is not None)
    if definition.args.kwarg is not None:
        for node in ast.walk(definition):
            match node:
                case ast.Subscript(ast.Name(variable), ast.Constant(str(keyword)), ast.Store()) | ast.Call(
                    ast.Attribute(ast.Name(variable), "setdefault"), [ast.Constant(str(keyword)), _]
                ) if variable == definition.args.kwarg.arg:
                    keywords.add(keyword)
    own_parameters = (*definition.args.args, *definition.args.kwonlyargs)
    own_names = {parameter.arg for parameter in own_parameters}
    return keywords - own_names - _find_indexed_keywords(definition)


def _find_accepted_keywords(definition: Definition) -> set[str]:
    """Return the keywords that a wrapper takes from its caller: as keyword-only parameters, or out of its `kwargs`."""
    keywords = {parameter.arg for parameter in definition.args.kwonlyargs}
    if definition.args.kwarg is not None:
        for node in ast.walk(definition):
            match node:
                case ast.Call(ast.Attribute(ast.Name(variable), "get" | "pop"), [ast.Constant(str(keyword)), *_]):
                    if variable == definition.args.kwarg.arg:
                        keywords.add(keyword)
    return keywords | _find_indexed_keywords(definition)


def _find_indexed_keywords(definition: Definition) -> set[str]:
    """Return the keywords that a wrapper reads as in `kwargs["email"]`."""
    keywords = set()
    if definition.args.kwarg is not None:
        for node in ast.walk(definition):
            match node:
                case ast.Subscript(ast.Name(variable), ast.Constant(str(keyword)), ast.Load()):
                    if variable == definition.args.kwarg.arg:
                        keywords.add(keyword)
    return keywords


def _is_assigned(definition: Definition, variable: str) -> bool:
    """Return whether the code of a function gives this variable a new value."""
    targets = (node for node in ast.walk(definition) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    return any(target.id == variable for target in targets)


def _get_name(expression: ast.expr) -> str | None:
    """Return the name of a variable; None for any other expression."""
    return expression.id if isinstance(expression, ast.Name) else None
