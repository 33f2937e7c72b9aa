"""Compares the annotation of a handler's value with the type that its topic declares.

    another record class, with a field that the values lack    TypeError
    any other certain mismatch                                 a line for the log; with `batch`, a TypeError
    it fits, or only a type checker can decide                 nothing

The TypeError becomes a line, too, if the function has annotations that are not plain: see `_is_plain_annotation`.

Record classes are dataclasses, pydantic models and msgspec structs. docs/internals/decisions/0030-wrong-annotations.md
has the reasons, and `handler_types.py` the same check for type checkers.
"""

import dataclasses
import inspect
import re
from collections.abc import Callable, Collection
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any, NewType, Union, get_args, get_origin, is_protocol

from pydantic import BaseModel, TypeAdapter
from typing_extensions import is_typeddict  # that of `typing` does not know this module's TypedDict

from redbroker.base.callables import is_decorated
from redbroker.base.type_aliases import resolve_aliases

PROMOTED = {(int, float), (int, complex), (float, complex)}
"""Type checkers accept the first for the second."""


def check_value_type(
    function: Callable[..., Any], name: str, annotation: Any, declared: Any, source: str, *, batch: bool = False
) -> str | None:
    """Compare the annotation of a function's value with the type of the values that it will get.

    Return None if it may fit, or a line for the log if it is wrong. Raises TypeError if the function must not start.

    name      of the function
    declared  the type of the values
    source    where they come from: "topic" or "queue"
    """
    declared = resolve_aliases(declared)
    passed: Any = GenericAlias(list, declared) if batch else declared
    are_dataclasses = all(isinstance(cls, type) and dataclasses.is_dataclass(cls) for cls in (annotation, passed))
    is_wrong_job_class = source == "queue" and are_dataclasses and not issubclass(passed, annotation)
    # A decorator may convert the value, so the annotation of a decorated function proves nothing.
    if not is_wrong_job_class and (is_decorated(function) or not differs(passed, annotation)):
        return None
    fix = f"annotate it with {format_type(passed)}, or change value= of the {source}"
    if source == "topic" and not batch and not differs(GenericAlias(list, declared), annotation):
        fix = f"annotate it with {format_type(passed)}, or subscribe with batch=500 to receive lists"
    actual = f"a batch is a {format_type(passed)}" if batch else f"the {source} has values of {format_type(passed)}"
    message = f"{name} takes {format_type(annotation)}, but {actual}. Fix: {fix}."
    is_serious = batch or is_wrong_job_class or lacks_a_field(passed, annotation)
    if is_serious and _is_plain_annotation(function, annotation):
        raise TypeError(message)
    return message


def _is_plain_annotation(function: Callable[..., Any], annotation: Any) -> bool:
    """Return whether `inspect` can evaluate all annotations of a function, and finds this one among them.

    It cannot with a name that only type checkers know, or with quotes inside, as in `list["Order"]`. Working programs
    have wrong annotations in such functions, and must still start.
    """
    try:
        parameters = inspect.signature(function, eval_str=True).parameters.values()
        return annotation in [resolve_aliases(parameter.annotation) for parameter in parameters]
    except Exception:
        return False


def find_undefined_name(data_type: Any) -> str | None:
    """Return a name that the annotations of a type's fields use and that is not defined; None if there is none."""
    try:
        if data_type not in (bytes, str, dict, Any):
            TypeAdapter(data_type).rebuild()
    except Exception as error:
        return error.name if isinstance(error, NameError) else None
    return None


def differs(passed: Any, annotation: Any) -> bool:
    """Return whether it is certain that `annotation` excludes some values of the type `passed`.

    If `passed` is a union with None, the annotation need not accept None.
    """
    accepted_members = members_of(annotation)
    for member in members_of(passed):
        if member is not NoneType and all(_member_differs(member, accepted) for accepted in accepted_members):
            return True
    return False


def _member_differs(passed: Any, annotation: Any) -> bool:
    """Return whether it is certain that the annotation excludes values of the type `passed`. Neither is a union."""
    passed_class = class_of(passed)
    annotated_class = class_of(annotation)
    if passed_class is None or annotated_class is None or (passed_class, annotated_class) in PROMOTED:
        return False
    if not _is_class_of_its_values(passed_class):
        return False
    try:
        if not issubclass(passed_class, annotated_class):
            return True
    except TypeError:  # its metaclass rejects the check
        return False
    has_items = get_origin(passed) in (list, set, frozenset, dict) and not is_typeddict(get_origin(annotation))
    return has_items and any(map(differs, get_args(passed), get_args(annotation)))


def _is_class_of_its_values(cls: Any) -> bool:
    """Return whether values that are declared with `cls` have exactly that class when they are decoded.

    That holds for built-in classes and for classes with fields. Values of `object`, `Sequence[int]` or pydantic's
    `EmailStr` may have any class.
    """
    if cls is object:
        return False
    return cls.__module__ == "builtins" or fields_of(cls) is not None


def members_of(data_type: Any) -> list[Any]:
    """Return the members of a union, or a list with the type itself, without `Annotated` and `NewType`."""
    if isinstance(data_type, NewType):
        return members_of(data_type.__supertype__)
    if get_origin(data_type) is Annotated:
        return members_of(get_args(data_type)[0])
    if get_origin(data_type) in (Union, UnionType):
        members = []
        for argument in get_args(data_type):
            members += members_of(argument)
        return members
    return [data_type]


def class_of(data_type: Any) -> type | None:
    """Return the class of a type's values: `list` for `list[int]`. None if `issubclass` cannot decide about it."""
    cls = get_origin(data_type) or data_type
    if not isinstance(cls, type) or cls in (Any, inspect.Parameter.empty) or is_protocol(cls):
        return None
    if is_typeddict(cls):
        return dict
    if issubclass(cls, BaseModel):
        return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls
    return None if str(cls.__module__).startswith("pydantic") else cls


def fields_of(data_type: Any) -> Collection[str] | None:
    """Return the names of the fields of a dataclass, pydantic model or msgspec struct. None for other types."""
    if not isinstance(data_type, type):
        return None
    if dataclasses.is_dataclass(data_type):
        return [field.name for field in dataclasses.fields(data_type)]
    return data_type.model_fields if issubclass(data_type, BaseModel) else getattr(data_type, "__struct_fields__", None)


def lacks_a_field(passed: Any, annotation: Any) -> bool:
    """Return whether values of the class `passed` lack a field that the class `annotation` has.

    It is False unless both are dataclasses, pydantic models or msgspec structs. It is also False if `annotation` is a
    subclass of `passed`, or if `passed` allows extra fields.
    """
    passed_fields = fields_of(passed)
    annotated_fields = fields_of(annotation)
    if passed_fields is None or annotated_fields is None or issubclass(annotation, passed):
        return False
    if issubclass(passed, BaseModel) and passed.model_config.get("extra") == "allow":
        return False
    return any(name not in passed_fields and not hasattr(passed, name) for name in annotated_fields)


def format_type(data_type: Any) -> str:
    """Format a type as a program writes it, without modules: `list[Order]`."""
    return data_type.__name__ if isinstance(data_type, type) else re.sub(r"(\w+\.|<locals>\.)+", "", repr(data_type))
