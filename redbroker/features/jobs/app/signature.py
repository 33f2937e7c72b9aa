"""The arguments of a job function, as the JSON of a job.

    resize.send(7, width=100)  ─►  {"function":"resize","arguments":{"image":7,"width":100}}

Arguments are stored by name, and only if the sender has passed them. So a later version of the function can have them
in another order, and can have more with a default. If plain JSON would change an argument, see values/.
"""

import copy
import functools
import inspect
import re
from collections.abc import Callable, Collection, Mapping
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from pydantic import GetPydanticSchema, TypeAdapter, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import core_schema, to_json

from redbroker.base.callables import check_callable, is_decorated, resolve_signature, unwrap_layers
from redbroker.base.differences import describe_difference, has_form_as_lists
from redbroker.client.serializers import (
    BY_ALIAS_OR_NAME,
    describe_error,
    has_open_type,
    hide_input,
    make_json_validator,
)
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.values.scalar_calls import ScalarCalls
from redbroker.features.jobs.app.values.tagged_arguments import TaggedArguments
from redbroker.features.jobs.app.values.tagged_json import RefusedValue
from redbroker.features.jobs.app.values.value_codec import SERIALIZER_OPTIONS
from redbroker.features.jobs.app.values.value_schemas import build_plain_schema

__all__ = ["Signature", "UnknownCall"]

Parameter = inspect.Parameter
POSITIONAL_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIABLE_KINDS = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
SUPPLIED_ADVICE = 'If a decorator passes an argument, declare that: `@queue.function(supplied=["session"])`.'


class UnknownCall(Exception):
    """This process does not have the function of a job, or its arguments do not fit. Another version may know it."""


class Signature:
    """Converts between the arguments of a function and the value of a job. Jobs call the function by `name`.

    `supplied` names the parameters that its decorators fill, which are not part of a job.

    Raises TypeError if another parameter cannot be part of a job, and ValueError if `supplied` is wrong.
    """

    def __init__(self, function: Callable[..., Any], name: str, supplied: Collection[str] = ()) -> None:
        self._function = function
        self._name = name
        self.value_prefix = f'{{"function":"{name}"'.encode()
        """The value of its jobs up to the first comma, as `encode` writes it."""
        parameters = list(resolve_signature(function).parameters.values())
        job_parameters = (parameter.name for parameter in parameters if is_job_annotation(parameter.annotation))
        self._job_parameter = next(job_parameters, None)
        self.supplied = self._parse_supplied(supplied, parameters)
        self._may_lack_supplied = is_decorated(function) and not self.supplied
        # A sender passes all parameters but the `Job` and the supplied ones.
        unsent_names = {self._job_parameter, *self.supplied}
        sent_parameters = [parameter for parameter in parameters if parameter.name not in unsent_names]
        self._sent_signature = inspect.Signature(sent_parameters)
        self._scalar_calls = ScalarCalls(name, sent_parameters)
        self._positional_names = [parameter.name for parameter in sent_parameters if parameter.kind in POSITIONAL_KINDS]
        names_by_kind = {parameter.kind: parameter.name for parameter in parameters}
        self._var_positional = names_by_kind.get(Parameter.VAR_POSITIONAL)  # the name of *args
        self._var_keyword = names_by_kind.get(Parameter.VAR_KEYWORD)  # the name of **kwargs
        self._needs_positions = Parameter.POSITIONAL_ONLY in names_by_kind or self._var_positional is not None
        self._passed_by_position = self._choose_passed_by_position(parameters)
        self._stored_parameters: dict[str, Parameter] = {}  # building `_adapter` fills it
        self._check_parameters(parameters)
        check_callable(function, name, self._sent_signature.parameters.values())
        # Build the adapter now, so that a wrong type fails early. But the type of an annotation that is still a string
        # may be defined further down in its module.
        if not any(isinstance(parameter.annotation, str) for parameter in sent_parameters):
            _ = self._adapter

    def _parse_supplied(self, supplied: Collection[str], parameters: list[Parameter]) -> frozenset[str]:
        """Return the names in `supplied`. Raises ValueError unless a decorator can fill each of these parameters."""
        if isinstance(supplied, str):
            raise ValueError(f"supplied = {supplied!r} is wrong: it is a list. Fix: supplied=[{supplied!r}].")
        names = frozenset(supplied)
        if names and not is_decorated(self._function):
            raise ValueError(
                f"{self._name} has no decorator that could pass the arguments in `supplied`. Fix: put the decorator"
                " below @queue.function, and give its wrapper functools.wraps. Or remove the option."
            )
        valid_names = [
            parameter.name
            for parameter in parameters
            if parameter.kind not in VARIABLE_KINDS and parameter.name != self._job_parameter
        ]
        if unknown_names := names.difference(valid_names):
            raise ValueError(
                f"`supplied` has {min(unknown_names, key=str)!r}, which is no parameter of {self._name} that a"
                f" decorator can fill. Fix: choose from {valid_names}."
            )
        return names

    def _choose_passed_by_position(self, parameters: list[Parameter]) -> list[Parameter]:
        """Return the parameters that a worker passes by position. It passes all others by name."""
        positional = [parameter for parameter in parameters if parameter.kind in POSITIONAL_KINDS]
        if self.supplied:
            positional = self._list_safe_by_position(positional)
        if self._needs_positions:
            return positional
        if is_decorated(self._function):  # a decorator may expect the required ones by position, as in most calls
            return [parameter for parameter in positional if parameter.default is Parameter.empty]
        return []

    def _list_safe_by_position(self, positional: list[Parameter]) -> list[Parameter]:
        """Return the parameters before the first supplied one, and later ones that cannot be passed by name.

        If a decorator passes its argument by name, a later argument by position would take that parameter.
        """
        safe_parameters = []
        follows_supplied = False
        for parameter in positional:
            needs_position = parameter.kind is Parameter.POSITIONAL_ONLY or self._var_positional is not None
            if parameter.name in self.supplied:
                follows_supplied = True
            elif needs_position or not follows_supplied:
                safe_parameters.append(parameter)
        return safe_parameters

    def _check_parameters(self, parameters: list[Parameter]) -> None:
        """Raise TypeError if a default is a `Field` of pydantic, or if the first parameter is `self`."""
        for parameter in parameters:
            if isinstance(parameter.default, FieldInfo) and parameter.name not in self.supplied:
                raise TypeError(
                    f"{self._name} would get a Field as {parameter.name}. Fix:"
                    f" `{parameter.name}: Annotated[…, Field(…)] = default`."
                )
        if self._positional_names[:1] == ["self"]:
            raise TypeError(
                f"{self._name} has the parameter `self`. Fix: remove it. For the attempt, write `job: Job`."
            )

    @property
    def sent_parameters(self) -> Mapping[str, Parameter]:
        """The parameters that a sender passes, by name."""
        return self._sent_signature.parameters

    @property
    def stored_parameters(self) -> list[Parameter]:
        """The parameters whose arguments a job can have, with the annotations that are known by now."""
        # Building the adapter settles the annotations, and more of them may be known by the first job.
        trial = copy.copy(self)
        trial._stored_parameters = dict(self._stored_parameters)
        _ = trial._adapter
        return list(trial._stored_parameters.values())

    @property
    def needs_job(self) -> bool:
        """Whether the function has a parameter for the `Job`."""
        return self._job_parameter is not None

    def name_arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call in one dict, by name. Raises TypeError as the call itself would."""
        try:
            arguments = self._sent_signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}{self._advice}") from None
        if self._var_keyword is not None:
            extra_keywords = arguments.pop(self._var_keyword, {})
            # The items of **kwargs go into the same dict, so they must not have the name of a parameter.
            taken_names = {self._job_parameter, self._var_positional, *self._positional_names, *self.supplied}
            if conflicts := extra_keywords.keys() & taken_names:
                raise TypeError(
                    f"{self._name}(): {min(conflicts)!r} is the name of a parameter. Fix: use another name."
                )
            arguments |= extra_keywords
        return arguments

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Return the value of a job that calls the function with these arguments.

        Unless all are scalars, the JSON is decoded again as a check. Raises TypeError if an argument does not fit, or
        cannot be stored.
        """
        # This shortcut names the arguments of a simple call. `name_arguments` handles all others, but is slower.
        arguments = dict(zip(self._positional_names, args, strict=False), **kwargs)
        has_named_all = len(arguments) == len(args) + len(kwargs)
        if not has_named_all or self._var_keyword or self._needs_positions:
            arguments = self.name_arguments(args, kwargs)
        if scalar_call := self._scalar_calls.encode(arguments):
            return scalar_call
        call = {"function": self._name, "arguments": arguments}
        serializer = self._adapter.serializer
        for by_alias, round_trip in SERIALIZER_OPTIONS:
            try:
                value = serializer.to_json(call, by_alias=by_alias, warnings=False, round_trip=round_trip)
                is_equal = describe_difference(arguments, self.decode(value)) is None
            except Exception:  # `_encode_tagged` says what is wrong
                is_equal = False
            if is_equal and not (self._has_open_type and has_form_as_lists(arguments, value)):
                return value
        return self._encode_tagged(self.name_arguments(args, kwargs))

    def _encode_tagged(self, arguments: dict[str, Any]) -> bytes:
        """Return the value of a job whose arguments need more than plain JSON. Raises TypeError if one is refused."""
        try:
            value = to_json({"function": self._name, "arguments": self._tagged_arguments.encode(arguments)})
            self.decode(value)  # the whole has more levels than each argument
        except (RefusedValue, UnknownCall, ValueError) as error:
            raise TypeError(
                f"A service would not call {self._name} with these arguments: {error}{self._advice}"
            ) from None
        return value

    def decode(self, value: bytes) -> dict[str, Any]:
        """Return the arguments in the value of a job, by name.

        Raises UnknownCall if they do not fit the function, and ValueError if the value is not JSON.
        """
        try:
            call: dict[str, Any] = self._validator.validate_json(value, **BY_ALIAS_OR_NAME)
        except ValidationError as error:
            call = {"arguments": self._decode_tagged(value, error)}
        arguments: dict[str, Any] = call["arguments"]
        if self.supplied and not self.supplied.isdisjoint(arguments):  # only `**kwargs` lets such a name pass
            raise UnknownCall(f"The arguments do not fit {self._name}: the job has one that is in `supplied`.")
        return arguments

    def _decode_tagged(self, value: bytes, plain_error: ValidationError) -> dict[str, Any]:
        """Return the arguments of a job that could not be read as plain JSON. Raises as `decode` does."""
        problem = plain_error.errors()[0]
        if problem["type"] == "json_invalid":
            raise ValueError(f"The job is not JSON: {describe_error(plain_error)}.") from None
        cause: ValueError = plain_error
        if problem["loc"] == ("arguments",) and isinstance(problem["input"], list):
            try:
                return self._tagged_arguments.decode(problem["input"])
            except ValueError as error:
                cause = error
        message = f"The arguments do not fit {self._name}: {explain_mismatch(cause)}.{self._advice}"
        raise UnknownCall(message) from hide_input(cause)

    def bind(self, arguments: dict[str, Any], job: Job | None) -> tuple[list[Any], dict[str, Any]]:
        """Return the `args` and `kwargs` for a call of the function, with `job` if it has such a parameter.

        This changes `arguments`: what is not passed by position remains in it, and it is returned as `kwargs`.
        """
        if self._job_parameter is not None:
            arguments[self._job_parameter] = job
        if not (self._passed_by_position or self._var_positional):
            return [], arguments
        args = [arguments.pop(parameter.name, parameter.default) for parameter in self._passed_by_position]
        if self._var_positional:
            args += arguments.pop(self._var_positional, ())
        return args, arguments

    def add_advice(self, error: Exception) -> None:
        """Add a note about `supplied` to the error of a job, if its decorated function has got an argument too many."""
        if not (self._may_lack_supplied and type(error) is TypeError):
            return
        function_name = getattr(unwrap_layers(self._function)[-1], "__qualname__", self._name)
        if str(error).startswith((f"{function_name}() got multiple values", f"{function_name}() takes ")):
            error.add_note(SUPPLIED_ADVICE)

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _advice(self) -> str:
        """The end of an error about arguments, for the case that a decorator passes one of them."""
        return f" ({SUPPLIED_ADVICE})" if self._may_lack_supplied else ""

    @functools.cached_property
    def _adapter(self) -> TypeAdapter[Any]:
        """The adapter of pydantic that encodes and validates the value of a job."""
        return TypeAdapter(Annotated[Any, GetPydanticSchema(self._build_job_schema)])

    @functools.cached_property
    def _validator(self) -> Any:
        """It decodes the value of a job."""
        return make_json_validator(self._adapter)

    @functools.cached_property
    def _has_open_type(self) -> bool:
        """Whether some part of an argument can have any type."""
        return has_open_type(self._adapter.core_schema)

    @functools.cached_property
    def _tagged_arguments(self) -> TaggedArguments:
        """The codecs of the single parameters. Most functions never need them."""
        return TaggedArguments(self._stored_parameters.values())

    def _build_job_schema(self, _source_type: Any, handler: Any) -> core_schema.CoreSchema:
        """Return pydantic's schema for `{"function": …, "arguments": {…}}`. `handler` generates those of the types."""
        fields = {}
        extra_keywords_schema = None
        resolved_parameters = resolve_signature(self._function).parameters  # more annotations may be known by now
        for parameter in self._sent_signature.parameters.values():
            schema = self._build_parameter_schema(parameter, resolved_parameters[parameter.name].annotation, handler)
            if schema is None:
                continue
            self._stored_parameters[parameter.name] = resolved_parameters[parameter.name]
            if parameter.kind is Parameter.VAR_KEYWORD:
                extra_keywords_schema = schema
            elif parameter.kind is Parameter.VAR_POSITIONAL:
                tuple_schema = core_schema.tuple_schema([schema], variadic_item_index=0)
                fields[parameter.name] = core_schema.typed_dict_field(tuple_schema, required=False)
            else:
                if parameter.default is None:
                    schema = core_schema.nullable_schema(schema)
                is_required = parameter.default is Parameter.empty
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

        Return None instead of raising if a `functools.partial` has bound the parameter: no job needs to pass it.
        """
        if annotation is Parameter.empty or isinstance(annotation, str):
            annotation = Any
        try:
            return build_plain_schema(annotation, handler)
        except Exception:
            if isinstance(self._function, functools.partial) and parameter.name in self._function.keywords:
                return None
            raise TypeError(
                f"A job cannot have the parameter `{parameter}` of {self._name}: JSON cannot store this type. Fix:"
                " pass an id, or use a dataclass or a pydantic model whose types are not under TYPE_CHECKING."
                " For a kind of dict, list or string, annotate `dict`, `list` or `str`." + self._advice
            ) from None


def is_job_annotation(annotation: Any) -> bool:
    """Return whether an annotation is `Job` or `Job | None`."""
    if isinstance(annotation, str):
        # `Job` is imported only for type checkers. Match `Job`, `Job | None` or `Optional[Job]`, also with a module
        # name before it, or in quotes.
        return re.fullmatch(r"'?(\w+\.)*(Optional\[)?(\w+\.)*Job(\]| \| None)?'?", annotation) is not None
    return annotation is Job or (get_origin(annotation) in (Union, UnionType) and Job in get_args(annotation))


def explain_mismatch(error: Any) -> str:
    """Return which argument does not fit and why, from pydantic's error. The value is left out: it may be secret."""
    return (
        describe_error(error)
        .removeprefix("arguments.")
        .replace("Extra inputs are not permitted", "there is no such name")
    )
