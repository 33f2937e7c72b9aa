"""What the subcommands of `redbroker outbox` share: the app's database, confirmation and output."""

import asyncio
import contextlib
import json
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NoReturn

from redbroker.app.commands import Argument, print_output
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls, report_error

if TYPE_CHECKING:
    from redbroker.app.app import RedBroker
    from redbroker.features.outbox.database import Statements
    from redbroker.features.outbox.outbox import Outbox


FORMAT = Argument("--format", "text|json", "text or json.")
YES = Argument("--yes", None, "Do not ask for confirmation.", bool, short="-y")
DRY_RUN = Argument("--dry-run", None, "Show what would change, and change nothing.", bool)


class Table:
    """The outbox of the app that `target` names. The constructor imports it, and raises UsageError if it has none."""

    def __init__(self, target: str) -> None:
        from redbroker.app.loading import load_app

        with contextlib.redirect_stdout(sys.stderr):  # the module may print
            self.app: RedBroker = load_app(target)
        outbox: Outbox | None = self.app._declared.outbox
        if outbox is None:
            raise UsageError(
                f"{target} has no outbox; fix: call app.outbox(…) in that module, or in one that it imports"
            )
        self.database = outbox._database

    def run[T](self, action: Callable[[Statements], Awaitable[T]]) -> T:
        """Run statements in an event loop of their own, and close the connections. After an error, report it and exit.

        No loop runs and no connection is open between two calls, so a command can wait for a confirmation there.
        """
        from redbroker.features.outbox.database import describe_error

        try:
            return asyncio.run(self._run_and_close(action))
        except Exception as error:
            fail(f"cannot use the database of the outbox: {describe_error(error)}")

    async def _run_and_close[T](self, action: Callable[[Statements], Awaitable[T]]) -> T:
        from redbroker.features.outbox.database import Statements

        sql = Statements(self.database)
        try:
            return await action(sql)
        finally:
            await sql.close()
            if self.database.is_async:  # the connections of an async engine belong to this loop
                await self.database.drop_pooled_connections()


class Output:
    """Prints for people or, with `--format json`, for scripts. The constructor raises UsageError for another format."""

    def __init__(self, format_name: str | None) -> None:
        if format_name not in (None, "text", "json"):
            raise UsageError(f"--format {format_name} is unknown; fix: choose text or json")
        self._is_json = format_name == "json"

    def print(self, lines: list[str], value: Any) -> None:
        """Print the lines with their control characters escaped, or the value as JSON."""
        if self._is_json:
            print_output(json.dumps(value))  # only ASCII, so a key cannot send control characters to the terminal
            return
        for line in lines:
            print_output(escape_controls(line))

    def confirm(self, sentence: str, *, yes: bool, dry_run: bool) -> bool:
        """Return whether to do what `sentence` describes: never with `--dry-run`, always with `--yes`, else ask.

        Raises UsageError if there is no terminal to ask on.
        """
        if dry_run:
            self.print([f"dry run: {sentence}"], {"dry_run": sentence})
            return False
        if yes:
            return True
        sentence = escape_controls(sentence)
        if not sys.stdin.isatty():
            raise UsageError(
                f"not done: {sentence}; fix: add --yes, because this command cannot ask without a terminal"
            )
        print(f"{sentence}. Continue? [y/N]: ", end="", file=sys.stderr, flush=True)
        return sys.stdin.readline().strip().lower() in ("y", "yes")


def fail(message: str) -> NoReturn:
    """Report an error, and exit with code 1."""
    report_error(message)
    sys.exit(1)
