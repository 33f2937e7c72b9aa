"""The commands of a service. They also work with `redbroker-sdk`, which has no typer.

Each has a module here, with its name in `NAMES` and in `redbroker.cli.application.COMMANDS`. The module has:

    ARGUMENTS   an `Argument` for each parameter of `command`
    command     the function. Its docstring is the help

A command with subcommands is a package with such a module for each, and their names in `SUBCOMMANDS`.

`version` is not in `NAMES`: the full package parses its options with typer, as for all commands with `--format`.
"""

import gc
import os
import signal
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from argparse import ArgumentParser

NAMES = ("run", "check", "asyncapi", "outbox")


class Argument(NamedTuple):
    """An argument of a command; an option if its name begins with `--`. If it is left out, it is None, or False."""

    name: str
    metavar: str | None
    help: str
    kind: type = str
    short: str | None = None

    @property
    def names(self) -> list[str]:
        """The name, and the short form of an option if it has one."""
        return [self.name, self.short] if self.short else [self.name]


TARGET = Argument("target", "MODULE:APP", "The app: shop.main:app is `app` in shop/main.py.")


def main(name: str, command_line: list[str]) -> NoReturn:
    """Parse the words after the name of a command, run that command, and exit."""
    import argparse

    parser = argparse.ArgumentParser(f"redbroker {name}", allow_abbrev=False)
    _describe_command(parser, name)
    values = vars(parser.parse_args(command_line))
    subcommand = values.pop("subcommand", None)
    call(f"{name}.{subcommand}" if subcommand else name, values)


def _describe_command(parser: ArgumentParser, name: str) -> None:
    """Give the parser the help and the arguments of a command, or its subcommands."""
    module = import_module(f"{__name__}.{name}")
    if hasattr(module, "SUBCOMMANDS"):
        parser.description = module.__doc__
        subparsers = parser.add_subparsers(dest="subcommand", required=True)
        for subcommand in module.SUBCOMMANDS:
            _describe_command(subparsers.add_parser(subcommand, allow_abbrev=False), f"{name}.{subcommand}")
        return
    parser.description = module.command.__doc__
    for argument in module.ARGUMENTS:
        if argument.kind is bool:
            parser.add_argument(*argument.names, help=argument.help, action="store_true")
        else:
            parser.add_argument(*argument.names, help=argument.help, metavar=argument.metavar, type=argument.kind)


def call(name: str, values: dict[str, Any]) -> NoReturn:
    """Run a command with these parsed arguments, and exit. Exceptions of the service's code keep their traceback.

    The `name` of a subcommand is that of its module, such as `outbox.list`.
    """
    from redbroker.base.logs import report_error
    from redbroker.settings.config import SettingsError

    # `redbroker.__main__` has turned off garbage collection and Python's handling of Ctrl-C. A service needs both.
    gc.enable()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        module = import_module(f"{__name__}.{name}")
        exit_code = module.command(**values)
        sys.exit(exit_code or 0)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except (UsageError, SettingsError) as error:
        report_error(str(error))
        sys.exit(2 if isinstance(error, UsageError) else 1)


def print_output(text: str) -> None:
    """Print a result of a command. If the reader has closed the pipe, as `head` does, discard all further output.

    `call` does not catch BrokenPipeError, because one from the code of a service is a failure.
    """
    try:
        print(text, flush=True)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
