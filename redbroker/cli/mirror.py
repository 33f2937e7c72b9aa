"""`redbroker mirror`: copies topics from Kafka with their offsets, until all clients have moved."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from redbroker.admin.caller import ThisProcess
from redbroker.base.errors import UsageError
from redbroker.base.text_files import as_utf8, without_quotes
from redbroker.cli.output import print_json, print_result, progress, show
from redbroker.cli.running import settings_for
from redbroker.cli.shared import Format, FormatOption, StorageOption, pairs, with_engine
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.operations.mirror.source import Source
    from redbroker.operations.mirror.status import MirrorStatus

T = TypeVar("T")

app = typer.Typer(no_args_is_help=True, help="Copy topics from Kafka with their offsets, while clients move.")

Servers = Annotated[str, typer.Argument(metavar="KAFKA", help="Addresses of Kafka: HOST:PORT,HOST:PORT")]
Topics = Annotated[list[str] | None, typer.Argument(metavar="TOPIC", help="Such as orders or 'shop.*'. Default: all.")]
ConfigOption = Annotated[
    Path | None,
    typer.Option("--config", metavar="FILE", help="Options of librdkafka, such as passwords, one NAME=VALUE per line."),
]
Options = Annotated[
    list[str] | None,
    typer.Option(
        "-X", metavar="NAME=VALUE", help="One such option, as for kcat, but no password: others see command lines."
    ),
]


@app.command()
def run(
    servers: Servers,
    topics: Topics = None,
    config: ConfigOption = None,
    options: Options = None,
    storage: StorageOption = None,
) -> None:
    """Copy topics and committed offsets, and follow them until Ctrl-C. Start it again, and it continues.

    In Kafka, it needs Read, Describe and DescribeConfigs for the topics, and Describe for the groups and the cluster;
    `return` also needs Read for the group. Several mirrors can run: the newest one copies a topic, and if it is killed,
    another one continues after 30 seconds.

    It copies committed records, deletions, and configs except min.insync.replicas, tiered storage and throttles. It
    leaves out topics that begin with __, and the metadata of offsets. LogAppendTime becomes CreateTime. Batches get the
    compression.type of the topic, or gzip.

    To copy a topic again, stop the mirror and delete the topic here. If Kafka is gone, let producers write to an
    unfinished topic with `redbroker topic config TOPIC --unset mirror.source`.
    """

    async def work(engine: Engine, source: Source) -> None:
        from redbroker.operations.mirror.mirror import Mirror

        with progress("copied", total=None) as advance:
            await Mirror(engine, source, topics or ["*"], advance).run()

    _with_both(servers, config, options, storage, work)


@app.command()
def finish(
    servers: Servers,
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC", help="Such as orders or 'shop.*'.")],
    config: ConfigOption = None,
    options: Options = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Copy the last records of topics, and let producers write to them here. Stop their producers in Kafka first."""
    copied = 0

    async def work(engine: Engine, source: Source) -> list[str]:
        from redbroker.operations.mirror.mirror import Mirror

        with progress("copied", total=None) as advance:

            def count(records: int) -> None:
                nonlocal copied
                copied += records
                advance(records)

            mirror = Mirror(engine, source, topics, count)
            await mirror.finish()
            return sorted(mirror.finished)

    finished = _with_both(servers, config, options, storage, work)
    sentence = f"finished {counted(len(finished), 'topic')}. Producers can write to RedBroker now."
    print_result(output, sentence, {"topics": finished, "records": copied})


@app.command()
def status(
    servers: Servers,
    config: ConfigOption = None,
    options: Options = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show which records only Kafka has, where groups read, and whether their offsets are copied."""

    async def work(engine: Engine, source: Source) -> MirrorStatus:
        from redbroker.operations.mirror.status import load_status

        return await load_status(engine, source)

    found = _with_both(servers, config, options, storage, work)
    if output is Format.JSON:
        print_json(found)
        return
    show(found["topics"], output, nothing="no mirrored topics: redbroker mirror run KAFKA")
    if found["groups"]:
        print()
        show(found["groups"], output)


@app.command("return")
def return_(
    servers: Servers,
    group: Annotated[str, typer.Argument(metavar="GROUP")],
    config: ConfigOption = None,
    options: Options = None,
    storage: StorageOption = None,
) -> None:
    """Let a group continue in Kafka where it stopped here. Its consumers must be stopped."""

    async def work(engine: Engine, source: Source) -> int:
        from redbroker.operations.mirror.status import return_group

        partitions = len(await return_group(engine, source, group))
        await ThisProcess(engine.changes).changed("return group to Kafka", group=group)
        return partitions

    partitions = _with_both(servers, config, options, storage, work)
    print(f"group {group} can continue in Kafka: {counted(partitions, 'offset')} committed there")


def _with_both(
    servers: str,
    config: Path | None,
    options: list[str] | None,
    storage: str | None,
    work: Callable[[Engine, Source], Awaitable[T]],
) -> T:
    """Do the work with the engine and a connection to Kafka."""
    from redbroker.base.logs import configure

    if any(each.strip().isdigit() for each in servers.split(",")):  # h:9,092: the login would go to the address 92
        raise UsageError(f"{servers!r} has a number where an address is expected; fix: write HOST:PORT,HOST:PORT")
    settings = settings_for(storage)
    configure(settings.log_format, settings.log_level)
    given = {**_read(config), **pairs(options or [], "-X")}

    async def connected(engine: Engine) -> T:
        from redbroker.operations.mirror.source import Source

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, signal.raise_signal, signal.SIGINT)
        source = Source(servers, given)
        try:
            return await work(engine, source)
        finally:
            await source.close()

    return with_engine(settings, connected)


def _read(path: Path | None) -> dict[str, str]:
    """The options in a file, as Kafka's tools and librdkafka write them."""
    if path is None:
        return {}
    try:
        lines = [line.strip() for line in as_utf8(path.read_bytes()).decode().splitlines()]
    except UnicodeDecodeError:
        raise UsageError(f"{path} is no text file") from None
    found = pairs([line for line in lines if line and line[0] != "#"], str(path))
    return {name.strip(): without_quotes(value.strip()) for name, value in found.items()}
