"""The options before a command, `redbroker --bootstrap-server HOST:PORT --user NAME …`, and the password."""

import functools
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

SERVER_FLAG = "--bootstrap-server"
SEARCH_FLAGS = ("--grep", "-g", "--key")
"""Options whose value can be any string, even `--bootstrap-server`."""
TERMINAL = "/dev/tty"
"""Where the password is asked for. Standard input cannot be used, because it may supply records."""

flag_settings: dict[str, Any] = {}
"""The settings that the options of this command line have set."""


def remember(options: Mapping[str, Any]) -> None:
    """Store the login options of the command line in `flag_settings`, and forget any cached password.

    These are the options before the command name, such as --bootstrap-server and --user. The keys of `options` are
    names of settings, except for `version`, which is left out.
    """
    flag_settings.clear()
    flag_settings.update({name: value for name, value in options.items() if name != "version" and value is not None})
    _read_once.cache_clear()


def move_server_flag_first(words: list[str]) -> list[str]:
    """Return the command line with --bootstrap-server and its value moved to the front.

    Typer accepts this option only before the command name, but users of Kafka's tools write it after the name.
    """
    for index, word in enumerate(words):
        if word == "--":
            break
        is_server_flag = word.partition("=")[0] == SERVER_FLAG
        is_searched_string = index > 0 and words[index - 1] in SEARCH_FLAGS  # as in `--grep --bootstrap-server`
        end = index + 1 if "=" in word else index + 2  # after the value of the flag
        if is_server_flag and not is_searched_string and end <= len(words):
            return [*words[index:end], *words[:index], *words[end:]]
    return words


def load_password(settings: Settings) -> str:
    """Return the password or the token. A file is read for each login, a pipe or the terminal only once."""
    from redbroker.client.remote.target import read_password

    file = settings.kafka_password_file
    if file is not None and file.is_file():
        return read_password(file)
    return _read_once(file, settings.kafka_username)


@functools.cache
def _read_once(file: Path | None, user: str | None) -> str:
    """Read the password from a pipe, or without a `file`, ask for it on the terminal. The result is cached."""
    import getpass

    from redbroker.client.remote.target import read_password

    if file is not None:
        return read_password(file)
    # The prompt blocks the event loop, which therefore cannot handle Ctrl-C. Python's default handler does it instead.
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with open(TERMINAL, "rb"):  # fails without a terminal, where `getpass` would read standard input
            return getpass.getpass(f"Password of {user}: " if user else "Token: ")
    except OSError:
        fix = "add --password-file FILE before the command"
        raise UsageError(f"there is no terminal to ask for the password; fix: {fix}") from None
    except EOFError, UnicodeDecodeError:
        raise UsageError("the login needs a password, in UTF-8") from None
    finally:
        signal.signal(signal.SIGINT, previous_handler)
