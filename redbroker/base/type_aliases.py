"""Replaces the aliases of `type` statements with the types that they name, so that other code need not know aliases.

    type Event = Paid | Overdue        list[Event]  ─►  list[Paid | Overdue]

Call it where a user hands over a type. `resolve_signature` does that for the annotations of functions.
"""

import sys
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin, get_type_hints

TYPES_WITH_OWN_ENCODING = (str, bytes, dict, list, Any)
"""An alias of one of these stays: its records are stored as checked JSON, as those of a `NewType` are."""
WINDOWED_KEY = "WindowedKey"
"""That class has its own encoding, too, which also depends on its argument. This layer cannot import it."""


def resolve_aliases(data_type: Any) -> Any:
    """Return a type without aliases. Raises TypeError if one of them names something that is not defined.

    A recursive alias is replaced once, and stays where it refers to itself. The fields of classes are not changed.
    """
    resolved = _replace_aliases(data_type, {})
    has_own_encoding = any(resolved is own_type for own_type in TYPES_WITH_OWN_ENCODING)
    origin = get_origin(resolved) or resolved
    is_windowed_key = isinstance(origin, type) and origin.__name__ == WINDOWED_KEY
    return data_type if has_own_encoding or is_windowed_key else resolved


def evaluate_strings(
    annotation: Any, namespace: dict[str, Any] | None, local_names: dict[str, Any] | None = None
) -> Any:
    """Return an annotation whose parts in quotes are evaluated. That can raise any exception."""
    annotated = SimpleNamespace(__annotations__={"value": annotation})  # `get_type_hints` needs an object
    return get_type_hints(annotated, namespace, local_names, include_extras=True)["value"]


def _replace_aliases(data_type: Any, values: dict[Any, Any]) -> Any:
    """Return a type without aliases. `values` has the value of each alias so far, or None while it is being built."""
    data_type = _map_arguments(data_type, lambda argument: _replace_aliases(argument, values))
    alias = get_origin(data_type) or data_type
    if type(alias).__name__ != "TypeAliasType":  # `typing_extensions` may have a class of its own
        return data_type
    parameters = alias.__type_params__
    if not all(isinstance(parameter, TypeVar) for parameter in parameters):  # `*Ts` or `**P`
        return data_type
    if alias not in values:
        values[alias] = None
        values[alias] = _replace_aliases(_evaluate_alias(alias), values)
    if values[alias] is None:
        return data_type
    arguments = dict(zip(parameters, get_args(data_type), strict=False))
    for parameter in parameters[len(arguments) :]:
        if parameter.has_default():
            arguments[parameter] = _fill_parameters(parameter.__default__, arguments)
    return _fill_parameters(values[alias], arguments)


def _evaluate_alias(alias: Any) -> Any:
    """Return the right side of a `type` statement. Raises TypeError if it names something that is not defined."""
    namespace = getattr(sys.modules.get(alias.__module__), "__dict__", {})
    local_names = {part.__name__: part for part in (alias, *alias.__type_params__)}
    try:
        return evaluate_strings(alias.__value__, namespace, local_names)
    except NameError as error:
        raise TypeError(
            f"The type {alias.__name__} needs {error.name}. Fix: define or import it before this line, and not under"
            " TYPE_CHECKING."
        ) from None


def _fill_parameters(data_type: Any, arguments: Mapping[TypeVar, Any]) -> Any:
    """Return a type in which each of these type variables is replaced with its argument."""
    if isinstance(data_type, TypeVar):
        return arguments.get(data_type, data_type)
    # `Page[T]` of pydantic is a class, whose arguments `get_args` does not find.
    model_parameters = getattr(data_type, "__pydantic_generic_metadata__", {}).get("parameters", ())
    if isinstance(data_type, type) and any(parameter in arguments for parameter in model_parameters):
        model: Any = data_type
        return model[tuple(arguments.get(parameter, parameter) for parameter in model_parameters)]
    return _map_arguments(data_type, lambda argument: _fill_parameters(argument, arguments))


def _map_arguments(data_type: Any, change: Callable[[Any], Any]) -> Any:
    """Return a type with `change` applied to the types in its brackets, or to the members of its union."""
    origin: Any = get_origin(data_type)
    arguments = get_args(data_type)
    if origin is Literal:
        return data_type
    type_count = 1 if origin is Annotated else len(arguments)
    changed = (*map(change, arguments[:type_count]), *arguments[type_count:])
    if all(new is old for new, old in zip(changed, arguments, strict=True)):
        return data_type
    return origin[changed[0]] if len(changed) == 1 else origin[changed]
