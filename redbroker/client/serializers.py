"""Encode and decode keys and values: bytes, strings, JSON, dataclasses, and the models of pydantic and msgspec.

    encode, decode = make_serializer(Order)
    Producer(…, value_serializer=encode)

None stays None: in a compacted topic it deletes a key. Decoders raise ValueError or TypeError; `decode_record` turns
these into a DeserializationError with topic, partition and offset.
"""

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from typing import Any, get_args, get_origin

import orjson
from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import PydanticCustomError, from_json, to_json

from redbroker.base.differences import describe_difference, has_form_as_lists
from redbroker.base.type_aliases import resolve_aliases
from redbroker.base.types import TAGS, format_record_position
from redbroker.base.value_limits import limit_json_decoder
from redbroker.client.errors import DeserializationError
from redbroker.client.types import ConsumerRecord
from redbroker.client.values.any_value import decode_value, remove_schema_ids
from redbroker.client.values.serdes import SchemaSerde, Serde, StringSerde, decode_string, has_decimal, iter_schemas
from redbroker.client.values.windowed_key import WindowedKey, make_windowed_serde

BY_ALIAS_OR_NAME: dict[str, Any] = {"by_alias": True, "by_name": True}
"""Arguments for each validation. Without them, a field with an alias can get its default instead of its value."""


class FormError(ValueError):
    """A value has a form of Django or Flask, and its type does not say whether readers expect lists."""


def _check_bytes(value: Any) -> bytes | None:
    """Return a bytes-like value as bytes, and None as None. Raises TypeError for anything else."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"bytes are expected, not {type(value).__name__}")


def _encode_string(value: Any) -> bytes | None:
    if value is None:
        return None
    if not isinstance(value, str):
        if isinstance(value, WindowedKey):
            raise TypeError(
                "str is expected, not WindowedKey. Fix: for the key without its window, as in a join, call"
                " select_key(lambda window, value: window.key) first"
            )
        raise TypeError(f"str is expected, not {type(value).__name__}. Fix: use str(…), or declare another type")
    return value.encode()


BYTES = Serde(_check_bytes, lambda data: data)
STR = StringSerde(_encode_string, decode_string)


def make_verified_serializer(
    read: Callable[[bytes], Any], *writers: Callable[[Any], bytes], may_have_forms: bool = False
) -> Serde:
    """Return a serializer that checks, before a value is sent, that consumers would decode an equal value.

    Its encoder tries each of `writers` in turn, decodes the bytes with `read`, and returns the first bytes that give an
    equal value. If none do, it raises ValueError with the problem of the first writer. Set `may_have_forms` if
    a form can pass this comparison, because some part of the type accepts any value.

    The check matters because a record that cannot be decoded would stop all consumers. It takes a microsecond, and is
    more reliable than an analysis of types.
    """

    decode = limit_json_decoder(read)

    def encode(value: Any) -> bytes | None:
        if value is None:
            return None
        first_problem = None
        for write in writers:
            try:
                data = write(value)
                problem = describe_difference(value, decode(data))
            except FormError:
                raise
            except Exception as error:
                problem = describe_error(error)
            if problem is None:
                return refuse_forms(value, data) if may_have_forms else data
            first_problem = first_problem or problem
        raise ValueError(
            f"consumers would not decode an equal value: {first_problem}."
            " Fix: use a type that JSON preserves, or a custom serializer for the field. Also check that the value has"
            " the declared type. If two classes of a union have the same fields, give each a field `type: Literal[…]`."
        )

    return Serde(encode, decode)


def _write_json(value: Any) -> bytes:
    try:
        return orjson.dumps(value, None, orjson.OPT_PASSTHROUGH_SUBCLASS)
    except TypeError:  # so only rare values are searched for forms
        return refuse_forms(value, _write_rare_json(value))


def _write_rare_json(value: Any) -> bytes:
    try:
        return orjson.dumps(value)
    except TypeError:  # for example, an integer of more than 64 bits
        return to_json(value)


def refuse_forms(value: Any, data: bytes) -> bytes:
    """Return `data`, the JSON of a value. Raises `FormError` if it has a form as a dict of lists."""
    if has_form_as_lists(value, data):
        raise FormError(
            "a form, such as request.POST, would be read with a list for each key. Fix: send dict(form.items()) for"
            " single values, or dict(form.lists())"
        )
    return data


JSON = make_verified_serializer(from_json, _write_json)
"""Values of JSON: dict with str keys, list, str, numbers, bool and None. Integers of any size are exact."""


def make_serializer(annotation: Any) -> Serde:
    """Return the serializer of a type, as a pair of `encode` and `decode`.

    The type is bytes, str, `dict`, `list` or Any (JSON), a dataclass, a pydantic model, a msgspec Struct, or any other
    annotation that pydantic can validate (`int`, `list[Order]`, `Order | Refund`).

    Typed values are stored as JSON, with the aliases of their fields. Raises TypeError if `annotation` is not a type of
    data. The encoder raises ValueError for a value that would not be decoded to an equal one.

        >>> encode, decode = make_serializer(list[int])
        >>> decode(encode([1, 2]))
        [1, 2]
    """
    annotation = resolve_aliases(annotation)
    if annotation is bytes:
        return BYTES
    if annotation is str:
        return STR
    if annotation in (Any, dict, list):
        return JSON
    if annotation is WindowedKey or get_origin(annotation) is WindowedKey:
        [key_type] = get_args(annotation) or [str]  # a bare `WindowedKey` has a str as its key
        return make_windowed_serde(make_serializer(key_type))
    try:
        if has_structs(annotation):
            return _make_msgspec_serializer(annotation)
        adapter: TypeAdapter[Any] = TypeAdapter(annotation)
    except Exception as error:
        raise TypeError(f"{annotation!r} is not a type for keys or values: {error}") from None
    validator = make_json_validator(adapter)

    def validate(data: bytes) -> Any:
        return validator.validate_json(data, **BY_ALIAS_OR_NAME)

    def read(data: bytes) -> Any:
        try:
            return validator.validate_json(data, **BY_ALIAS_OR_NAME)  # for each record, so without a call
        except ValidationError as error:
            with suppress(ValidationError):
                return decode_with_empty_cells(validate, data, error)
            raise hide_input(error) from None

    def write_with_aliases(value: Any) -> bytes:
        return adapter.serializer.to_json(value, by_alias=True, warnings=False)

    def write_without_computed_fields(value: Any) -> bytes:
        return adapter.serializer.to_json(value, by_alias=True, warnings=False, round_trip=True)

    def write_with_names(value: Any) -> bytes:
        return adapter.serializer.to_json(value, by_alias=False, warnings=False, round_trip=True)

    writers = (write_with_aliases, write_without_computed_fields, write_with_names)
    serializer = make_verified_serializer(read, *writers, may_have_forms=has_open_type(adapter.core_schema))
    is_model_class = isinstance(annotation, type) and (
        issubclass(annotation, BaseModel) or dataclasses.is_dataclass(annotation)
    )
    return _restrict_to_class(annotation, serializer) if is_model_class else serializer


def make_json_validator(adapter: TypeAdapter[Any]) -> Any:
    """Return an object with pydantic's `validate_json` that never rounds a number for a `Decimal`."""
    if adapter.pydantic_complete and not has_decimal(adapter.core_schema):
        return adapter.validator
    from redbroker.client.values.exact_decimals import ExactValidator

    return ExactValidator(adapter)


def decode_with_empty_cells(validate: Callable[[bytes], Any], data: bytes, error: ValidationError) -> Any:
    """Validate a JSON object of strings once more, with null for each "" that cannot be parsed. Else raise `error`.

    CSV has one spelling for "" and None, and only the reader's type, such as `int | None`, knows which is meant. What a
    constraint or a custom validator has rejected stays rejected.
    """
    locations = []
    for problem in error.errors():
        is_unparsed = problem["type"].endswith("_parsing") or problem["type"] in ("enum", "literal_error")
        if is_unparsed and problem["input"] == "":
            locations.append(problem["loc"])
    row = from_json(data) if locations else None
    if not isinstance(row, dict) or not all(isinstance(cell, str) for cell in row.values()):
        raise error
    columns_by_member: dict[tuple[int | str, ...], set[int | str]] = {}
    for location in locations:
        for depth, name in enumerate(location):
            if row.get(name) == "":
                columns_by_member.setdefault(location[:depth], set()).add(name)
    # A column can be a number in one member of a union, and a string in another. So the smallest change comes first.
    for columns in sorted(columns_by_member.values(), key=len):
        with suppress(ValidationError):
            return validate(to_json(row | dict.fromkeys(columns)))
    raise error


def has_open_type(schema: Any) -> bool:
    """Return whether some part of a schema may accept values of all types, as in `dict[str, Any]`."""
    for part in iter_schemas(schema):
        is_bare_mapping = part["type"] == "dict" and "values_schema" not in part
        if is_bare_mapping or part["type"] in ("any", "function-plain"):
            return True
    return False


def has_structs(annotation: Any) -> bool:
    """Return whether msgspec must decode this type: a Struct, or a list, dict or union with one."""
    return hasattr(annotation, "__struct_fields__") or any(map(has_structs, get_args(annotation)))


def _make_msgspec_serializer(annotation: Any) -> Serde:
    """Return a JSON serializer that uses msgspec. For a single Struct class, it accepts only instances of that."""
    import msgspec

    read = msgspec.json.Decoder(annotation).decode
    accepts_any = "AnyType()" in repr(msgspec.inspect.type_info(annotation))
    serializer = make_verified_serializer(read, msgspec.json.Encoder().encode, may_have_forms=accepts_any)
    is_struct_class = isinstance(annotation, type) and hasattr(annotation, "__struct_fields__")
    return _restrict_to_class(annotation, serializer) if is_struct_class else serializer


def _restrict_to_class(cls: type, serializer: Serde) -> Serde:
    """Return a serializer whose encoder raises TypeError unless the value is None or an instance of `cls`."""

    def encode(value: Any) -> bytes | None:
        if value is not None and not isinstance(value, cls):
            raise TypeError(f"{cls.__name__} is expected, not {type(value).__name__}")
        return serializer.encode(value)

    return Serde(encode, serializer.decode)


def hide_input(error: ValueError) -> ValueError:
    """Return a copy of pydantic's error whose text, which a log shows, lacks the input. Others stay as they are."""
    if not isinstance(error, ValidationError):
        return error
    problems: list[Any] = []
    for problem in error.errors():
        if "url" in problem:
            problems.append(problem)
        else:  # a validator has made up its type
            problems.append({**problem, "type": PydanticCustomError(problem["type"], problem["msg"])})
    return ValidationError.from_exception_data(error.title, problems, input_type="json", hide_input=True)


def describe_error(error: Exception) -> str:
    """Return the message of an error.

    For pydantic's, that is one problem without the value, which may be secret.
    """
    if not isinstance(error, ValidationError):
        return str(error) or type(error).__name__
    problem = _select_problem(error)
    field_path = ".".join(map(str, problem["loc"]))
    message = ": ".join(filter(None, (field_path, problem["msg"])))
    if problem["type"] == "float_type" and problem["input"] is None:
        message += ", not null (JSON has no NaN and no Infinity)"
    if problem["type"] in ("int_parsing", "float_parsing", "decimal_parsing") and "," in str(problem["input"]):
        message += " (write numbers without a comma, as in 1234.5)"
    return message


def _select_problem(error: ValidationError) -> Any:
    """Return the first problem. Of a union, pydantic lists those of all classes: prefer the one that the tag selects.

    A class is ruled out by a `Literal` field that does not fit, most of all by one with the usual name of a tag.
    """
    problems = error.errors(include_url=False)
    mismatches: dict[tuple[int | str, ...], int] = {}  # by the path of the class
    for problem in problems:
        path = problem["loc"]
        if problem["type"] == "literal_error" and len(path) > 1:
            weight = 2 if path[-1] in TAGS else 1
            mismatches[path[:-1]] = mismatches.get(path[:-1], 0) + weight

    def rank(problem: Any) -> tuple[list[tuple[int, int]], bool]:
        path = problem["loc"]
        # The mismatch of an outer class counts before that of an inner one.
        doubts = [(-depth, mismatches[path[:depth]]) for depth in range(len(path)) if path[:depth] in mismatches]
        is_mismatch = bool(doubts) and problem["type"] == "literal_error"
        # The lowest rank wins. Within a class that is ruled out, the wrong `Literal` is the problem to show.
        return doubts, not is_mismatch

    return min(problems, key=rank)


def decode_record(record: ConsumerRecord, key: Serde, value: Serde) -> ConsumerRecord:
    """Return the record with its key and value decoded, and without the headers that hold their schema ids.

    Raises DeserializationError, which names the record and the part.
    """
    topic, partition, offset, timestamp_ms, key_bytes, value_bytes, headers, leader_epoch = record
    part = "key"
    try:
        decoded_key = decode_value(key, key_bytes, headers) if type(key) is SchemaSerde else key.decode(key_bytes)
        part = "value"
        decoded_value = decode_value(value, value_bytes, headers)
        if headers:
            headers = remove_schema_ids(headers, key, value)
        # This runs for each record, and `_replace` takes several times as long.
        fields = (topic, partition, offset, timestamp_ms, decoded_key, decoded_value, headers, leader_epoch)
        return tuple.__new__(type(record), fields)
    except Exception as error:
        name = format_record_position(record.topic, record.partition, record.offset)
        # The reason comes first, because listings of failed records show only the start of the message.
        reason = describe_error(error).rstrip(".")
        raise DeserializationError(f"{reason}. The {part} of {name} cannot be decoded.", record) from error
