"""Writes the commands that messages propose, so that a user can paste them into a shell."""

from __future__ import annotations

import shlex
from collections.abc import Sequence


def format_command(command: str, *arguments: str, options: Sequence[str] = ()) -> str:
    """Return a command line such as `redbroker group delete 'my group' --retry-topics`.

    Each argument, and each word of `options`, is quoted if a shell would change it. If an argument begins with a dash,
    all of them come last, after `--`, because it would be taken for an option otherwise.
    """
    if any(argument.startswith("-") for argument in arguments):
        words = [*options, "--", *arguments]
    else:
        words = [*arguments, *options]
    return shlex.join(["redbroker", *command.split(), *words])
