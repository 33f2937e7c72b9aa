"""Validates JSON so that a number keeps all its digits in a `Decimal`.

Pydantic parses each number with a fraction as a float first, which keeps 15 digits, and has no option against that. So
for JSON with a longer number, a second validator is used, which gives each `Decimal` the number's text for its float.
"""

import functools
import json
from collections.abc import Callable
from contextvars import ContextVar
from decimal import Decimal, InvalidOperation
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import SchemaValidator, core_schema

from redbroker.base.differences import iter_objects
from redbroker.client.values.serdes import NOT_VALIDATING, has_decimal, iter_schemas

RAW_INPUT_VALIDATORS = ("function-before", "function-wrap", "function-plain")
DIGITS_TO_ZEROS = bytes.maketrans(b"123456789.E+", b"0000000000e-")
LONG_NUMBER = b"0" * 16
LONG_EXPONENT = b"0e-000"
CANNOT_BE_EXACT = "a number cannot be read as a Decimal without rounding, because {}. Fix: send it as a JSON string"


class LongNumbers:
    """The numbers in JSON that a float would round. There are none if the JSON is invalid."""

    def __init__(self, data: bytes) -> None:
        texts: set[str] = set()
        try:
            json.loads(data, parse_float=texts.add, parse_int=len)
        except ValueError, RecursionError:  # pydantic reports it
            texts.clear()
        self.texts_by_float: dict[float, list[str]] = {}
        self.rounded: set[float] = set()
        self.restored: set[float] = set()
        for text in texts:
            number = float(text)
            self.texts_by_float.setdefault(number, []).append(text)
            if not _is_same_number(text, repr(number)):
                self.rounded.add(number)

    def restore(self, number: float) -> str:
        """Return the text of a rounded number. Raises ValueError if the float stands for several numbers."""
        text, *other_texts = self.texts_by_float[number]
        if not all(_is_same_number(text, other) for other in other_texts):
            raise ValueError(CANNOT_BE_EXACT.format("another number differs from it only after 15 digits"))
        self.restored.add(number)
        return text

    def check_none_is_rounded(self, value: Any) -> None:
        """Raise ValueError if the user's own code has made a `Decimal` in `value` from a rounded number."""
        suspects = self.rounded - self.restored
        for part in iter_objects(value):
            if not (isinstance(part, Decimal) and part.is_finite() and float(part) in suspects):
                continue
            if not all(_is_same_number(str(part), text) for text in self.texts_by_float[float(part)]):
                raise ValueError(CANNOT_BE_EXACT.format("a custom validator or __init__ gets it as a float"))


CURRENT_NUMBERS = ContextVar[LongNumbers]("redbroker_long_numbers")


class ExactValidator:
    """Has `validate_json` of an adapter's validator, but never rounds a number for a `Decimal`."""

    def __init__(self, adapter: TypeAdapter[Any]) -> None:
        self._adapter = adapter

    @functools.cached_property
    def validate_json(self) -> Callable[..., Any]:
        """Pydantic's own function, unless the type has a `Decimal`. A type may be incomplete until its first use."""
        validate = self._adapter.validator.validate_json  # this completes the schema
        if not has_decimal(self._adapter.core_schema):
            return validate
        return functools.partial(self._validate_exactly, validate)

    def _validate_exactly(self, validate: Callable[..., Any], data: bytes, **options: Any) -> Any:
        outline = data.translate(DIGITS_TO_ZEROS)  # for each record, and much faster than a regular expression
        if LONG_NUMBER not in outline and LONG_EXPONENT not in outline:
            return validate(data, **options)
        numbers = LongNumbers(data)
        if not numbers.rounded:
            return validate(data, **options)
        with CURRENT_NUMBERS.set(numbers):
            value = self._restoring_validator.validate_json(data, **options)
        if self._passes_raw_input:
            numbers.check_none_is_rounded(value)
        return value

    @functools.cached_property
    def _restoring_validator(self) -> SchemaValidator:
        # Without the private argument, pydantic would ignore the schema of a model, and take the model's validator.
        return SchemaValidator(_add_restoring(self._adapter.core_schema), _use_prebuilt=False)

    @functools.cached_property
    def _passes_raw_input(self) -> bool:
        """Whether code of the user gets a number before its `Decimal` does."""
        parts = iter_schemas(self._adapter.core_schema)
        return any(part["type"] in RAW_INPUT_VALIDATORS or part.get("custom_init") for part in parts)


def _add_restoring(schema: Any) -> Any:
    """Return a copy of a schema in which `restore_digits` runs before each `Decimal` is validated."""
    if type(schema) in (list, tuple):
        return type(schema)(map(_add_restoring, schema))
    if not isinstance(schema, dict):
        return schema
    if not isinstance(schema.get("type"), str):  # fields by name
        return {name: _add_restoring(field) for name, field in schema.items()}
    if schema["type"] != "decimal":
        return {key: part if key in NOT_VALIDATING else _add_restoring(part) for key, part in schema.items()}
    # Behind a function, a strict one would reject the strings of JSON.
    decimal: dict[str, Any] = schema | {"strict": False}
    ref = decimal.pop("ref", None)
    return core_schema.no_info_before_validator_function(restore_digits, decimal, ref=ref)


def restore_digits(value: Any) -> Any:
    """Return the text of a float that is a rounded one of `CURRENT_NUMBERS`, and any other value unchanged."""
    numbers = CURRENT_NUMBERS.get()
    return numbers.restore(value) if type(value) is float and value in numbers.rounded else value


def _is_same_number(text: str, other_text: str) -> bool:
    try:
        return text == other_text or Decimal(text) == Decimal(other_text)
    except InvalidOperation:  # an exponent of more than 18 digits
        return False
