"""`redbroker dlq`: shows the records that an app's handlers could not process, and sends them to their topics again."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.lookups import find_topic
from redbroker.admin.moments import format_time
from redbroker.base.errors import UsageError
from redbroker.base.logs import report, text_or_base64
from redbroker.base.text_files import as_utf8
from redbroker.base.types import record_name
from redbroker.cli.completion import topic_names
from redbroker.cli.consume import decoded_fields, warn_of_registry
from redbroker.cli.output import console, print_json, progress, show
from redbroker.cli.running import cluster_settings, connection_for, port_for, run
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    confirm,
    in_storage,
    with_cluster,
)
from redbroker.operations.wording import counted, format_duration

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic
    from redbroker.operations.dead_letters.letters import DeadLetter
    from redbroker.operations.dead_letters.resending import ResendOutcome
    from redbroker.operations.dead_letters.senders import Sender
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Record

app = typer.Typer(no_args_is_help=True, help="Show dead letters, and send them to their topics again.")

Name = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=topic_names, help="The dead-letter topic.")]

CAUSE_SHOWN = 80
VALUE_BYTES_MAX = 32 << 20
"""The size of a producer's buffer."""


@app.command("list")
def list_letters(
    name: Annotated[
        str | None,
        typer.Argument(metavar="TOPIC", autocompletion=topic_names, help="Default: list the dead-letter topics."),
    ] = None,
    count: Annotated[int, typer.Option("--count", "-n", min=1, help="Number of letters to show.")] = 20,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the newest dead letters of a topic, or all topics whose newest record is a dead letter."""

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        return (
            await _topics(cluster) if name is None else await _newest(cluster, await find_topic(cluster, name), count)
        )

    settings = cluster_settings(storage)
    rows = with_cluster(settings, work)
    if name is None and output is Format.TEXT:
        rows = [{"topic": row["topic"], "not resent": row["waiting"], "resent": row["resent"]} for row in rows]
    elif output is Format.TEXT:
        rows = [
            {
                "letter": f"{row['partition']}:{row['offset']}",
                "failed": _ago(row["timestamp"]),
                "from": row["topic"],
                "group": row["group"],
                "attempts": row["attempts"],
                "resent": "yes" if row["resent"] else None,
                "cause": row["cause"][:CAUSE_SHOWN],
            }
            for row in rows
        ]
    nothing = in_storage("no topic has dead letters", settings) if name is None else f"{name} has no dead letters"
    show(rows, output, nothing=nothing)


async def _topics(cluster: Cluster) -> list[dict[str, Any]]:
    from redbroker.operations.dead_letters.letters import count_dead_letters, find_dead_letter_topics

    return [
        {"topic": topic.name, "waiting": waiting, "resent": resent}
        for topic in await find_dead_letter_topics(cluster)
        for waiting, resent in [await count_dead_letters(cluster, topic)]
    ]


async def _newest(cluster: Cluster, topic: Topic, count: int) -> list[dict[str, Any]]:
    from redbroker.operations.dead_letters.letters import load_resent_offsets, read_dead_letters, resolve_newest_span

    resent = await load_resent_offsets(cluster, topic)
    rows = [
        _summary(letter) | {"resent": letter.record.offset in resent[letter.partition]}
        async for letter in read_dead_letters(cluster, topic, await resolve_newest_span(cluster, topic, count))
    ]
    return sorted(rows, key=lambda row: int(row["timestamp"]))[-count:]


def _summary(letter: DeadLetter) -> dict[str, Any]:
    return {
        "partition": letter.partition,
        "offset": letter.record.offset,
        "timestamp": letter.record.timestamp,
        "topic": letter.history.topic,
        "group": letter.get_failure_header("group"),
        "attempts": letter.history.attempts,
        "cause": letter.get_failure_header("cause"),
    }


def _ago(timestamp_ms: int) -> str:
    return f"{format_duration(max(0, round(time.time() - timestamp_ms / 1_000)))} ago"


@app.command("show")
def show_letter(
    name: Name,
    place: Annotated[str | None, typer.Argument(metavar="PARTITION:OFFSET", help="Default: the newest.")] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show one dead letter: why it failed, where it came from, and the record itself."""
    from redbroker.operations.records.schema_values import SchemaValues

    chosen = [] if place is None else [_place(place)]
    settings = cluster_settings(storage)
    schemas = SchemaValues(settings)

    from redbroker.operations.dead_letters.letters import read_dead_letters, resolve_newest_span, resolve_span

    async def work(cluster: Cluster) -> DeadLetter:
        topic = await find_topic(cluster, name)
        span = await resolve_span(cluster, topic, chosen) if chosen else await resolve_newest_span(cluster, topic, 1)
        found = [letter async for letter in read_dead_letters(cluster, topic, span)]
        if not found:
            raise UsageError(f"{name} has no dead letter {place or ''}".rstrip() + f"; see `redbroker dlq list {name}`")
        letter = max(found, key=lambda letter: letter.record.timestamp)
        if problem := await schemas.load([letter.record]):
            warn_of_registry(problem)
        return letter

    letter = with_cluster(settings, work)
    if output is Format.TEXT:
        screen = console()
        for line in _page(letter, schemas.decode_record(letter.record)):
            screen.print(line)
        return
    content = {"key": text_or_base64(letter.record.key), "value": text_or_base64(letter.record.value)}
    content |= decoded_fields(schemas, letter.record)
    headers = [[name, text_or_base64(value)] for name, value in letter.headers]
    print_json({**_summary(letter), "traceback": letter.get_failure_header("traceback"), **content, "headers": headers})


def _page(letter: DeadLetter, record: Record) -> Iterator[str]:
    """The lines of a letter as text. `record`: its record, decoded."""
    came = letter.history
    yield f"cause      {letter.get_failure_header('cause')}"
    group = letter.get_failure_header("group")
    yield f"failed     {format_time(record.timestamp)}, attempt {came.attempts} of group {group}"
    yield f"came from  {record_name(came.topic, came.partition, came.offset)}, {format_time(came.timestamp_ms)}"
    yield f"key        {_text(record.key)}"
    yield from (f"header     {name}={_text(value)}" for name, value in letter.headers)
    for part in (_text(record.value), letter.get_failure_header("traceback")):
        if part:
            yield from ("", *part.split("\n"))


def _text(data: bytes | None) -> str:
    return "NULL" if data is None else bytes(data).decode(errors="replace")


def _place(word: str) -> tuple[int, int]:
    """Partition and offset of a letter as `list` shows it: `0:17` -> (0, 17)."""
    found = re.fullmatch(r"(\d{1,9}):(\d{1,18})", word)
    if not found:
        raise UsageError(f"{word!r} is not a dead letter: use PARTITION:OFFSET, such as 0:17")
    return int(found[1]), int(found[2])


def _content(file: Path) -> bytes:
    """The bytes of a file without the byte order mark, and without the line end at its end, that editors add."""
    with nullcontext(sys.stdin.buffer) if str(file) == "-" else file.open("rb") as source:
        content = source.read(VALUE_BYTES_MAX + 1)
    if len(content) > VALUE_BYTES_MAX:
        raise UsageError(f"{file} has more than {VALUE_BYTES_MAX:,} bytes, which is too much for a record")
    return re.sub(rb"\r?\n\Z", b"", as_utf8(content))


@app.command()
def resend(
    name: Name,
    places: Annotated[
        list[str] | None,
        typer.Argument(metavar="PARTITION:OFFSET", help="The letters to send, even if they were sent before."),
    ] = None,
    every: Annotated[bool, typer.Option("--all", "-a", help="All letters that were not sent before.")] = False,
    value: Annotated[
        Path | None,
        typer.Option(
            "--value",
            metavar="FILE",
            exists=True,
            dir_okay=False,
            allow_dash=True,
            help="Send one letter with the corrected value in this file; - is standard input.",
        ),
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Send dead letters to the topics they came from; their attempts start at 1 again.

    The records get a new timestamp, and their key selects the partition.
    Every group that reads the topic receives them, not only the one that failed.
    The dead-letter topic keeps them, marked as resent.
    Ctrl-C stops after the letters that are being sent. If the process is killed,
    the next --all may send up to 100 letters twice.
    """
    chosen = {_place(place) for place in places or ()}
    if every == bool(chosen):
        raise UsageError("name letters as PARTITION:OFFSET, or choose all with --all")
    if value is not None and len(chosen) != 1:
        raise UsageError("--value corrects one letter: name it as PARTITION:OFFSET")
    corrected = None if value is None else _content(value)
    if corrected == b"":
        print(f"warning: {value} is empty, perhaps because a command before this one failed.", file=sys.stderr)
    settings = cluster_settings(storage)

    from redbroker.operations.dead_letters.letters import count_dead_letters

    async def plan(cluster: Cluster) -> int:
        return len(chosen) or (await count_dead_letters(cluster, await find_topic(cluster, name)))[0]

    count = with_cluster(settings, plan)
    if not confirm(f"resend {counted(count, 'record')} of {name}", yes=yes, dry_run=dry_run):
        return

    from redbroker.operations.dead_letters.resending import Selection, resend

    async def work() -> ResendOutcome:
        async with sender_for(settings, name) as sender:
            with progress(f"resend {name}", total=count) as advance:
                return await resend(
                    sender, Selection(frozenset(chosen), again=bool(chosen), corrected=corrected), advance
                )

    outcome = run(work())
    sent = outcome.sent
    left = outcome.skipped
    missing = outcome.missing
    if output is Format.JSON:
        print_json({"topic": name, "sent": sent, "left": left, "missing": [f"{at}:{offset}" for at, offset in missing]})
    else:
        to = ", ".join(f"{number:,} to {topic}" for topic, number in sent.items())
        print(f"resent {counted(sent.total(), 'record')}{': ' if to else ''}{to}")
    problems = [f"{counted(number, 'record')} not sent: {reason}" for reason, number in left.items()]
    problems += [f"{name} has no dead letter {partition}:{offset}" for partition, offset in missing]
    for problem in problems:
        report(problem)
    if problems:
        raise typer.Exit(1)


@asynccontextmanager
async def sender_for(settings: Settings, name: str) -> AsyncIterator[Sender]:
    """For the letters of a topic: over Redis, or through the Kafka port."""
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine.interface import on_redis
    from redbroker.operations.dead_letters.senders import PortSender, RedisSender

    if settings.bootstrap_server is None:
        async with connection_for(settings) as connection:
            yield RedisSender(connection, await find_topic(OverRedis(on_redis(connection.engine)), name))
    else:
        async with port_for(settings) as port:
            yield PortSender(port, await find_topic(port, name))
