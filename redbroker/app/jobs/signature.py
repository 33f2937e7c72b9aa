"""The arguments of a job function, as the JSON of a job.

    resize.send(7, width=100)  ─►  {"function":"resize","arguments":{"image":7,"width":100}}

Arguments are stored by name, and only if the sender has passed them. So a later version of the function can have them
in another order, and can have more with a default.
"""

from __future__ import annotations

import contextlib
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
from redbroker.app.jobs.supplied_arguments import POSITIONAL_KINDS, SuppliedArguments, find_supplied_arguments
from redbroker.base.callables import check_callable, is_decorated, resolve_signature
from redbroker.client.differences import describe_difference
from redbroker.client.serializers import BY_ALIAS_OR_NAME, describe_error, has_structs, make_adapter

__all__ = ["Signature", "UnknownCall"]

Parameter = inspect.Parameter


class UnknownCall(Exception):
    """This process does not have the function of a job, or its arguments do not fit. Another version may know it."""


class Signature:
    """Converts between the arguments of a function and the value of a job. Jobs call the function by `name`.

    `supplied` has the parameters that its decorators fill. Default: as far as their source shows.

    Raises TypeError if one of its parameters cannot be part of a job.
    """

    def __init__(self, function: Callable[..., Any], name: str, supplied: SuppliedArguments | None = None) -> None:
        self._function = function
        self._supplied = find_supplied_arguments(function) if supplied is None else supplied
        self._name = name
        self.value_prefix = f'{{"function":"{name}"'.encode()
        """The value of its jobs up to the first comma, as `encode` writes it."""
        all_parameters = resolve_signature(function).parameters.values()
        parameters = [parameter for parameter in all_parameters if parameter.name not in self._supplied.by_position]
        job_parameters = (parameter.name for parameter in parameters if is_job_annotation(parameter.annotation))
        self._job_parameter = next(job_parameters, None)
        # A sender passes all parameters but the `Job`.
        sent_parameters = [parameter for parameter in parameters if parameter.name != self._job_parameter]
        self._sent_signature = inspect.Signature(sent_parameters)
        self._positional_names = [parameter.name for parameter in sent_parameters if parameter.kind in POSITIONAL_KINDS]
        names_by_kind = {parameter.kind: parameter.name for parameter in parameters}
        self._var_positional = names_by_kind.get(Parameter.VAR_POSITIONAL)  # the name of *args
        self._var_keyword = names_by_kind.get(Parameter.VAR_KEYWORD)  # the name of **kwargs
        self._needs_positions = Parameter.POSITIONAL_ONLY in names_by_kind or self._var_positional is not None
        self._passed_by_position = self._choose_passed_by_position(parameters)
        self._check_parameters(parameters)
        check_callable(function, name, self._sent_signature.parameters.values())
        # Build the adapter now, so that a wrong type fails early. But the type of an annotation that is still a string
        # may be defined further down in its module.
        if not any(isinstance(parameter.annotation, str) for parameter in sent_parameters):
            _ = self._adapter

    def _choose_passed_by_position(self, parameters: list[Parameter]) -> list[Parameter]:
        """Return the parameters that a worker passes by position. It passes all others by name."""
        positional = [parameter for parameter in parameters if parameter.kind in POSITIONAL_KINDS]
        if self._needs_positions:
            return positional
        if is_decorated(self._function):  # a decorator may expect the required ones by position, as in most calls
            return [parameter for parameter in positional if parameter.default is Parameter.empty]
        return []

    def _check_parameters(self, parameters: list[Parameter]) -> None:
        """Raise TypeError if a default is a `Field` of pydantic, or if the first parameter is `self`."""
        for parameter in parameters:
            if isinstance(parameter.default, FieldInfo):
                raise TypeError(
                    f"{self._name} would get a Field as {parameter.name}. Fix:"
                    f" `{parameter.name}: Annotated[…, Field(…)] = default`."
                )
        if self._positional_names[:1] == ["self"]:
            raise TypeError(
                f"{self._name} has the parameter `self`. Fix: remove it. For the attempt, write `job: Job`."
            )

    @property
    def needs_job(self) -> bool:
        """Whether the function has a parameter for the `Job`."""
        return self._job_parameter is not None

    def name_arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call in one dict, by name. Raises TypeError as the call itself would."""
        try:
            arguments = self._bind_sent_arguments(args, kwargs)
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}{self._decorator_advice}") from None
        if self._var_keyword is not None:
            extra_keywords = arguments.pop(self._var_keyword, {})
            # The items of **kwargs go into the same dict, so they must not have the name of a parameter.
            taken_names = {self._job_parameter, self._var_positional, *self._positional_names}
            if conflicts := extra_keywords.keys() & taken_names:
                raise TypeError(
                    f"{self._name}(): {min(conflicts)!r} is the name of a parameter. Fix: use another name."
                )
            arguments |= extra_keywords
        return arguments

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Return the value of a job that calls the function with these arguments.

        The JSON is decoded again as a check. Raises TypeError unless a worker would get equal arguments.
        """
        # This shortcut names the arguments of a simple call. `name_arguments` handles all others, but is slower.
        arguments = dict(zip(self._positional_names, args, strict=False), **kwargs)
        has_named_all = len(arguments) == len(args) + len(kwargs)
        if not has_named_all or self._var_keyword or self._needs_positions:
            arguments = self.name_arguments(args, kwargs)
        call = {"function": self._name, "arguments": arguments}
        serializer = self._adapter.serializer
        first_problem = None
        # Some models decode to an equal value only with other options of the serializer, so try three combinations.
        for by_alias, round_trip in (True, False), (True, True), (False, True):
            try:
                value = serializer.to_json(call, by_alias=by_alias, warnings=False, round_trip=round_trip)
                problem = describe_difference(arguments, self.decode(value))
            except UnknownCall as error:
                problem = explain_mismatch(error.__cause__)
            except Exception as error:
                problem = describe_error(error)
            if problem is None:
                return value
            first_problem = first_problem or problem
        self.name_arguments(args, kwargs)  # if an argument is missing or unknown, this raises a clearer error
        raise TypeError(
            f"A service would not call {self._name} with these arguments: {first_problem}. Fix: pass values of the"
            " annotated types, or annotate the exact type. Else pass what JSON has: a list for a tuple, str(…) for a"
            " UUID. A type that is imported under TYPE_CHECKING counts as none."
        )

    def decode(self, value: bytes) -> dict[str, Any]:
        """Return the arguments in the value of a job, by name.

        Raises UnknownCall if they do not fit the function, and ValueError if the value is not JSON.
        """
        supplied_names = self._supplied.by_position
        if supplied_names and any(f'"{name}"'.encode() in value for name in supplied_names):
            with contextlib.suppress(UnknownCall, TypeError):
                shifted_arguments = self._as_written.decode(value)
                if self._is_shifted(shifted_arguments):
                    return shifted_arguments
        try:
            call: dict[str, Any] = self._adapter.validator.validate_json(value, **BY_ALIAS_OR_NAME)
        except ValidationError as error:
            if error.errors()[0]["type"] == "json_invalid":
                raise ValueError(f"The job is not JSON: {describe_error(error)}.") from None
            raise UnknownCall(f"The arguments do not fit {self._name}: {explain_mismatch(error)}.") from error
        arguments: dict[str, Any] = call["arguments"]
        return arguments

    def bind(self, arguments: dict[str, Any], job: Job | None) -> tuple[list[Any], dict[str, Any]]:
        """Return the `args` and `kwargs` for a call of the function, with `job` if it has such a parameter.

        This changes `arguments`: what is not passed by position remains in it, and it is returned as `kwargs`.
        """
        if self._is_shifted(arguments):
            return self._as_written.bind(arguments, job)
        if self._job_parameter is not None:
            arguments[self._job_parameter] = job
        if not (self._passed_by_position or self._var_positional):
            return [], arguments
        args = []
        for parameter in self._passed_by_position:
            if parameter.name in self._supplied.by_keyword and parameter.name not in arguments:
                break  # a decorator passes it by name, so the rest needs names, too
            args.append(arguments.pop(parameter.name, parameter.default))
        if self._var_positional:
            args += arguments.pop(self._var_positional, ())
        return args, arguments

    # --- inside --------------------------------------------------------------------------------------------------

    def _bind_sent_arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by parameter. Raises TypeError if they do not fit, or if one is missing.

        Those that a decorator passes by name may be missing.
        """
        if not self._supplied.by_keyword:
            return self._sent_signature.bind(*args, **kwargs).arguments
        given = self._sent_signature.bind_partial(*args, **kwargs).arguments
        omitted_names = (self._supplied.by_keyword & self._sent_signature.parameters.keys()) - given.keys()
        self._sent_signature.bind(*args, **kwargs, **dict.fromkeys(omitted_names))
        return given

    def _is_shifted(self, arguments: Mapping[str, Any]) -> bool:
        """Return whether a sender has named its arguments without regard to those that a decorator passes by position.

        Senders of 0.8.0 do, and so do those without the source of the decorator. `_as_written` reads their jobs.
        """
        return not self._supplied.by_position.isdisjoint(arguments)

    @property
    def _decorator_advice(self) -> str:
        """The end of an error about a parameter, in case a decorator fills it in a way that was not recognised."""
        if not is_decorated(self._function):
            return ""
        return " (If a decorator passes an argument, give its wrapper a `__signature__` without that parameter.)"

    @functools.cached_property
    def _as_written(self) -> Signature:
        """The signature with all parameters of the function, also those that its decorators fill."""
        return Signature(self._function, self._name, SuppliedArguments())

    @functools.cached_property
    def _adapter(self) -> TypeAdapter[Any]:
        """The adapter of pydantic that encodes and validates the value of a job."""
        return make_adapter(Annotated[Any, GetPydanticSchema(self._build_job_schema)])

    def _build_job_schema(self, _source_type: Any, handler: Any) -> core_schema.CoreSchema:
        """Return pydantic's schema for `{"function": …, "arguments": {…}}`. `handler` generates those of the types."""
        fields = {}
        extra_keywords_schema = None
        resolved_parameters = resolve_signature(self._function).parameters  # more annotations may be known by now
        for parameter in self._sent_signature.parameters.values():
            schema = self._build_parameter_schema(parameter, resolved_parameters[parameter.name].annotation, handler)
            if schema is None:
                continue
            if parameter.kind is Parameter.VAR_KEYWORD:
                extra_keywords_schema = schema
            elif parameter.kind is Parameter.VAR_POSITIONAL:
                tuple_schema = core_schema.tuple_schema([schema], variadic_item_index=0)
                fields[parameter.name] = core_schema.typed_dict_field(tuple_schema, required=False)
            else:
                if parameter.default is None:
                    schema = core_schema.nullable_schema(schema)
                is_required = parameter.default is Parameter.empty and parameter.name not in self._supplied.by_keyword
                fields[parameter.name] = core_schema.typed_dict_field(schema, required=is_required)
        arguments_schema = core_schema.typed_dict_schema(
            fields,
            extra_behavior="forbid" if extra_keywords_schema is None else "allow",
            extras_schema=extra_keywords_schema,
        )
        return core_schema.typed_dict_schema(
            {
                "function": core_schema.typed_dict_field(core_schema.str_schema()),
                "arguments": core_schema.typed_dict_field(arguments_schema),
            }
        )

    def _build_parameter_schema(self, parameter: Parameter, annotation: Any, handler: Any) -> Any:
        """Return pydantic's schema for one parameter. Raises TypeError if JSON cannot store its type.

        Return None instead of raising if a `functools.partial` or a decorator fills it: no job needs to pass it.
        """
        if annotation is Parameter.empty or isinstance(annotation, str):
            annotation = Any
        try:
            return make_numbers_strict(handler.generate_schema(adapt_msgspec_structs(annotation)))
        except Exception:
            is_bound = isinstance(self._function, functools.partial) and parameter.name in self._function.keywords
            if is_bound or parameter.name in self._supplied.by_keyword:
                return None
            raise TypeError(
                f"A job cannot have the parameter `{parameter}` of {self._name}: JSON cannot store this type. Fix:"
                " pass an id, or use a dataclass or a pydantic model whose types are not under TYPE_CHECKING."
                + self._decorator_advice
            ) from None


def is_job_annotation(annotation: Any) -> bool:
    """Return whether an annotation is `Job` or `Job | None`."""
    if isinstance(annotation, str):
        # `Job` is imported only for type checkers. Match `Job`, `Job | None` or `Optional[Job]`, also with a module
        # name before it, or in quotes.
        return re.fullmatch(r"'?(\w+\.)*(Optional\[)?(\w+\.)*Job(\]| \| None)?'?", annotation) is not None
    return annotation is Job or (get_origin(annotation) in (Union, UnionType) and Job in get_args(annotation))


def make_numbers_strict(schema: Any) -> Any:
    """Return a copy of a pydantic schema that converts nothing to a number or bool, such as "007" to 7.

    This also applies inside unions and containers. Classes keep their own rules.
    """
    if isinstance(schema, list):
        return [make_numbers_strict(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    if schema["type"] in ("int", "float", "bool"):
        return schema | {"strict": True}
    if schema["type"] not in ("nullable", "union", "list", "tuple", "set", "frozenset", "dict"):
        return schema
    nested_keys = schema.keys() & {"schema", "choices", "items_schema", "values_schema"}
    return schema | {key: make_numbers_strict(schema[key]) for key in nested_keys}


def adapt_msgspec_structs(annotation: Any) -> Any:
    """Return an annotation that pydantic can use: if it contains structs of msgspec, msgspec converts the values."""
    if not has_structs(annotation):
        return annotation
    import msgspec

    decode = PlainValidator(lambda value: msgspec.json.decode(msgspec.json.encode(value), type=annotation))
    return Annotated[Any, decode, PlainSerializer(msgspec.to_builtins)]


def explain_mismatch(error: Any) -> str:
    """Return which argument does not fit and why, from pydantic's error. The value is left out: it may be secret."""
    return (
        describe_error(error)
        .removeprefix("arguments.")
        .replace("Extra inputs are not permitted", "there is no such name")
    )
