"""The rule for arguments and results: a value that fits its annotation arrives equal, or in a documented simpler form.

A value is stored as plain JSON if its annotation restores it from that. Otherwise it is stored as tagged JSON, or
refused. The writer finds out which by reading the value back.
"""

import functools
import gc
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Annotated, Any

from pydantic import GetPydanticSchema, TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from redbroker.base.differences import describe_difference, get_parts
from redbroker.client.config import warn_once
from redbroker.client.serializers import BY_ALIAS_OR_NAME, describe_error
from redbroker.features.jobs.app.values.tagged_json import (
    RefusedValue,
    TagWriter,
    build_unnamed_class_error,
    read_tagged,
)
from redbroker.features.jobs.app.values.value_schemas import (
    build_plain_schema,
    build_tagged_schema,
    has_open_type,
    list_classes,
)

SERIALIZER_OPTIONS = ((True, False), (True, True), (False, True))
"""Pydantic's `by_alias` and `round_trip`. Some models decode to an equal value only with the later combinations."""
JSON_SCALARS = frozenset({str, int, float, bool, type(None)})
JSON_TYPES = JSON_SCALARS | {dict, list}
MISFIT_ADVICE = "Fix: convert the value to the annotated type, or annotate the type that it has."
FORM_WARNING = (
    "A form, such as request.POST, in a job's arguments or result arrives with a list for each key. Fix: annotate it"
    " with dict[str, str] for single values, or with dict[str, list[str]] to keep the lists."
)


class ValueCodec:
    """Encodes and decodes the values of one parameter, or the results of one function.

    Set `is_annotated` to False if `annotation` has Any in place of an unknown type. The function may then expect an
    instance of a class, so such an instance is refused, and not passed on as a dict.
    """

    def __init__(self, annotation: Any, *, is_annotated: bool = True) -> None:
        self._is_annotated = is_annotated
        self._plain = build_adapter(build_plain_schema, annotation)
        self._tagged = build_adapter(build_tagged_schema, annotation)
        self._has_open_type = has_open_type(self._tagged.core_schema)
        classes = list_classes(self._tagged.core_schema)
        self._factories = {cls.__name__: functools.partial(create_instance, cls) for cls in classes}
        self._writer = TagWriter(classes, allows_others=is_annotated and self._has_open_type)

    def encode_plain(self, value: Any) -> bytes | None:
        """Return a value as plain JSON, or None if it would not be read as an equal one."""
        for by_alias, round_trip in SERIALIZER_OPTIONS:
            try:
                data = self._plain.serializer.to_json(value, by_alias=by_alias, warnings=False, round_trip=round_trip)
                is_equal = describe_difference(value, self.decode_plain(data)) is None
            except Exception:  # `encode_tagged` says what is wrong
                is_equal = False
            if is_equal:
                return data
        return None

    def decode_plain(self, data: bytes) -> Any:
        """Return the value of plain JSON. Raises ValueError if it does not fit the annotation."""
        return self._plain.validator.validate_json(data, **BY_ALIAS_OR_NAME)

    def warn_of_forms(self, value: Any, plain: bytes) -> None:
        """Warn once if `plain`, the plain JSON of a value, has a form whose lists the annotation does not ask for.

        The lists stay, because existing functions read them.
        """
        if not (self._has_open_type and has_form_as_lists(value, plain)):
            return
        try:
            self._write_verified(value, "value")
        except RefusedValue:  # the annotation asks for the lists, as `dict[str, list]` does
            return
        warn_once(FORM_WARNING)

    def encode_tagged(self, value: Any, name: str) -> bytes:
        """Return a value as tagged JSON. Raises RefusedValue."""
        data = self._write_verified(value, name)
        for part in iter_objects(value):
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

    def _write_verified(self, value: Any, name: str) -> bytes:
        """Return a value as tagged JSON. Raises RefusedValue if the annotation would reject or change it."""
        written = self._writer.write(value, (name,))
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


def has_form_as_lists(value: Any, plain: bytes) -> bool:
    """Return whether `plain`, the plain JSON of a value, has a form of Django or Flask with a list for each field.

    Such a form is a dict of lists for serializers and for `==`, although `form[key]` is a single value.
    """
    if b'":[' not in plain or has_only_json_types(value):
        return False
    return any(isinstance(part, dict) and hasattr(type(part), "getlist") for part in iter_objects(value))


def has_only_json_types(value: Any) -> bool:
    """Return whether all parts of a value have exactly the types of JSON. The value must not contain itself."""
    level = [value]
    while level:  # this runs for ordinary jobs, so no Python code runs for each item
        if not JSON_TYPES.issuperset(map(type, level)):
            return False
        level = gc.get_referents(*level)  # the items of all dicts and lists
    return True


def iter_objects(value: Any) -> Iterator[Any]:
    """Yield a value and its parts, except those whose exact type JSON has."""
    visited = {}  # it keeps the objects, so that no other one gets the same id
    waiting = [value]
    while waiting:
        part = waiting.pop()
        if type(part) in JSON_SCALARS or id(part) in visited:
            continue
        visited[id(part)] = part
        children: Any
        if type(part) is dict:
            children = part.values()
        elif type(part) is list:
            children = part
        else:
            yield part
            children = () if isinstance(part, Enum) else (get_parts(part) or {}).values()
        waiting += [child for child in children if type(child) not in JSON_SCALARS]
