"""Generate the reference of the commands from their help."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from enum import Enum
from typing import Any, get_args, get_type_hints

from typer.main import get_command

from docs.docstrings import fenced, markdown, page, prose, table
from redbroker.cli.application import COMMANDS, build_application


def commands_page() -> str:
    """docs/reference/commands.md."""
    root: Any = get_command(build_application([]))
    return page(
        "Commands",
        "their help",
        "`redbroker COMMAND --help` shows the same. [The guide](../guides/command-line.md) has common tasks.",
        table(["command", ""], [[f"[`{name}`](#redbroker-{name})", prose(text)] for name, text in COMMANDS.items()]),
        "These options stand before the command:",
        parameters(root),
        *(block for name in COMMANDS for block in section(f"redbroker {name}", root.commands[name])),
    )


def section(path: str, command: Any) -> Iterator[str]:
    """A command and its subcommands."""
    inner = getattr(command, "commands", {})
    yield f"{'#' * len(path.split())} `{path}`"
    if not inner:
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        words = [spelling(each) if each.required else f"[{spelling(each)}]" for each in arguments]
        yield fenced(" ".join([path, *words, *["[OPTIONS]"] * (len(command.params) > len(arguments))]))
    yield from markdown(inspect.cleandoc(command.help or "").replace("\b\n", ""))
    yield from markdown(inspect.cleandoc(command.epilog or "").replace("\b\n", ""))
    if command.params and command.callback:
        yield parameters(command)
    for name, each in inner.items():
        if not each.hidden:
            yield from section(f"{path} {name}", each)


def parameters(command: Any) -> str:
    """The table of arguments and options."""
    types = get_type_hints(inspect.unwrap(command.callback))
    rows = []
    for each in command.params:
        if not getattr(each, "hidden", False):
            default = str(getattr(each.default, "value", each.default))
            default = "required" if each.required else "" if default in ("None", "False", "[]", "") else f"`{default}`"
            kinds = leaves(types.get(each.name, str))
            choices = ", ".join(f"`{one.value}`" for kind in kinds if issubclass(kind, Enum) for one in kind)
            text = prose(each.help or "") + f" Values: {choices}." * bool(choices)
            rows.append([f"`{spelling(each)}`", default, text])
    return table(["argument or option", "default", ""], rows)


def leaves(annotation: Any) -> list[type]:
    """`str` and `NoneType` of `list[str] | None`."""
    return [leaf for each in get_args(annotation) for leaf in leaves(each)] or [annotation]


def spelling(parameter: Any) -> str:
    """`TOPIC...`, or `--key, -k KEY`."""
    value = (parameter.metavar or parameter.name.upper()).replace("|", "/")
    if parameter.param_type_name == "argument":
        return value + "..." * (parameter.nargs != 1 and not value.endswith("..."))
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    return names if parameter.is_flag else f"{names} {value if parameter.metavar else 'VALUE'}"
