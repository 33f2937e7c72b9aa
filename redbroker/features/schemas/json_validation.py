"""Checks values against a JSON Schema, with the library jsonschema."""

import functools
import re
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any

from jsonschema import FormatChecker, ValidationError, validators
from jsonschema.protocols import Validator
from pydantic_core import SchemaError, SchemaValidator, core_schema
from referencing import Registry


def build_validator(definition: Any) -> Validator:
    """Return the validator for a parsed JSON Schema. Raises ValueError if the schema is wrong."""
    try:
        validator_class: Any = validators.validator_for(definition)  # `Validator` lacks `format_checker` below
        # Of all formats, check only that the schema's patterns compile, with the engine that will run them.
        format_checker = FormatChecker(formats=())
        register_regex_check = format_checker.checks("regex", raises=re.error)
        register_regex_check(lambda pattern: not isinstance(pattern, str) or bool(_compile_pattern(pattern)))
        validator_class.check_schema(definition, format_checker=format_checker)
    except Exception as error:
        reason = getattr(error, "message", error)
        raise ValueError(f"The JSON Schema is wrong: {reason}. Fix: correct it.") from None
    if isinstance(definition, dict):
        # With "$schema", a `$ref` to the root would make jsonschema switch back to its standard validator class,
        # which lacks the replaced checks below.
        definition.pop("$schema", None)
    keyword_checks = _build_keyword_checks(validator_class.VALIDATORS)
    validator_class = validators.extend(validator_class, keyword_checks)  # type: ignore[no-untyped-call]
    empty_registry = Registry[Any]()  # the default one would download each `$ref`
    validator: Validator = validator_class(definition, registry=empty_registry)
    return validator


def _build_keyword_checks(default_checks: dict[str, Any]) -> dict[str, Any]:
    """Return replacements for some of jsonschema's checks, by keyword, so that they agree with pydantic and Java.

    jsonschema computes `multipleOf` with inexact floats, and matches patterns with Python's `re`, which does not know
    Unicode classes such as `\\p{L}`. Each check yields the errors that it finds. They need no message, because
    `JsonSchema._write` builds its own.
    """

    def check_multiple_of(validator: Any, divisor: Any, value: Any, _schema: Any) -> Iterator[ValidationError]:
        """Divide exactly, by the decimal digits, so that 0.3 is a multiple of 0.1."""
        if validator.is_type(value, "number") and Fraction(repr(value)) % Fraction(repr(divisor)):
            yield ValidationError("")

    def check_pattern(validator: Any, pattern: str, value: Any, _schema: Any) -> Iterator[ValidationError]:
        if not isinstance(value, str):
            return
        matches = _compile_pattern(pattern)
        if not matches(value):
            yield ValidationError("")

    def check_pattern_properties(
        validator: Any, schemas: dict[str, Any], value: Any, _schema: Any
    ) -> Iterator[ValidationError]:
        """Check each property against the schema of each pattern that its key matches."""
        if not isinstance(value, dict):
            return
        for pattern, schema in schemas.items():
            for key in filter(_compile_pattern(pattern), value):
                yield from validator.descend(value[key], schema, path=key, schema_path=pattern)

    def check_additional_properties(validator: Any, rule: Any, value: Any, schema: dict[str, Any]) -> Any:
        """Run the library's check on the properties that match no pattern, so that it evaluates no patterns itself."""
        if isinstance(value, dict):
            matchers = [_compile_pattern(pattern) for pattern in schema.get("patternProperties", ())]

            def matches_any_pattern(key: str) -> bool:
                return any(matches(key) for matches in matchers)

            value = {key: item for key, item in value.items() if not matches_any_pattern(key)}
        schema_without_patterns = {"properties": schema.get("properties", {})}
        return default_checks["additionalProperties"](validator, rule, value, schema_without_patterns)

    return {
        "multipleOf": check_multiple_of,
        "pattern": check_pattern,
        "patternProperties": check_pattern_properties,
        "additionalProperties": check_additional_properties,
    }


@functools.lru_cache(1_024)
def _compile_pattern(pattern: str) -> Callable[[str], object]:
    """Return a function whose result is true if a string contains a match of the pattern.

    It prefers pydantic's regex engine, which takes linear time. If that cannot compile the pattern, for example because
    of a lookahead, it uses Python's `re`.
    """
    try:
        return SchemaValidator(core_schema.str_schema(pattern=pattern)).isinstance_python
    except SchemaError:
        return re.compile(pattern).search
