"""The rules for numbers, strings, and what is written as a string, such as a date."""

import functools
import math
from typing import Any

from pydantic_core import SchemaValidator, ValidationError, to_json

from redbroker.app.shapes.shape import Node, Scalar

EXAMPLE_LENGTH_MAX = 10_000
SAMPLES: dict[str, tuple[Scalar, ...]] = {
    "bool": (False, True),
    "int": (1, 0, -1, 2, 3, 7, 10**12, -(10**12)),
    "float": (0.5, 1.0, 0.0, -0.5, 1e12 + 0.5, -1e12 - 0.5),
    "str": ("a", "", "b", "A", "?", "1", "a b"),
    "bytes": ("YQ==", "", "Yg=="),
    "decimal": ("0.5", "1", "0", "-0.5", "0.123456789", "1000000000000.5"),
    "uuid": ("00000000-0000-4000-8000-000000000000", "00000000-0000-1000-8000-000000000000"),
    "date": ("2030-01-02", "1900-01-02"),
    "time": ("03:04:05", "03:04:05Z"),
    "datetime": ("2030-01-02T03:04:05Z", "2030-01-02T03:04:05", "1900-01-02T03:04:05Z"),
    "timedelta": ("PT1S", "-PT1S"),
    "url": ("https://example.com/", "ftp://example.com/"),
}
"""Values as both libraries write them."""
NUMBERS = ("bool", "int", "float")
SAME_IN_BOTH_LIBRARIES = (*NUMBERS, "str", "decimal", "uuid", "date", "time", "datetime")
ALWAYS_STRINGS = ("decimal", "uuid", "date", "time", "datetime", "timedelta", "url")
BOUNDS = ("ge", "gt", "le", "lt")
CONVERSIONS = {"strip_whitespace", "to_lower", "to_upper"}
PERMISSIONS = {"allow_inf_nan", "coerce_numbers_to_str"}


def always_fits(written: Node, read: Node) -> bool:
    """Return whether it is certain that one scalar accepts all values of another."""
    restrictions = read.limits.keys() - PERMISSIONS  # those are options that only allow more
    if restrictions <= CONVERSIONS:  # such as `to_lower`: without another limit, they reject nothing
        restrictions = set()
    if read.name == "str" and written.name in ALWAYS_STRINGS:
        return not restrictions
    if written.name != read.name and (written.name, read.name) != ("int", "float"):
        return False
    if written.by_msgspec != read.by_msgspec and read.name not in SAME_IN_BOTH_LIBRARIES:
        return False
    if "allow_inf_nan" in written.limits and "allow_inf_nan" not in read.limits:
        return False
    return all(_keeps_limit(written, name, read) for name in restrictions)


def _keeps_limit(written: Node, name: str, read: Node) -> bool:
    """Return whether all values of `written` are within the reader's limit `name`."""
    limit: Any = read.limits[name]
    own_limit: Any = written.limits.get(name)
    if name == "pattern":
        return own_limit == limit and written.limits.get("regex_engine") == read.limits.get("regex_engine")
    if name == "multiple_of" and written.name != read.name:
        return False
    if own_limit == limit:
        return True
    if not isinstance(limit, int | float):
        return False
    if name in BOUNDS:
        return _keeps_bound(written, name, limit)
    if name == "min_length":
        return bool((own_limit or 0) >= limit)
    if name == "max_length":
        return own_limit is not None and own_limit <= limit
    return name == "multiple_of" and read.name == "int" and own_limit is not None and own_limit % limit == 0


def _keeps_bound(written: Node, name: str, limit: float) -> bool:
    """Return whether a bound of the sender keeps its numbers within the reader's `limit`: `ge`, `gt`, `le` or `lt`."""
    is_lower = name in ("ge", "gt")
    sign = 1 if is_lower else -1  # an upper bound is a lower one of the negated numbers
    for own_name in ("ge", "gt") if is_lower else ("le", "lt"):
        bound = written.limits.get(own_name)
        if not isinstance(bound, int | float):
            continue
        bound *= sign
        is_inclusive = own_name in ("ge", "le")
        if written.name == "int" and not is_inclusive:
            bound = math.floor(bound) + 1
            is_inclusive = True
        if bound > sign * limit or (bound == sign * limit and (name in ("ge", "le") or not is_inclusive)):
            return True
    return False


def list_samples(written: Node, read: Node | None = None) -> list[Scalar]:
    """Return values that a scalar can write, among them those at its own limits and at those of `read`."""
    samples = list(SAMPLES.get(written.name, ()))
    limits = [*written.limits.items(), *(read.limits.items() if read else ())]
    for name, limit in limits:
        if not isinstance(limit, int | float):
            continue
        if name.endswith("_length") and written.name == "str" and limit < EXAMPLE_LENGTH_MAX:
            samples += ["a" * (int(limit) + step) for step in (0, 1, -1)]
        elif name in (*BOUNDS, "multiple_of") and written.name == "int":
            samples += [int(limit) + step for step in (0, 1, -1)]
        elif name in BOUNDS and written.name == "float":
            samples += [limit + step for step in (0.0, 0.5, -0.5)]
        elif name in BOUNDS and written.name == "decimal":
            samples += [str(limit + step) for step in (0, 1, -1)]
    return [sample for sample in samples if _can_write(written, sample)]


def accepts_scalar(read: Node, value: Any) -> bool | None:
    """Return whether a scalar accepts a JSON value. None if that is not certain."""
    is_string = isinstance(value, str)
    validator = _find_validator(read)
    if validator is None or (read.by_msgspec and read.name == "bytes" and is_string):
        return None
    try:
        validator.validate_json(to_json(value))
    except ValidationError:
        return False
    # Pydantic stands in for msgspec, which knows fewer ways to write a date or a UUID.
    if read.by_msgspec and read.name in ALWAYS_STRINGS:
        return None
    return True


def _can_write(written: Node, sample: Scalar) -> bool:
    """Return whether a sender can certainly write `sample`: its own type accepts it, and leaves a string unchanged."""
    validator = _find_validator(written)
    if validator is None or (written.name == "bytes" and written.by_msgspec and written.limits):
        return False
    try:
        value = validator.validate_json(to_json(sample))
    except ValidationError:
        return False
    return written.name != "str" or value == sample


def _find_validator(node: Node) -> SchemaValidator | None:
    """Return pydantic's validator for a scalar. None if it cannot build one."""
    if node.name not in SAMPLES:
        return None
    return _build_validator(node.name, node.strict, tuple(node.limits.items()))


@functools.lru_cache(maxsize=256, typed=True)
def _build_validator(name: str, strict: bool, limits: tuple[tuple[str, Scalar], ...]) -> SchemaValidator | None:
    """Return pydantic's validator for a scalar type with these limits. None if they are not valid."""
    schema: Any = {**dict(limits), "type": name, "strict": strict}
    # The pattern is from another service, and only the default engine ends quickly for each.
    schema.pop("regex_engine", None)
    if "allowed_schemes" in schema:
        schema["allowed_schemes"] = str(schema["allowed_schemes"]).split()
    if schema.get("multiple_of") == 0:
        return None
    try:
        return SchemaValidator(schema)
    except Exception:
        return None


def accepts_constant(read: Node, value: Any) -> bool | None:
    """Return whether a `Literal` or an enum accepts a JSON value. None if a conversion may make it fit."""
    if any(type(constant) is type(value) and constant == value for constant in read.values):
        return True
    for constant in read.values:
        if type(constant) is not type(value) and _as_number(constant) == _as_number(value):
            return None
    return False


def _as_number(value: Any) -> float:
    try:
        return float(value)
    except TypeError, ValueError, OverflowError:
        return math.nan
