"""The rule for arguments and results: a value that fits its annotation arrives equal, or in a documented simpler form.

A value is stored as plain JSON if its annotation restores it from that. Otherwise it is stored as tagged JSON, or
refused. The writer finds out which by reading the value back.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Annotated, Any

from pydantic import GetPydanticSchema, TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from redbroker.base.differences import describe_difference, has_form_as_lists, has_repeated_key, is_form, iter_objects
from redbroker.base.type_aliases import resolve_aliases
from redbroker.client.serializers import BY_ALIAS_OR_NAME, describe_error, has_open_type, make_json_validator
from redbroker.features.jobs.app.values.tagged_json import (
    RefusedValue,
    TagWriter,
    build_unnamed_class_error,
    read_tagged,
)
from redbroker.features.jobs.app.values.value_schemas import (
    build_plain_schema,
    build_tagged_schema,
    list_classes,
)

SERIALIZER_OPTIONS = ((True, False), (True, True), (False, True))
"""Pydantic's `by_alias` and `round_trip`. Some models decode to an equal value only with the later combinations."""
MISFIT_ADVICE = "Fix: convert the value to the annotated type, or annotate the type that it has."


class ValueCodec:
    """Encodes and decodes the values of one parameter, or the results of one function.

    Set `is_annotated` to False if `annotation` has Any in place of an unknown type. The function may then expect an
    instance of a class, so such an instance is refused, and not passed on as a dict.
    """

    def __init__(self, annotation: Any, *, is_annotated: bool = True) -> None:
        annotation = resolve_aliases(annotation)
        self._is_annotated = is_annotated
        self._plain = build_adapter(build_plain_schema, annotation)
        self._plain_validator = make_json_validator(self._plain)
        self._tagged = build_adapter(build_tagged_schema, annotation)
        self._has_open_type = has_open_type(self._tagged.core_schema)
        classes = list_classes(self._tagged.core_schema)
        self._factories = {cls.__name__: functools.partial(create_instance, cls) for cls in classes}
        allows_others = is_annotated and self._has_open_type
        self._writer = TagWriter(classes, allows_others=allows_others)
        self._list_writer = TagWriter(classes, allows_others=allows_others, forms_have_lists=True)

    def encode_plain(self, value: Any) -> bytes | None:
        """Return a value as plain JSON, or None if it would not be read as an equal one."""
        for by_alias, round_trip in SERIALIZER_OPTIONS:
            try:
                data = self._plain.serializer.to_json(value, by_alias=by_alias, warnings=False, round_trip=round_trip)
                is_equal = describe_difference(value, self.decode_plain(data)) is None
            except Exception:  # `encode_tagged` says what is wrong
                is_equal = False
            if is_equal and not (self._has_open_type and has_form_as_lists(value, data)):
                return data
        return None

    def decode_plain(self, data: bytes) -> Any:
        """Return the value of plain JSON. Raises ValueError if it does not fit the annotation."""
        return self._plain_validator.validate_json(data, **BY_ALIAS_OR_NAME)

    def encode_tagged(self, value: Any, name: str) -> bytes:
        """Return a value as tagged JSON. Raises RefusedValue."""
        parts = list(iter_objects(value))
        forms = list(filter(is_form, parts))
        data = self._write_with_forms(value, name, forms) if forms else self._write_verified(value, name, self._writer)
        for part in parts:
            if not self._is_annotated and isinstance(part, tuple) and hasattr(part, "_fields"):
                raise build_unnamed_class_error(part, (f"a value in {name}",))
        return data

    def decode_tagged(self, data: bytes) -> Any:
        """Return the value of tagged JSON. Raises ValueError if it is malformed, or does not fit the annotation."""
        try:
            value = read_tagged(from_json(data), self._factories)
            return self._tagged.validator.validate_python(value, **BY_ALIAS_OR_NAME)
        except ValidationError:
            raise
        except Exception as error:  # its message may show the value
            raise ValueError(f"the value cannot be restored ({type(error).__name__})") from error

    def _write_with_forms(self, value: Any, name: str, forms: list[Any]) -> bytes:
        """Write a value whose forms have `form[key]` for each key, or lists if the annotation asks for these.

        Raises RefusedValue if one of several values of a key would be lost.
        """
        try:
            data = self._write_verified(value, name, self._writer)
        except RefusedValue:
            with contextlib.suppress(RefusedValue):
                return self._write_verified(value, name, self._list_writer)
            raise
        if not any(map(has_repeated_key, forms)):
            return data
        if not self._has_open_type:
            with contextlib.suppress(RefusedValue):
                return self._write_verified(value, name, self._list_writer)
        raise RefusedValue(
            f"{name} has a form with several values for a key, and only one would arrive. Fix: annotate the form with"
            " dict[str, list[str]]."
        )

    def _write_verified(self, value: Any, name: str, writer: TagWriter) -> bytes:
        """Return a value as tagged JSON. Raises RefusedValue if the annotation would reject or change it."""
        written = writer.write(value, (name,))
        try:
            data = to_json(written)
            restored = self.decode_tagged(data)
        except ValueError as error:
            raise RefusedValue(f"{describe_misfit(name, error)}. {MISFIT_ADVICE}") from None
        difference = describe_difference(value, restored, name)
        if difference is not None and not self._is_written_as(restored, written):
            raise RefusedValue(f"{difference}. {MISFIT_ADVICE}")
        return data

    def _is_written_as(self, restored: Any, written: Any) -> bool:
        """Return whether a restored value has this tagged JSON. Then only the writer has simplified the original."""
        try:
            return bool(self._writer.write(restored, ("",)) == written)
        except RefusedValue:
            return False


def build_adapter(build_schema: Callable[[Any, Any], Any], annotation: Any) -> TypeAdapter[Any]:
    """Return pydantic's adapter for the schema that `build_schema` makes of an annotation."""
    return TypeAdapter(Annotated[Any, GetPydanticSchema(lambda _, handler: build_schema(annotation, handler))])


get_class_adapter = functools.lru_cache(maxsize=256)(TypeAdapter)


def create_instance(cls: Any, content: Any) -> Any:
    """Return the member of an enum with this value, or the dataclass or model with these fields."""
    return get_class_adapter(cls).validator.validate_python(content, **BY_ALIAS_OR_NAME)


def describe_misfit(name: str, error: ValueError) -> str:
    """Return which part of the value `name` does not fit its annotation, and why."""
    has_path = isinstance(error, ValidationError) and error.errors()[0]["loc"]
    separator = "." if has_path else ": "
    return f"{name}{separator}{describe_error(error)}"
