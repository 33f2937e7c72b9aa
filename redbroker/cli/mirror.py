"""`redbroker mirror`: copies topics from Kafka with their offsets, until all clients have moved."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.caller import ThisProcess
from redbroker.base.errors import UsageError
from redbroker.base.text_files import NotUtf8Error, decode_text, strip_quotes
from redbroker.base.units import format_count
from redbroker.cli.output import print_json, print_result, print_rows, show_progress
from redbroker.cli.running import load_redis_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, parse_pairs, run_with_engine

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.mirror.source import Source
    from redbroker.features.mirror.status import MirrorStatus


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
    compression.type of the topic, or gzip. If KAFKA is another RedBroker, its delayed events are copied only once they
    are due: before you finish, check there with `redbroker topic describe` that none waits.

    To copy a topic again, stop the mirror and delete the topic here. If Kafka is gone, let producers write to an
    unfinished topic with `redbroker topic config TOPIC --unset mirror.source`.
    """

    async def copy_and_follow(engine: Engine, source: Source) -> None:
        from redbroker.features.mirror.mirror import Mirror

        await engine.refuse_lossy_storage()
        with show_progress("copied", total=None) as advance:
            await Mirror(engine, source, topics or ["*"], advance).run()

    _run_with_engine_and_kafka(servers, config, options, storage, copy_and_follow)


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
    copied_count = 0

    async def finish_topics(engine: Engine, source: Source) -> list[str]:
        from redbroker.features.mirror.mirror import Mirror

        await engine.refuse_lossy_storage()
        with show_progress("copied", total=None) as advance:

            def count_copied(records: int) -> None:
                nonlocal copied_count
                copied_count += records
                advance(records)

            mirror = Mirror(engine, source, topics, count_copied)
            await mirror.finish()
            return sorted(mirror.finished)

    finished_topics = _run_with_engine_and_kafka(servers, config, options, storage, finish_topics)
    sentence = f"finished {format_count(len(finished_topics), 'topic')}. Producers can write to RedBroker now."
    print_result(output, sentence, {"topics": finished_topics, "records": copied_count})


@app.command()
def status(
    servers: Servers,
    config: ConfigOption = None,
    options: Options = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show which records only Kafka has, where groups read, and whether their offsets are copied."""

    async def load(engine: Engine, source: Source) -> MirrorStatus:
        from redbroker.features.mirror.status import load_status

        return await load_status(engine, source)

    mirror_status = _run_with_engine_and_kafka(servers, config, options, storage, load)
    if output is Format.JSON:
        print_json(mirror_status)
        return
    print_rows(mirror_status["topics"], output, if_empty="no mirrored topics: redbroker mirror run KAFKA")
    if mirror_status["groups"]:
        print()
        print_rows(mirror_status["groups"], output)


@app.command("return")
def return_(
    servers: Servers,
    group: Annotated[str, typer.Argument(metavar="GROUP")],
    config: ConfigOption = None,
    options: Options = None,
    storage: StorageOption = None,
) -> None:
    """Let a group continue in Kafka where it stopped here. Its consumers must be stopped."""

    async def commit_in_kafka(engine: Engine, source: Source) -> int:
        from redbroker.features.mirror.status import return_group

        offset_count = len(await return_group(engine, source, group))
        await ThisProcess(engine.changes).audit_change("return group to Kafka", group=group)
        return offset_count

    offset_count = _run_with_engine_and_kafka(servers, config, options, storage, commit_in_kafka)
    print(f"group {group} can continue in Kafka: {format_count(offset_count, 'offset')} committed there")


def _run_with_engine_and_kafka[T](
    servers: str,
    config: Path | None,
    options: list[str] | None,
    storage: str | None,
    work: Callable[[Engine, Source], Awaitable[T]],
) -> T:
    """Open the engine and a connection to Kafka, run `work` with both, close them, and return its result.

    The `options` of -X override those in the file `config`. SIGTERM stops the work as Ctrl-C does.
    """
    from redbroker.base.logs import configure_logging

    # With a stray comma, as in `host:9,092`, the number would be taken as a host, and the login would be sent there.
    if any(address.strip().isdigit() for address in servers.split(",")):
        raise UsageError(f"{servers!r} has a number where an address is expected; fix: write HOST:PORT,HOST:PORT")
    settings = load_redis_settings(storage)
    configure_logging(settings.log_format, settings.log_level)
    kafka_options = {**_read_kafka_options(config), **parse_pairs(options or [], "-X")}

    async def run_with_source(engine: Engine) -> T:
        from redbroker.features.mirror.source import Source

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, signal.raise_signal, signal.SIGINT)
        source = Source(servers, kafka_options)
        try:
            return await work(engine, source)
        finally:
            await source.close()

    return run_with_engine(settings, run_with_source)


def _read_kafka_options(path: Path | None) -> dict[str, str]:
    """Return the options in a file with NAME=VALUE lines, as Kafka's tools and librdkafka write them."""
    if path is None:
        return {}
    try:
        lines = [line.strip() for line in decode_text(path.read_bytes()).splitlines()]
    except NotUtf8Error as error:
        raise UsageError(f"{path} is {error}") from None
    assignments = [line for line in lines if line and not line.startswith("#")]
    options = parse_pairs(assignments, flag=str(path))
    return {name.strip(): strip_quotes(value.strip()) for name, value in options.items()}
