"""Converts the usual values of a command line: texts, numbers in their range, and choices.

Newer versions of typer use pydantic for this. Its import and its schemas need 0.1 s, which is more than most commands.
typer still gets all other values, and so it words all errors. With a typer that works otherwise, this does nothing.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, get_args, get_origin

NUMBERS = {int: re.compile(r"-?[0-9]{1,18}"), float: re.compile(r"-?[0-9]{1,15}(\.[0-9]{1,15})?")}


def convert_without_pydantic(params: Iterable[Any]) -> None:
    """Let these arguments and options try `plain` first."""
    for param in params:
        if hasattr(param, "get_runtime_param"):
            param.get_runtime_param = partial(_Converter, param, param.get_runtime_param)


class _Converter:
    """Takes the place of typer's converter, which `general` builds."""

    def __init__(self, param: Any, general: Callable[[], Any]) -> None:
        self.param, self.general = param, general

    def coerce(self, value: Any, *more: Any, **named: Any) -> Any:
        try:
            described = self.param.type_descriptor
            return plain(value, described.validation_annotation, described.parameter_info)
        except (ValueError, AttributeError):
            return self.general().coerce(value, *more, **named)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.general(), name)


def plain(value: Any, kind: Any, declared: Any) -> Any:
    """Return the value as `kind`. `declared` is its `typer.Option`. Raises ValueError if typer must decide."""
    several = get_origin(kind) is list
    if value is None:
        return () if several else None
    if declared.parser is None:
        if several and isinstance(value, list | tuple):
            return [plain(each, get_args(kind)[0], declared) for each in value]
        if kind is str and isinstance(value, str) and value.isprintable():
            return value
        if isinstance(kind, enum.EnumType) and issubclass(kind, enum.StrEnum):
            return kind(value)
        if kind in NUMBERS and NUMBERS[kind].fullmatch(str(value)):
            number = kind(value)
            if (declared.min is None or number >= declared.min) and (declared.max is None or number <= declared.max):
                return number
    raise ValueError(value)
