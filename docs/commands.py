"""Generate the reference of the commands from their help."""

import inspect
import re
from collections.abc import Iterator
from enum import Enum
from typing import Any, get_args, get_type_hints

from typer.main import get_command

from docs.docstrings import fenced, markdown, page, prose, table
from redbroker.cli.application import COMMANDS, build_application

COMMON = {"--storage": "--storage URL", "--format": "--format json", "--yes": "--yes", "--dry-run": "--dry-run"}
"""Options of many commands, as usage lines show them. The page explains them once, as `group delete` has them."""
HEAD = ["argument or option", "default", ""]


def commands_page() -> str:
    """docs/reference/commands.md."""
    root: Any = get_command(build_application([]))
    sample_rows = describe_parameters(root.commands["group"].commands["delete"])
    common_rows = [sample_rows[option] for option in COMMON]
    return page(
        "Commands",
        "their help",
        "`redbroker COMMAND --help` shows the same. [The guide](../guides/command-line.md) has common tasks.",
        table(["command", ""], [[f"[`{name}`](#redbroker-{name})", prose(text)] for name, text in COMMANDS.items()]),
        "These options stand before the command:",
        table(HEAD, list(describe_parameters(root).values())),
        "## Common options",
        "A command has these options if its usage line shows them.",
        table(HEAD, common_rows),
        *(block for name in COMMANDS for block in section(f"redbroker {name}", root.commands[name], common_rows)),
    )


def section(path: str, command: Any, common_rows: list[list[str]]) -> Iterator[str]:
    """A command and its subcommands."""
    inner = getattr(command, "commands", {})
    yield f"{'#' * len(path.split())} `{path}`"
    rows = describe_parameters(command) if command.callback else {}
    if not inner:
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        words = [spelling(each) if each.required else f"[{spelling(each)}]" for each in arguments]
        common = [option for option in COMMON if rows.get(option) in common_rows]
        rows = {name: row for name, row in rows.items() if name not in common}
        if len(rows) > len(arguments):
            words.append("[OPTIONS]")
        words += [f"[{COMMON[option]}]" for option in common]
        yield fenced(" ".join([path, *words]))
    yield from markdown(inspect.cleandoc(command.help or "").replace("\b\n", ""))
    yield from markdown(inspect.cleandoc(command.epilog or "").replace("\b\n", ""))
    # The usage line says all about a required argument without a description.
    if any(row[1:] != ["required", ""] or name.startswith("-") for name, row in rows.items()):
        yield table(HEAD, list(rows.values()))
    for name, each in inner.items():
        if not each.hidden:
            yield from section(f"{path} {name}", each, common_rows)


def describe_default(parameter: Any) -> str:
    """Return the table cell with the default of an argument or option."""
    if parameter.required:
        return "required"
    default = str(getattr(parameter.default, "value", parameter.default))
    if default in ("None", "False", "[]", ""):
        return ""
    return f"`{default}`"


def describe_parameters(command: Any) -> dict[str, list[str]]:
    """Return the table row of each argument and option, by its name."""
    types = get_type_hints(inspect.unwrap(command.callback))
    rows = {}
    for parameter in command.params:
        if getattr(parameter, "hidden", False):
            continue
        kinds = leaves(types.get(parameter.name, str))
        choices = [member.value for kind in kinds if issubclass(kind, Enum) for member in kind]
        text = prose(parameter.help or "")
        if not set(choices) <= set(re.findall(r"[\w-]+", text)):
            text += f" Values: {', '.join(f'`{choice}`' for choice in choices)}."
        rows[parameter.opts[0]] = [f"`{spelling(parameter)}`", describe_default(parameter), text]
    return rows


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
