"""Compares the annotation of a handler's value with the type that its topic declares.

    another record class, with a field that the values lack    TypeError
    any other certain mismatch                                 a line for the log; with `batch`, a TypeError
    it fits, or only a type checker can decide                 nothing

Record classes are dataclasses, pydantic models and msgspec structs. docs/internals/decisions/0030-wrong-annotations.md
has the reasons, and `handler_types.py` the same check for type checkers.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Callable, Collection
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any, NewType, Union, get_args, get_origin

from pydantic import BaseModel, TypeAdapter
from typing_extensions import is_protocol, is_typeddict

from redbroker.base.callables import is_wrapped

PROMOTED = {(int, float), (int, complex), (float, complex)}
"""Type checkers accept the first for the second."""


def check_value_type(
    function: Callable[..., Any], name: str, annotation: Any, declared: Any, source: str, *, batch: bool = False
) -> str | None:
    """Return the log line for a wrong annotation, or None. Raises TypeError if the handler must not start.

    name      of the function
    declared  the type of the values
    source    where they come from: "topic" or "queue"
    """
    passed: Any = GenericAlias(list, declared) if batch else declared
    of_dataclasses = all(isinstance(each, type) and dataclasses.is_dataclass(each) for each in (annotation, passed))
    never_worked = source == "queue" and of_dataclasses and not issubclass(passed, annotation)
    if not never_worked and (is_wrapped(function) or not differs(passed, annotation)):
        return None
    fix = f"annotate it with {text_of(passed)}, or change value= of the {source}"
    if source == "topic" and not batch and not differs(GenericAlias(list, declared), annotation):
        fix = f"annotate it with {text_of(passed)}, or subscribe with batch=500 to receive lists"
    has = f"a batch is a {text_of(passed)}" if batch else f"the {source} has values of {text_of(passed)}"
    message = f"{name} takes {text_of(annotation)}, but {has}. Fix: {fix}."
    if batch or never_worked or lacks_a_field(passed, annotation):
        raise TypeError(message)
    return message


def missing_name(kind: Any) -> str | None:
    """A name that the fields of a type need, and that does not exist."""
    try:
        if kind not in (bytes, str, dict, Any):
            TypeAdapter(kind).rebuild()
    except Exception as error:
        return error.name if isinstance(error, NameError) else None
    return None


def differs(passed: Any, annotation: Any) -> bool:
    """Whether it is certain that the annotation excludes some values of the type `passed`."""
    return any(
        all(_differs(one, other) for other in members_of(annotation))
        for one in members_of(passed)
        if one is not NoneType
    )


def _differs(passed: Any, annotation: Any) -> bool:
    """The same for types that are no unions."""
    found = class_of(passed)
    wanted = class_of(annotation)
    if found is None or wanted is None or (found, wanted) in PROMOTED:
        return False
    if found is object or not (found.__module__ == "builtins" or fields_of(found) is not None):
        return False  # its values may have any class, as those of `Sequence[int]` or `EmailStr`
    try:
        if not issubclass(found, wanted):
            return True
    except TypeError:  # its metaclass rejects the question
        return False
    has_items = get_origin(passed) in (list, set, frozenset, dict) and not is_typeddict(get_origin(annotation))
    return has_items and any(map(differs, get_args(passed), get_args(annotation)))


def members_of(kind: Any, with_aliases: bool = False) -> list[Any]:
    """The members of a union, or the type itself, without `Annotated` and `NewType`. Aliases: `type A = B | C`."""
    if isinstance(kind, NewType):
        return members_of(kind.__supertype__)
    if type(kind).__name__ == "TypeAliasType" and with_aliases:
        return members_of(kind.__value__, True)
    if get_origin(kind) is Annotated:
        return members_of(get_args(kind)[0], with_aliases)
    if get_origin(kind) in (Union, UnionType):
        return [member for each in get_args(kind) for member in members_of(each, with_aliases)]
    return [kind]


def class_of(kind: Any) -> type | None:
    """The class of a type's values, without its parameters. None if `issubclass` cannot decide about it."""
    found = get_origin(kind) or kind
    if not isinstance(found, type) or found in (Any, inspect.Parameter.empty) or is_protocol(found):
        return None
    if is_typeddict(found):
        return dict
    if issubclass(found, BaseModel):
        return getattr(found, "__pydantic_generic_metadata__", {}).get("origin") or found
    return None if str(found.__module__).startswith("pydantic") else found


def fields_of(kind: Any) -> Collection[str] | None:
    """The names of the fields of a record class. None for other types."""
    if not isinstance(kind, type):
        return None
    if dataclasses.is_dataclass(kind):
        return [each.name for each in dataclasses.fields(kind)]
    return kind.model_fields if issubclass(kind, BaseModel) else getattr(kind, "__struct_fields__", None)


def lacks_a_field(passed: Any, annotation: Any) -> bool:
    """Whether both are unrelated record classes, and the values lack a field of the annotated one."""
    found = fields_of(passed)
    wanted = fields_of(annotation)
    if found is None or wanted is None or issubclass(annotation, passed):
        return False
    if issubclass(passed, BaseModel) and passed.model_config.get("extra") == "allow":
        return False
    return any(name not in found and not hasattr(passed, name) for name in wanted)


def text_of(kind: Any) -> str:
    """A type as a program writes it: `list[Order]`."""
    return kind.__name__ if isinstance(kind, type) else re.sub(r"(\w+\.|<locals>\.)+", "", repr(kind))
