"""Writes the commands that messages propose, so that a user can paste them into a shell."""

import re
import shlex
from collections.abc import Sequence

FINAL_COMMAND = re.compile(r"(?<!\S)redbroker [a-z][^`\n]*\Z")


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


def continue_message(message: str, continuation: str) -> str:
    """Return a message with a continuation such as `.` or `. Try again`.

    If the message ends with a command, the continuation loses its first punctuation mark, and begins a new line.
    Otherwise it would be pasted with the command, and `orders.` is a valid name, too.
    """
    if not FINAL_COMMAND.search(message):
        return message + continuation
    return f"{message}\n{continuation.lstrip('.,; ')}".rstrip()
