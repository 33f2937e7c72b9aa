"""The fields of `Settings`: their defaults and limits, and how strings become values.

pydantic can do this, too, but a worker does not load it otherwise. A pydantic model of these fields adds 0.1 s of CPU
time to the 0.3 s that a worker needs for its imports, and 10 MB to each of its processes.
"""

import os
import re
from annotationlib import Format, get_annotations
from ast import literal_eval
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from redbroker.base.durations import convert_to_unit
from redbroker.base.units import SIZE_EXAMPLES, is_bare_number, parse_size_bytes
from redbroker.settings.secret_files import SECRET_FILE_SUFFIXES

Parser = Callable[[Any], object]
TIME_UNITS = {"ms": "milliseconds", "minutes": "minutes"}
"""The unit of a duration, by the word in the setting's name that states it."""


@dataclass(eq=False, repr=False)
class Field:
    """The definition of one setting.

    ge, gt, le   limits of a number: at least, more than, at most
    pattern      a regular expression that a string must match
    repr         false if the value can be a secret, which is then never shown
    split        a function that splits a string into a list, for a setting with several values
    finalize     a function that checks or changes the value, after all other steps
    type, name   the annotation as a string, and the name of the attribute. `collect_fields` sets them
    """

    default: Any
    description: str
    ge: float | None = None
    gt: float | None = None
    le: float | None = None
    pattern: str | None = None
    repr: bool = True
    split: Callable[[str], list[str]] | None = None
    finalize: Parser | None = None
    type: str = ""
    name: str = ""

    def parse(self, value: Any) -> object:
        """Convert a value to the type of this setting, and check it. Raises ValueError with the reason."""
        type_name = self.type.removesuffix(" | None")
        is_optional = type_name != self.type
        if value in (None, "") and is_optional:
            return None
        if self.split and isinstance(value, str):
            value = _parse_list_literal(value) if value.startswith("[") else self.split(value)
        value = convert_to_setting_unit(self.name, value)
        if type_name in PARSERS:
            value = PARSERS[type_name](value)
        else:  # such as Literal['off', 'read']
            choices = re.findall(r"'(\w+)'", type_name)
            value = _parse_choice(value, choices)
        # If only the lower-case value matches the pattern, use that.
        if self.pattern and not re.fullmatch(self.pattern, value) and re.fullmatch(self.pattern, value.lower()):
            value = value.lower()  # INFO becomes info
        self._check_limits(value)
        return self.finalize(value) if self.finalize else value

    def _check_limits(self, value: Any) -> None:
        """Raise ValueError if the value is out of range, or does not match the pattern.

        The comparisons are negated so that NaN, for which each comparison is false, is out of range, too. The error for
        a pattern is the setting's description, which says what is allowed.
        """
        if self.ge is not None and not value >= self.ge:
            raise ValueError(f"the minimum is {self.ge}")
        if self.gt is not None and not value > self.gt:
            raise ValueError(f"expected more than {self.gt}")
        if self.le is not None and not value <= self.le:
            raise ValueError(f"the maximum is {self.le}")
        if self.pattern is not None and not re.fullmatch(self.pattern, value):
            raise ValueError(self.description.removesuffix("."))


field: Callable[..., Any] = Field
"""Creates a field. Type checkers see the type of the value, as in `port: int = field(9092, …)`."""


def collect_fields(cls: type) -> dict[str, Field]:
    """Return the fields of a class and its bases by name, and complete each one.

    A field gets its name and the type in its annotation. If it names a file with a secret, its value is hidden.
    """
    fields = {}
    for base in cls.__mro__:
        annotations = get_annotations(base, format=Format.STRING)
        for name, attribute in vars(base).items():
            if isinstance(attribute, Field):
                attribute.name = name
                attribute.type = annotations[name]
                attribute.repr = attribute.repr and not name.endswith(SECRET_FILE_SUFFIXES)
                fields[name] = attribute
    return fields


def find_time_unit(name: str) -> str | None:
    """Return the unit in a setting's name, such as "milliseconds" for `drain_ms`. None if it is no duration."""
    for word in name.split("_"):
        if word in TIME_UNITS:
            return TIME_UNITS[word]
    return None


def convert_to_setting_unit(name: str, value: Any, *, whole_ms: bool = True) -> Any:
    """Convert a duration or size such as `30s` or `64MiB` to a number in the unit of the setting `name`.

    Other values are returned unchanged. `whole_ms` rounds durations to milliseconds. Raises ValueError with the reason.
    """
    if unit := find_time_unit(name):
        return convert_to_unit(value, unit, whole_ms=whole_ms)
    is_size_with_unit = "bytes" in name.split("_") and isinstance(value, str) and not is_bare_number(value)
    if not is_size_with_unit:
        return value
    nbytes = parse_size_bytes(value)
    if nbytes is None:
        raise ValueError(f"expected a whole number, or for example {SIZE_EXAMPLES}")
    return nbytes


def _parse_int(value: Any) -> int:
    """Convert a whole number, also `10.0` or `"10"`, to an int. Raises ValueError for anything else, also a bool."""
    has_fraction = isinstance(value, float) and value % 1
    if has_fraction or isinstance(value, bool) or not isinstance(value, int | str | float):
        raise ValueError("expected a whole number")
    if isinstance(value, str):
        value = re.sub(r"\.0+\s*$", "", value)  # other programs write 10 as 10.0
    try:
        return int(value)
    except ValueError:
        raise ValueError("expected a whole number") from None


def _parse_float(value: Any) -> float:
    """Convert a number, or a percentage such as `85%` (0.85), to a float. Raises ValueError."""
    try:
        if isinstance(value, str) and value.strip().endswith("%"):
            return float(value.strip()[:-1]) / 100
        return float(value)
    except TypeError, ValueError:
        raise ValueError("expected a number") from None


def _parse_bool(value: Any) -> bool:
    word = str(value).lower()
    if word not in BOOLEANS:
        raise ValueError("expected true or false")
    return BOOLEANS[word]


def _check_string(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("expected a text")
    return value


def _parse_path(value: Any) -> Path:
    """Convert a string to a path, with `~` expanded. A `Path` is returned unchanged."""
    return value if isinstance(value, Path) else Path(os.path.expanduser(_check_string(value)))


def _parse_strings(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise ValueError("expected a list of texts")
    return tuple(map(_check_string, value))


def _parse_list_literal(literal: str) -> Any:
    """Parse a list in JSON or Python syntax, such as `["a", "b"]` in an environment variable. Raises ValueError."""
    try:
        return literal_eval(literal)
    except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
        raise ValueError('expected a list such as ["a", "b"], or no brackets') from None


def _parse_choice(value: Any, choices: list[str]) -> str:
    """Return the value in lower case if that is one of the choices. Raises ValueError otherwise."""
    word = str(value).lower()
    if word not in choices:
        raise ValueError(f"expected {', '.join(choices[:-1])} or {choices[-1]}")
    return word


def _check_credential_provider(value: Any) -> Any:
    if not isinstance(value, str) and not hasattr(value, "get_credentials"):
        raise ValueError("expected MODULE:FUNCTION or a CredentialProvider of redis-py")
    return value


BOOLEANS: Mapping[str, bool] = {
    **dict.fromkeys(("true", "1", "yes", "on", "t", "y"), True),
    **dict.fromkeys(("false", "0", "no", "off", "f", "n"), False),
}
PARSERS: Mapping[str, Parser] = {
    "int": _parse_int,
    "float": _parse_float,
    "bool": _parse_bool,
    "str": _check_string,
    "Path": _parse_path,
    "tuple[str, ...]": _parse_strings,
    "object": _check_credential_provider,
}
