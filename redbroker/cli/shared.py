"""What all commands share: common options, opening the engine, asking for confirmation.

Every start imports this module, so it imports neither the engine nor rich.
"""

import enum
import json
import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.losses import has_losses
from redbroker.admin.names import check_single_name
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import escape_controls
from redbroker.cli.running import open_kafka_port, run

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings


class Format(enum.StrEnum):
    """The output format: text for people, or JSON for scripts."""

    TEXT = "text"
    JSON = "json"


StorageOption = Annotated[
    str | None,
    typer.Option(
        "--storage",
        metavar="URL",
        help="The Redis to use. Default: REDBROKER_STORAGE_URL, else that of a running `redbroker dev`.",
    ),
]
FormatOption = Annotated[Format, typer.Option("--format", help="text or json.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
WatchOption = Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")]
EveryOption = Annotated[float, typer.Option("--every", metavar="SECONDS", min=0.1, help="Interval of --watch.")]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show what would change, and change nothing.")]


def check_one_name(name: str, flag: str, *, allow_commas: bool = False) -> None:
    """Raise `UsageError` if a name looks like a list (`a,b`) or a pattern (`a*b`).

    With `allow_commas`, a list gets only a warning.
    """
    warn(check_single_name(name, flag, allow_commas=allow_commas))


def warn(sentence: str) -> None:
    """Print a warning, unless it is empty."""
    if sentence:
        print(continue_message(f"warning: {sentence}", "."), file=sys.stderr)


def print_warnings(sentences: Iterable[str]) -> None:
    """Print the warnings of a plan, which are whole sentences."""
    for sentence in sentences:
        print(f"warning: {escape_controls(sentence)}", file=sys.stderr)


def print_note(sentence: str) -> None:
    """Print a remark, unless it is empty."""
    if sentence:
        print(f"note: {sentence}", file=sys.stderr)


def run_with_engine[T](settings: Settings, work: Callable[[Engine], Awaitable[T]]) -> T:
    """Open the engine, run the work with it, and close it.

    If a change of metadata or of a group is stored, but a missing replica does not confirm it, this prints a warning
    instead of raising. After an error, scripts would repeat a change that has already been made.
    """

    async def connect_and_work() -> T:
        from redbroker.app.wiring.engine import open_engine
        from redbroker.engine.audit.changes import describe_current_user

        async with open_engine(settings) as engine:
            engine.durability.on_unconfirmed = _warn_unconfirmed
            engine.changes.author = describe_current_user()
            engine.changes.api = "command"
            return await work(engine)

    return run(connect_and_work())


def run_over_redis[T](settings: Settings, work: Callable[[OverRedis], Awaitable[T]]) -> T:
    """Connect to Redis, run `work` with the cluster, disconnect, and return its result."""
    from redbroker.admin.over_redis import OverRedis

    return run_with_engine(settings, lambda engine: work(OverRedis(engine, ADMIN_EXTENSIONS)))


def run_with_cluster[T](settings: Settings, work: Callable[[Cluster], Awaitable[T]]) -> T:
    """Connect, run `work` with the cluster, disconnect, and return its result.

    This uses the Kafka port if the settings have a `bootstrap_server`, and else Redis.
    """
    if settings.bootstrap_server is None:
        return run_over_redis(settings, work)

    async def connect_and_work() -> T:
        async with open_kafka_port(settings) as port:
            return await work(port)

    return run(connect_and_work())


def log_change(settings: Settings, change: str, **details: str | int) -> None:
    """Store a record of a change to Redis servers or voters, so that a worker writes it to its audit log.

    The engine records other changes itself, but these do not pass through it. A `KafkaError` is only a warning here.
    """

    async def record_change() -> None:
        from redbroker.app.wiring.engine import open_storage
        from redbroker.engine.audit.changes import record_without_engine

        async with open_storage(settings) as storage:
            await record_without_engine(storage, settings, change, **details)

    try:
        run(record_change())
    except KafkaError as error:
        print(f"warning: the audit log of the workers will not have this change: {error.message}", file=sys.stderr)


def _warn_unconfirmed(sentence: str) -> None:
    """Print that a change is stored, but that replicas have not confirmed it."""
    print(f"warning: {sentence} A failover may lose it. Fix: start the missing replicas.", file=sys.stderr)


def add_storage_name(message: str, settings: Settings) -> str:
    """Return a message such as `no topics yet`, with a second line that names the storage or server that was read.

    An empty result often means that the user has connected to the wrong cluster.
    """
    from redbroker.engine.storage_url import format_storage_name

    if settings.bootstrap_server is not None:
        return f"{message}\nserver: {settings.bootstrap_server}; it shows only what your permissions allow"
    return f"{message}\nstorage: {format_storage_name(settings.storage_url)}"


def parse_pairs(words: list[str], flag: str) -> dict[str, str]:
    """Parse `["a=1", "b=2"]` into a dict. For a word without `=`, raise `UsageError`, which names the flag."""
    values = {}
    for word in words:
        name, equals, value = word.partition("=")
        if name != name.strip():  # written as `a = 1`, so the spaces are not part of the value either
            name = name.strip()
            value = value.strip()
        if not equals or not name:
            first_word = re.split(r"[:\s]", word)[0]  # the rest can be a password
            raise UsageError(f"{flag} takes NAME=VALUE, not {first_word!r}")
        values[name] = value
    return values


def check_selection(how_to_name: str, names: object, *, select_all: bool, cause: str | None) -> None:
    """Raise `UsageError` unless a command has got exactly one of: names, `--all`, and a `--cause` that is not empty."""
    if [bool(names), select_all, cause is not None].count(True) != 1:
        raise UsageError(f"name {how_to_name}, or choose them with either --all or --cause")
    if cause is not None and not cause.strip():
        raise UsageError("--cause is empty; fix: give a part of the cause, or use --all")


def confirm_losses(sentence: str, warnings: Sequence[str], *, yes: bool, dry_run: bool) -> bool:
    """Print the warnings about a change. Return False if it loses unhandled records, and the user declines.

    A dry run goes on without a question. Raises `UsageError` if there is no terminal to ask on.
    """
    print_warnings(warnings)
    if dry_run or not has_losses(warnings):
        return True
    return confirm(f"{sentence}, which deletes unhandled records", yes=yes, dry_run=False)


def confirm(
    sentence: str,
    *,
    yes: bool,
    dry_run: bool,
    output: Format = Format.TEXT,
    details: Mapping[str, object] | None = None,
) -> bool:
    """Return whether to do what `sentence` describes: never with `--dry-run`, always with `--yes`, else ask.

    A dry run prints the sentence. As JSON, it prints an object with the sentence under `dry_run`, and with `details`.
    Raises `UsageError` if there is no terminal to ask on.
    """
    if dry_run and output is Format.JSON:
        plan = {"dry_run": sentence, **(details or {})}
        print(json.dumps(plan))  # only ASCII, so a name cannot send control characters to the terminal
        return False
    sentence = escape_controls(sentence)
    if dry_run:
        print(f"dry run: {sentence}")
        return False
    if yes:
        return True
    if not sys.stdin.isatty():
        raise UsageError(f"not done: {sentence}; fix: add --yes, because this command cannot ask without a terminal")
    return typer.confirm(f"{sentence}. Continue?", default=False)
