"""Describes the commands of `redbroker.app.commands` to typer: for help, completion and the reference."""

from collections.abc import Callable
from importlib import import_module
from inspect import Parameter, Signature
from typing import Any

import typer

from redbroker.app import commands
from redbroker.base.errors import UsageError
from redbroker.cli import login


def add_service_command(app: typer.Typer, name: str) -> None:
    """Add a command of `redbroker.app.commands` to `app`, with its subcommands if it has some."""
    module = import_module(f"{commands.__name__}.{name}")
    if not hasattr(module, "SUBCOMMANDS"):
        app.command(name)(_build_typer_command(name))
        return
    group = typer.Typer(help=module.__doc__, no_args_is_help=True)
    for subcommand in module.SUBCOMMANDS:
        group.command(subcommand)(_build_typer_command(f"{name}.{subcommand}"))
    app.add_typer(group, name=name)


def _build_typer_command(name: str) -> Callable[..., None]:
    """Return a function that runs this command of `redbroker.app.commands`, with its help and its parameters."""
    module = import_module(f"{commands.__name__}.{name}")

    def command(**values: Any) -> None:
        if name == "check" and login.flag_settings:  # it would silently check another cluster
            raise UsageError("check connects as your app does; fix: set REDBROKER_STORAGE_URL to kafka://HOST:PORT")
        commands.call(name, values)

    command.__doc__ = module.command.__doc__
    # Typer derives the options and arguments from the signature of the function.
    vars(command)["__signature__"] = Signature([_build_parameter(argument) for argument in module.ARGUMENTS])
    return command


def _build_parameter(argument: commands.Argument) -> Parameter:
    """Return the function parameter from which typer makes this option or positional argument."""
    name, metavar, help_text, value_type, _ = argument
    if name.startswith("--"):
        value_if_omitted = False if value_type is bool else None
        default = typer.Option(value_if_omitted, *argument.names, metavar=metavar, help=help_text, show_default=False)
    else:
        default = typer.Argument(metavar=metavar, help=help_text, show_default=False)
    return Parameter(name.lstrip("-").replace("-", "_"), Parameter.KEYWORD_ONLY, default=default, annotation=value_type)
