"""The fields of `Settings`: their defaults and limits, and how texts become values.

pydantic can do this, too. But then a worker would start 0.1 s later, and need 10 MB more.
"""

from __future__ import annotations

import os
import re
from ast import literal_eval
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from redbroker.base.durations import in_unit
from redbroker.base.units import SIZES, is_bare_number, size_bytes
from redbroker.settings.secret_files import SECRET_FILES

Parser = Callable[[Any], object]
TIME_UNITS = {"ms": "milliseconds", "minutes": "minutes"}
"""By the part of a setting's name that says its unit."""


@dataclass(eq=False, repr=False)
class Field:
    """One setting. `repr` is false if its value can be a secret.

    `split` makes several values of one text, and `then` checks or changes the value.
    """

    default: Any
    description: str
    ge: float | None = None
    gt: float | None = None
    le: float | None = None
    pattern: str | None = None
    repr: bool = True
    split: Callable[[str], list[str]] | None = None
    then: Parser | None = None
    type: str = ""
    name: str = ""

    def parse(self, value: Any) -> object:
        """Return the value in the type of the field. Raises ValueError with the reason if it is wrong."""
        kind = self.type.removesuffix(" | None")
        if value in (None, "") and kind != self.type:
            return None
        if self.split and isinstance(value, str):
            value = _list(value) if value.startswith("[") else self.split(value)
        value = without_unit(self.name, value)
        value = PARSERS[kind](value) if kind in PARSERS else _word(value, re.findall(r"'(\w+)'", kind))
        if self.pattern and not re.fullmatch(self.pattern, value) and re.fullmatch(self.pattern, value.lower()):
            value = value.lower()  # INFO
        self._check_limits(value)
        return self.then(value) if self.then else value

    def _check_limits(self, value: Any) -> None:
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


def fields_of(cls: type) -> dict[str, Field]:
    """Return the fields of a class and its bases by their names. Each gets the type that its annotation names."""
    fields = {}
    for part in cls.__mro__:
        for name, each in vars(part).items():
            if isinstance(each, Field):
                each.name = name
                each.type = part.__annotations__[name]
                each.repr = each.repr and not name.endswith(SECRET_FILES)
                fields[name] = each
    return fields


def time_unit_of(name: str) -> str | None:
    """Return the unit of a setting, or None if it is no duration."""
    return next((TIME_UNITS[part] for part in name.split("_") if part in TIME_UNITS), None)


def without_unit(name: str, value: Any, *, whole_ms: bool = True) -> Any:
    """Return a duration or size in the unit of its setting, and other values unchanged. Raises ValueError."""
    if unit := time_unit_of(name):
        return in_unit(value, unit, whole_ms=whole_ms)
    if "bytes" not in name.split("_") or not isinstance(value, str) or is_bare_number(value):
        return value
    if (nbytes := size_bytes(value)) is None:
        raise ValueError(f"expected a whole number, or for example {SIZES}")
    return nbytes


def _whole(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int | str | float) or (isinstance(value, float) and value % 1):
        raise ValueError("expected a whole number")
    if isinstance(value, str):
        value = re.sub(r"\.0+\s*$", "", value)  # other programs write 10 as 10.0
    try:
        return int(value)
    except ValueError:
        raise ValueError("expected a whole number") from None


def _number(value: Any) -> float:
    try:
        if isinstance(value, str) and value.strip().endswith("%"):
            return float(value.strip()[:-1]) / 100
        return float(value)
    except (TypeError, ValueError):
        raise ValueError("expected a number") from None


def _boolean(value: Any) -> bool:
    word = str(value).lower()
    if word not in BOOLEANS:
        raise ValueError("expected true or false")
    return BOOLEANS[word]


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError("expected a text")
    return value


def _path(value: Any) -> Path:
    return value if isinstance(value, Path) else Path(os.path.expanduser(_text(value)))


def _texts(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise ValueError("expected a list of texts")
    return tuple(map(_text, value))


def _list(text: str) -> Any:
    """Return the list that a program has written into a variable, as JSON or as Python shows it."""
    try:
        return literal_eval(text)
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        raise ValueError('expected a list such as ["a", "b"], or no brackets') from None


def _word(value: Any, words: list[str]) -> str:
    word = str(value).lower()
    if word not in words:
        raise ValueError(f"expected {', '.join(words[:-1])} or {words[-1]}")
    return word


def _provider(value: Any) -> Any:
    if not isinstance(value, str) and not hasattr(value, "get_credentials"):
        raise ValueError("expected MODULE:FUNCTION or a CredentialProvider of redis-py")
    return value


BOOLEANS: Mapping[str, bool] = {
    **dict.fromkeys(("true", "1", "yes", "on", "t", "y"), True),
    **dict.fromkeys(("false", "0", "no", "off", "f", "n"), False),
}
PARSERS: Mapping[str, Parser] = {
    "int": _whole,
    "float": _number,
    "bool": _boolean,
    "str": _text,
    "Path": _path,
    "tuple[str, ...]": _texts,
    "object": _provider,
}
