"""`redbroker produce`: sends lines as records.

It sends each chunk of input at once: `tail -f app.log | redbroker produce logs` is live, and a file is sent in
large batches.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from ast import literal_eval
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.moments import format_time
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.cli.completion import topic_names
from redbroker.cli.line_input import READ_BYTES, read_line_chunks
from redbroker.cli.output import print_json, progress
from redbroker.cli.running import cluster_settings, connection_for, port_for, run
from redbroker.cli.shared import Format, FormatOption, StorageOption, pairs
from redbroker.operations.wording import counted, format_duration

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.remote.producer import PortProducer
    from redbroker.cli.line_records import Lines
    from redbroker.client.producer.producer import Producer
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Record

    AnyProducer = Producer | PortProducer

ESCAPES = r"\\([tnr]|0[0-7]{0,2}|x[0-9a-fA-F]{2})"
ESCAPED_MAX = 6
"""Bytes of JSON per byte of a value: `\\u0041`."""

CODECS = ("auto", "none", "gzip", "snappy", "lz4", "zstd")


def command(
    name: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=topic_names)],
    key: Annotated[
        str | None,
        typer.Option("--key-separator", "-k", help=r"Separator between key and value in a line, such as : or \t."),
    ] = None,
    null: Annotated[
        str | None,
        typer.Option(
            "--null-marker", metavar="TEXT", help="This text stands for a missing key or value. '': no text does."
        ),
    ] = None,
    header: Annotated[
        list[str], typer.Option("--header", "-H", metavar="NAME=VALUE", help="A header for every record.")
    ] = [],  # noqa: B006
    codec: Annotated[str, typer.Option("--codec", "-z", help=", ".join(CODECS) + ".")] = "auto",
    file: Annotated[
        Path | None,
        typer.Option("--file", exists=True, dir_okay=False, help="Read this file instead of standard input."),
    ] = None,
    json: Annotated[
        bool,
        typer.Option(
            "--json", "-J", help="The input has JSON objects: value; optional key, headers, partition, timestamp."
        ),
    ] = False,
    partition: Annotated[
        int | None,
        typer.Option("--partition", "-p", min=0, help="Default: chosen by key; without a key, spread over all."),
    ] = None,
    acks: Annotated[str, typer.Option("--acks", help="all or 1.")] = "all",
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Send each line of standard input, or of a file, as a record."""
    if codec not in CODECS:
        raise UsageError(f"--codec takes {', '.join(CODECS)}, not {codec}")
    if acks not in ("all", "1"):
        raise UsageError(f"--acks takes all or 1, not {acks}")
    if key == "":
        raise UsageError("--key-separator takes at least one character")
    if json and (key or null):
        print("warning: --json ignores --key-separator and --null-marker: JSON has keys, and null.", file=sys.stderr)
    headers: list[tuple[str, bytes | None]] = [
        (name, value.encode()) for each in header for name, value in pairs([each], "--header").items()
    ]
    separator = re.sub(ESCAPES, lambda found: literal_eval(f"'{found[0]}'"), key).encode() if key else None
    marker = None if null is None else null.encode()
    from redbroker.cli.line_records import Lines

    lines = Lines(key=separator, json=json, headers=headers, partition=partition, null=marker)
    settings = cluster_settings(storage)
    if settings.bootstrap_server and not file and str(settings.kafka_password_file) in ("/dev/stdin", "/dev/fd/0"):
        raise UsageError("standard input cannot have both the password and the records; fix: add --file FILE")

    async def work() -> int:
        async with producer_for(settings, acks, codec) as (cluster, producer):
            source = file.open("rb", buffering=0) if file else sys.stdin.buffer
            total = file.stat().st_size if file else None
            with source, progress(f"produce {name}", total=total, unit="bytes") as advance:
                return await pump(source.fileno(), lines, name, cluster, producer, advance)

    started = time.monotonic()
    count = run(work())
    if output is Format.JSON:
        print_json({"topic": name, "records": count, "seconds": round(time.monotonic() - started, 3)})
    elif sys.stderr.isatty():
        print(f"{counted(count, 'record')} to {name} in {time.monotonic() - started:.1f} s", file=sys.stderr)


@asynccontextmanager
async def producer_for(settings: Settings, acks: str, codec: str) -> AsyncIterator[tuple[Cluster, AnyProducer]]:
    """The SDK's producer, or that for the Kafka port."""
    if settings.bootstrap_server is not None:
        from redbroker.admin.remote.producer import PortProducer

        async with port_for(settings) as port:
            yield port, PortProducer(port, acks=acks, codec=codec)
        return
    from redbroker.admin.over_redis import OverRedis
    from redbroker.client.producer.producer import Producer
    from redbroker.engine.interface import on_redis

    config = {"acks": acks, "compression": codec, "delivery_timeout_ms": DELIVERY_TIMEOUT_MS}
    async with connection_for(settings) as connection, Producer(connection, config) as producer:
        yield OverRedis(on_redis(connection.engine)), producer


async def pump(source: int, lines: Lines, name: str, cluster: Cluster, producer: AnyProducer, advance: Any) -> int:
    """Send everything from a file descriptor to the topic. Returns the number of records."""
    count = 0
    line = 1
    warned = ""
    records: list[tuple[int | None, Record]] = []
    deliveries: list[Any] = []  # of the first of these records
    topic = await cluster.find_topic(name)
    record_bytes_max = topic.max_message_bytes if topic else int(cluster.get_default_config("max.message.bytes"))
    line_bytes_max = max(READ_BYTES, record_bytes_max * (ESCAPED_MAX if lines.json else 1))
    try:
        async for portion in read_line_chunks(source, line_bytes_max, advance):
            records = list(lines.records(portion))
            deliveries = []
            topic = topic or await create(name, cluster)  # not before a first good line: the input can be a wrong file
            if not warned and (warned := expiry(topic, records)):
                print(f"warning: {warned}", file=sys.stderr)
            await send(producer, topic, records, deliveries)
            count += len(records)
            line = lines.next
        lines.end()
        topic = topic or await create(name, cluster)
    except (UsageError, KafkaError) as error:
        with suppress(KafkaError):
            await producer.flush()
        stored = [is_stored(each) for each in deliveries]
        first = [*stored, False].index(False)
        line = records[first][1].offset if first < len(records) else line
        again = sum(done for done, (_, record) in zip(stored, records, strict=False) if record.offset >= line)
        unsure = isinstance(error, KafkaError) and (error.may_be_done or error.code is ErrorCode.NETWORK_EXCEPTION)
        error.add_note(progress_note(producer.counts()[0].get(name, 0), line, again, unsure=unsure and not all(stored)))
        raise
    return count


async def create(name: str, cluster: Cluster) -> Topic:
    """Create the topic. This is printed, because the name may be misspelt."""
    topic = await cluster.ensure_topic(name)
    print(f"created {name} with {counted(topic.partitions, 'partition')}", file=sys.stderr)
    return topic


def expiry(topic: Topic, records: list[tuple[int | None, Record]]) -> str:
    """What becomes of old records, such as those that other tools have saved. Empty if retention keeps all."""
    times = [record.timestamp for _, record in records if record.timestamp > 0]
    if not times or not topic.deleting or topic.log_append_time or topic.retention_ms < 0:
        return ""
    if min(times) > time.time() * 1_000 - topic.retention_ms:
        return ""
    return (
        f"{topic.name} keeps records for {format_duration(topic.retention_ms / 1_000)}, and some are from"
        f" {format_time(min(times))}: they are deleted within minutes. To keep such records, first run: redbroker topic"
        f" config {topic.name} --set retention.ms=-1"
    )


def is_stored(delivery: Any) -> bool:
    """Whether the producer knows that a record is stored."""
    try:
        delivery.result()
    except (KafkaError, asyncio.InvalidStateError):
        return False
    return True


def progress_note(stored: int, line: int, again: int, *, unsure: bool) -> str:
    """What an error adds: how many records are stored, and how to continue at a line."""
    if not stored:
        return "Some records may be stored: look before you repeat this." if unsure else "Nothing was stored."
    twice = f" This stores {counted(again, 'record')} twice." if again else ""
    more = " Some later records may be stored, too." if unsure else ""
    return f"{counted(stored, 'record')} stored. To continue with line {line}: tail -n +{line} FILE.{twice}{more}"


async def send(
    producer: AnyProducer, topic: Topic, records: list[tuple[int | None, Record]], deliveries: list[Any]
) -> None:
    """Send records, fill `deliveries`, and wait until they are stored. Sends nothing if a partition does not exist."""
    from redbroker.client.errors import BufferFullError
    from redbroker.wire.records import NO_TIMESTAMP

    for partition in {partition for partition, _ in records if partition is not None}:
        if not 0 <= partition < topic.partitions:
            raise UsageError(topic.partition_error(partition))
    for at, (_, timestamp, key, value, headers) in records:
        time_ms = None if timestamp == NO_TIMESTAMP else timestamp
        while True:
            try:
                delivery = producer.send_nowait(
                    topic.name, value, key=key, headers=headers, partition=at, timestamp_ms=time_ms
                )
                break
            except BufferFullError:
                await producer.ready()
        deliveries.append(delivery)
    await producer.flush()
    for delivery in deliveries:
        delivery.result()
