"""What all commands share: common options, opening the engine, asking for confirmation.

Every start imports this module, so it imports neither the engine nor rich.
"""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import typer

from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import printable
from redbroker.cli.running import port_for, run
from redbroker.operations.names import check_single_name

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.effects import Change
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings

T = TypeVar("T")


class Format(enum.StrEnum):
    """The output format: text for people, or JSON for scripts."""

    TEXT = "text"
    JSON = "json"


StorageOption = Annotated[
    str | None,
    typer.Option(
        "--storage",
        metavar="URL",
        help="The Redis to use. Default: REDBROKER_STORAGE_URL, else an embedded one in ~/.local/share/redbroker.",
    ),
]
FormatOption = Annotated[Format, typer.Option("--format", help="text or json.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
WatchOption = Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")]
EveryOption = Annotated[float, typer.Option("--every", metavar="SECONDS", min=0.1, help="Interval of --watch.")]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Show what would change, and change nothing.")]


def check_one_name(name: str, flag: str, *, commas: bool = False) -> None:
    """Raise `UsageError` for `a,b` and `a*b`. With `commas`, only warn of `a,b`."""
    warn(check_single_name(name, flag, allow_commas=commas))


def warn(sentence: str) -> None:
    """Print a warning, unless it is empty."""
    if sentence:
        print(f"warning: {sentence}.", file=sys.stderr)


async def warn_of(cluster: Cluster, change: Change, name: str, *offsets: Any, **more: Any) -> None:
    """Print what a change does to jobs and state. The arguments are those of `effects`."""
    from redbroker.admin.effects import effects

    for sentence in await effects(cluster, change, name, *offsets, **more):
        print(f"warning: {printable(sentence)}", file=sys.stderr)


def note(sentence: str) -> None:
    """Print a remark, unless it is empty."""
    if sentence:
        print(f"note: {sentence}", file=sys.stderr)


def with_engine(settings: Settings, work: Callable[[Engine], Awaitable[T]]) -> T:
    """Open the engine, run the work with it, and close it.

    If a replica is missing, a change of metadata or of a group is stored, and a warning is printed. With an error,
    scripts would repeat the change.
    """

    async def whole() -> T:
        from redbroker.engine import Engine
        from redbroker.engine.audit.changes import this_user

        async with Engine.open(settings) as engine:
            engine.durability.on_unconfirmed = _warn_unconfirmed
            engine.changes.author = this_user()
            engine.changes.api = "command"
            return await work(engine)

    return run(whole())


def over_redis(settings: Settings, work: Callable[[OverRedis], Awaitable[T]]) -> T:
    """The same for the functions of administration."""
    from redbroker.admin.over_redis import OverRedis

    return with_engine(settings, lambda engine: work(OverRedis(engine)))


def with_cluster(settings: Settings, work: Callable[[Cluster], Awaitable[T]]) -> T:
    """The same through the Kafka port, if the settings have one."""
    if settings.bootstrap_server is None:
        return over_redis(settings, work)

    async def whole() -> T:
        async with port_for(settings) as port:
            return await work(port)

    return run(whole())


def log_change(settings: Settings, change: str, **details: str | int) -> None:
    """Let a worker write to its audit log what a command has changed outside of the engine: servers and voters."""

    async def work() -> None:
        from redbroker.engine import Engine
        from redbroker.engine.audit.changes import record_alone

        async with Engine.connect(settings) as storage:
            await record_alone(storage, settings, change, **details)

    try:
        run(work())
    except KafkaError as error:
        print(f"warning: the audit log of the workers will not have this change: {error.message}", file=sys.stderr)


def _warn_unconfirmed(sentence: str) -> None:
    print(f"warning: {sentence} A failover may lose it. Fix: start the missing replicas.", file=sys.stderr)


def in_storage(nothing: str, settings: Settings) -> str:
    """`no topics yet` with the storage that was read: the topics may be in another one."""
    from redbroker.engine.storage_url import storage_name

    if settings.bootstrap_server is not None:
        return f"{nothing}\nserver: {settings.bootstrap_server}; it shows only what your permissions allow"
    return f"{nothing}\nstorage: {storage_name(settings.storage_url)}"


def pairs(words: list[str], flag: str) -> dict[str, str]:
    """`["a=1", "b=2"]` as a mapping; raises `UsageError`, which names the flag, for a word without `=`."""
    found = {}
    for word in words:
        name, equals, value = word.partition("=")
        if name != (bare := name.strip()):  # a = 1
            name = bare
            value = value.strip()
        if not equals or not name:
            shown = re.split(r"[:\s]", word)[0]  # the rest can be a password
            raise UsageError(f"{flag} takes NAME=VALUE, not {shown!r}")
        found[name] = value
    return found


def confirm(sentence: str, *, yes: bool, dry_run: bool) -> bool:
    """Whether to delete data: never with `--dry-run`, always with `--yes`, else as the user answers."""
    sentence = printable(sentence)
    if dry_run:
        print(f"dry run: {sentence}")
        return False
    if yes:
        return True
    if not sys.stdin.isatty():
        raise UsageError(f"not done: {sentence}; fix: add --yes, because this command cannot ask without a terminal")
    return typer.confirm(f"{sentence}. Continue?", default=False)
