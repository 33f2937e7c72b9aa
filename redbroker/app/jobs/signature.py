"""The arguments of a job function, as the JSON of a job.

    resize.send(7, width=100)  ─►  {"function":"resize","arguments":{"image":7,"width":100}}

Arguments are stored by name, and only if the sender has passed them. So a later version of the function can have them
in another order, and can have more with a default.
"""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable, Mapping
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from pydantic import GetPydanticSchema, PlainSerializer, PlainValidator, TypeAdapter, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import core_schema

from redbroker.app.jobs.job import Job
from redbroker.base.callables import check_callable, is_wrapped, signature_of
from redbroker.client.differences import difference
from redbroker.client.serializers import BOTH_NAMES, adapter_for, has_structs, reason

__all__ = ["Signature", "UnknownCall"]

Parameter = inspect.Parameter


class UnknownCall(Exception):
    """This process does not have the function of a job, or its arguments do not fit. Another version may know it."""


class Signature:
    """The parameters of the function with this `name`. Raises TypeError if one of them cannot be part of a job."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name
        self.head = f'{{"function":"{name}"'.encode()
        """The value of its jobs up to the first comma, as `encode` writes it."""
        self._parameters = list(signature_of(function).parameters.values())
        self._job = next((each.name for each in self._parameters if is_job(each.annotation)), None)
        self._sent = inspect.Signature([each for each in self._parameters if each.name != self._job])
        kinds = {each.kind: each.name for each in self._parameters}
        self._more_args = kinds.get(Parameter.VAR_POSITIONAL)
        self._more_kwargs = kinds.get(Parameter.VAR_KEYWORD)
        self._positions = [each.name for each in self._sent.parameters.values() if each.kind < Parameter.VAR_POSITIONAL]
        self._needs_positions = Parameter.POSITIONAL_ONLY in kinds or self._more_args is not None
        self._by_position = [each for each in self._parameters if each.kind < Parameter.VAR_POSITIONAL]
        if not self._needs_positions:  # but a decorator may expect the required ones by position, as in most calls
            wrapped = is_wrapped(function)
            self._by_position = [each for each in self._by_position if wrapped and each.default is Parameter.empty]
        if field := next((each.name for each in self._parameters if isinstance(each.default, FieldInfo)), None):
            raise TypeError(f"{name} would get a Field as {field}. Fix: `{field}: Annotated[…, Field(…)] = default`.")
        if self._positions[:1] == ["self"]:
            raise TypeError(f"{name} has the parameter `self`. Fix: remove it. For the attempt, write `job: Job`.")
        check_callable(function, name, self._sent.parameters.values())
        if not any(isinstance(each.annotation, str) for each in self._sent.parameters.values()):
            _ = self._adapter  # otherwise a type may be defined further down in its module

    @property
    def needs_job(self) -> bool:
        """Whether the function has a parameter for the `Job`."""
        return self._job is not None

    def named(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments of a call by name. Raises TypeError as the call itself would."""
        try:
            arguments = self._sent.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        if self._more_kwargs is not None:
            more = arguments.pop(self._more_kwargs, {})
            if taken := more.keys() & {self._job, self._more_args, *self._positions}:
                raise TypeError(f"{self._name}(): {min(taken)!r} is the name of a parameter. Fix: use another name.")
            arguments |= more
        return arguments

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """The value of a job. Raises TypeError unless a worker would get equal arguments."""
        arguments = dict(zip(self._positions, args, strict=False), **kwargs)
        if len(arguments) != len(args) + len(kwargs) or self._more_kwargs or self._needs_positions:
            arguments = self.named(args, kwargs)
        call = {"function": self._name, "arguments": arguments}
        adapter = self._adapter
        first = None
        for by_alias, round_trip in (True, False), (True, True), (False, True):
            try:
                value = adapter.serializer.to_json(call, by_alias=by_alias, warnings=False, round_trip=round_trip)
                problem = difference(arguments, self.decode(value))
            except UnknownCall as error:
                problem = explained(error.__cause__)
            except Exception as error:
                problem = reason(error)
            if problem is None:
                return value
            first = first or problem
        self.named(args, kwargs)
        raise TypeError(
            f"A service would not call {self._name} with these arguments: {first}. Fix: pass values of the annotated"
            " types, or annotate the exact type. Else pass what JSON has: a list for a tuple, str(…) for a UUID. A type"
            " that is imported under TYPE_CHECKING counts as none."
        )

    def decode(self, value: bytes) -> dict[str, Any]:
        """The arguments of a job by name. Raises UnknownCall if they do not fit, and ValueError if it is not JSON."""
        try:
            found: dict[str, Any] = self._adapter.validator.validate_json(value, **BOTH_NAMES)
        except ValidationError as error:
            if error.errors()[0]["type"] == "json_invalid":
                raise ValueError(f"The job is not JSON: {reason(error)}.") from None
            raise UnknownCall(f"The arguments do not fit {self._name}: {explained(error)}.") from error
        arguments: dict[str, Any] = found["arguments"]
        return arguments

    def bind(self, arguments: dict[str, Any], job: Job | None) -> tuple[list[Any], dict[str, Any]]:
        """What the function is called with, by position and by name. It takes them out of `arguments`."""
        if self._job is not None:
            arguments[self._job] = job
        if not (self._by_position or self._more_args):
            return [], arguments
        args = [arguments.pop(each.name, each.default) for each in self._by_position]
        return [*args, *(arguments.pop(self._more_args, ()) if self._more_args else ())], arguments

    # --- inside --------------------------------------------------------------------------------------------------

    @functools.cached_property
    def _adapter(self) -> TypeAdapter[Any]:
        def schema(_: Any, handler: Any) -> core_schema.CoreSchema:
            fields = {}
            more = None
            now = signature_of(self._function).parameters
            for each in self._sent.parameters.values():
                kind = now[each.name].annotation
                kind = Any if kind is Parameter.empty or isinstance(kind, str) else kind
                try:
                    found = strictly(handler.generate_schema(with_structs(kind)))
                except Exception:
                    if isinstance(self._function, functools.partial) and each.name in self._function.keywords:
                        continue
                    raise TypeError(
                        f"A job cannot have the parameter `{each}` of {self._name}: JSON cannot store this type. Fix:"
                        " pass an id, or use a dataclass or a pydantic model whose types are not under TYPE_CHECKING."
                    ) from None
                if each.kind is Parameter.VAR_KEYWORD:
                    more = found
                elif each.kind is Parameter.VAR_POSITIONAL:
                    found = core_schema.tuple_schema([found], variadic_item_index=0)
                    fields[each.name] = core_schema.typed_dict_field(found, required=False)
                else:
                    found = core_schema.nullable_schema(found) if each.default is None else found
                    fields[each.name] = core_schema.typed_dict_field(found, required=each.default is Parameter.empty)
            arguments = core_schema.typed_dict_schema(
                fields, extra_behavior="forbid" if more is None else "allow", extras_schema=more
            )
            parts = {"function": core_schema.str_schema(), "arguments": arguments}
            return core_schema.typed_dict_schema({name: core_schema.typed_dict_field(at) for name, at in parts.items()})

        return adapter_for(Annotated[Any, GetPydanticSchema(schema)])


def is_job(kind: Any) -> bool:
    """Whether an annotation is `Job` or `Job | None`."""
    if isinstance(kind, str):  # imported for type checkers only
        return re.fullmatch(r"'?(\w+\.)*(Optional\[)?(\w+\.)*Job(\]| \| None)?'?", kind) is not None
    return kind is Job or (get_origin(kind) in (Union, UnionType) and Job in get_args(kind))


def strictly(schema: Any) -> Any:
    """The same schema without conversions of numbers, such as "007" to 7. Classes keep their own rules."""
    if not isinstance(schema, dict):
        return [strictly(each) for each in schema] if isinstance(schema, list) else schema
    if schema["type"] in ("int", "float", "bool"):
        return schema | {"strict": True}
    if schema["type"] not in ("nullable", "union", "list", "tuple", "set", "frozenset", "dict"):
        return schema
    parts = schema.keys() & {"schema", "choices", "items_schema", "values_schema"}
    return schema | {part: strictly(schema[part]) for part in parts}


def with_structs(kind: Any) -> Any:
    """The same type for pydantic, which does not know the structs of msgspec."""
    if not has_structs(kind):
        return kind
    import msgspec

    decode = PlainValidator(lambda value: msgspec.json.decode(msgspec.json.encode(value), type=kind))
    return Annotated[Any, decode, PlainSerializer(msgspec.to_builtins)]


def explained(error: Any) -> str:
    """Which argument does not fit, and why. Without its value, which may be secret."""
    return reason(error).removeprefix("arguments.").replace("Extra inputs are not permitted", "there is no such name")
