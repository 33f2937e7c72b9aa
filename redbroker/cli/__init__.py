"""The `redbroker` command: one module per command, imported only when it is named. `application.py` lists them.

Every command takes `--storage` and `--format text|json`. If it fails, it prints one sentence and exits with a code
other than 0. Commands that delete something take `--dry-run` and `--yes`. A command on the storage of a running
`redbroker dev` connects to it. With `--bootstrap-server`, the commands of teams use the Kafka port instead of Redis.
"""

import os
import signal
import sys
from typing import NoReturn

from redbroker.base.command_lines import continue_message
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import report_error
from redbroker.cli import login
from redbroker.cli.application import run
from redbroker.cli.habits import suggest_replacement

SHOWN_CHARS_MAX = 250


def main(words: list[str] | None = None) -> NoReturn:
    """Run one command line and exit: 0 for success, 1 for a failure, 2 for a wrong command line, 130 for Ctrl-C."""
    command_line = login.move_server_flag_first(sys.argv[1:] if words is None else words)
    login.remember({})  # forgets the login options of an earlier call in this process
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # from now on, Ctrl-C raises KeyboardInterrupt
        run(command_line)
    except SystemExit as system_exit:
        # Typer exits with 2 for a wrong command line. If that has a flag of Kafka's tools, suggest our own flag.
        if system_exit.code == 2:
            suggestion = suggest_replacement(system_exit.__context__)
            if suggestion:
                report_error(suggestion)
        raise
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:
        # `redbroker consume … | head`: the pipe is closed, so nothing may be flushed into it at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(0)
    except Exception as failure:
        sys.exit(_report_failure(failure))
    sys.exit(0)


def _report_failure(failure: Exception) -> int:
    """Print an expected failure as one sentence and return the exit code; raise anything else with its traceback."""
    reason = require_expected_error(failure)
    notes = getattr(reason, "__notes__", ())
    message = str(reason)
    if notes:
        message = continue_message(message.removesuffix("."), ". " + ". ".join(notes))
    report_error(message)
    return 2 if isinstance(reason, UsageError) else 1


def require_expected_error(failure: Exception) -> Exception:
    """Return the error whose message is meant for the user. Raise `failure` again if it is unexpected.

    Exception groups with only one exception are unwrapped, and input that is not UTF-8 becomes a `UsageError`.
    """
    from redbroker.settings.config import SettingsError

    reason = failure
    while isinstance(reason, ExceptionGroup) and len(reason.exceptions) == 1:
        reason = reason.exceptions[0]
    if isinstance(reason, UnicodeEncodeError) and reason.encoding == "utf-8":  # an argument with invalid bytes
        escaped_input = reason.object.encode(errors="backslashreplace").decode()[:SHOWN_CHARS_MAX]
        return UsageError(f"{escaped_input} is not UTF-8; fix: let your terminal use UTF-8, or correct the script")
    if not isinstance(reason, UsageError | KafkaError | SettingsError | OSError):
        raise failure
    return reason
