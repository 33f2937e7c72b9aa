"""All commands with their arguments and options."""

import enum
import inspect
import types
import typing
from collections.abc import Iterator
from typing import Any

from typer.main import get_command

from redbroker.cli.application import build_application


def commands() -> Iterator[str]:
    """A line for each argument, and for each spelling of an option."""
    yield from _parameters("redbroker", get_command(build_application([])))


def _parameters(path: str, command: Any) -> Iterator[str]:
    yield path
    types_of = typing.get_type_hints(inspect.unwrap(command.callback)) if command.callback else {}
    arguments = 0
    for each in command.params:
        kind = _kind(types_of.get(each.name, str), multiple=each.nargs != 1 or getattr(each, "multiple", False))
        needed = " required" * each.required
        default = str(getattr(each.default, "value", each.default))
        default = "" if default in ("None", "False", "[]") else f" = {default}"
        if each.param_type_name == "argument":
            arguments += 1
            yield f"{path} [{arguments}]: {each.metavar or each.name.upper()} {kind}{default}{needed}"
        else:
            yield from (f"{path} {name}: {kind}{default}{needed}" for name in [*each.opts, *each.secondary_opts])
    for name, inner in getattr(command, "commands", {}).items():
        yield from _parameters(f"{path} {name}", inner)


def _kind(annotation: Any, *, multiple: bool) -> str:
    """The type of a value. A command may later accept more words than today."""
    [kind] = [each for each in _parts(annotation) if each is not types.NoneType]
    if issubclass(kind, enum.Enum):
        return f"{{{', '.join(sorted(each.value for each in kind))}}}"
    return "flag" if kind is bool else f"{kind.__name__}{'...' * multiple}"


def _parts(annotation: Any) -> tuple[Any, ...]:
    """`str` of `list[str] | None`."""
    inner = typing.get_args(annotation)
    return tuple(part for each in inner for part in _parts(each)) if inner else (annotation,)
