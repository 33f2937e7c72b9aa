"""`redbroker produce`: sends lines, or the rows of a CSV file, as records.

It sends each chunk of input at once: `tail -f app.log | redbroker produce logs` is live, and a file is sent in
large batches. A topic is created only for records that it will accept. A record that a running group cannot decode
is refused.
"""

import asyncio
import codecs
import re
import sys
import time
from ast import literal_eval
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from uuid import UUID

import typer

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.moments import format_time
from redbroker.admin.wording import format_duration
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_topics
from redbroker.cli.output import Progress, print_json, show_progress
from redbroker.cli.running import build_connection, load_cluster_settings, open_kafka_port, run
from redbroker.cli.shared import Format, FormatOption, StorageOption, parse_pairs
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.remote.producer import PortProducer
    from redbroker.app.checking.known_readers import KnownReaders
    from redbroker.cli.produce_input import Chunk, Input
    from redbroker.client.producer.producer import Producer
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.config import Settings

    AnyProducer = Producer | PortProducer

ESCAPES = r"\\([tnr]|0[0-7]{0,2}|x[0-9a-fA-F]{2})"
FIELD_BYTES_MAX = 32
"""More than a record, or one of its headers, needs in a batch besides its data."""

CODECS = ("auto", "none", "gzip", "snappy", "lz4", "zstd")


def command(
    name: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    key_separator: Annotated[
        str | None,
        typer.Option("--key-separator", "-k", help=r"Separator between key and value in a line, such as : or \t."),
    ] = None,
    null_marker: Annotated[
        str | None,
        typer.Option(
            "--null-marker", metavar="TEXT", help="This string stands for a missing key or value. '': none does."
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
            "--json", "-J", help="Each JSON object is a record: value; optional key, headers, partition, timestamp."
        ),
    ] = False,
    csv: Annotated[
        bool, typer.Option("--csv", help="The input is CSV with a header. Each row becomes a JSON object of strings.")
    ] = False,
    key_field: Annotated[
        str | None,
        typer.Option(
            "--key",
            metavar="FIELD",
            help="Store each JSON object whole, with this field as its key. With --csv: the column that has the key.",
        ),
    ] = None,
    encoding: Annotated[
        str | None,
        typer.Option("--encoding", metavar="NAME", help="With --csv: such as windows-1252. Default: UTF-8 or UTF-16."),
    ] = None,
    partition: Annotated[
        int | None,
        typer.Option("--partition", "-p", min=0, help="Default: chosen by key; without a key, spread over all."),
    ] = None,
    acks: Annotated[str, typer.Option("--acks", help="all or 1.")] = "all",
    unchecked: Annotated[
        bool,
        typer.Option("--unchecked", help="Also send records that a running group cannot decode, and ambiguous CSV."),
    ] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Send each line of standard input, or of a file, as a record."""
    if codec not in CODECS:
        raise UsageError(f"--codec takes {', '.join(CODECS)}, not {codec}")
    if acks not in ("all", "1"):
        raise UsageError(f"--acks takes all or 1, not {acks}")
    if key_separator == "":
        raise UsageError("--key-separator takes at least one character")
    if csv and (json or key_separator or null_marker):
        raise UsageError("--csv cannot be combined with --json, --key-separator or --null-marker; fix: remove those")
    if csv and not key_field:
        raise UsageError("--csv needs the column that has the key of each record; fix: add --key COLUMN")
    if not csv and encoding is not None:
        raise UsageError("--encoding is for CSV; fix: add --csv, or convert the input to UTF-8")
    if key_field is not None and (key_separator or null_marker):
        raise UsageError("--key cannot be combined with --key-separator or --null-marker; fix: remove those")
    input_encoding = _find_encoding(encoding or "utf-8")
    if json and (key_separator or null_marker):
        print("warning: --json ignores --key-separator and --null-marker: JSON has keys, and null.", file=sys.stderr)
    headers: list[tuple[str, bytes | None]] = []
    for assignment in header:  # one by one, because a name can be repeated
        [(header_name, header_value)] = parse_pairs([assignment], "--header").items()
        headers.append((header_name, header_value.encode()))
    separator = _unescape(key_separator).encode() if key_separator else None
    marker = None if null_marker is None else null_marker.encode()
    settings = load_cluster_settings(storage)
    if settings.bootstrap_server and not file and str(settings.kafka_password_file) in ("/dev/stdin", "/dev/fd/0"):
        raise UsageError("standard input cannot have both the password and the records; fix: add --file FILE")

    async def produce_lines(descriptor: int) -> int:
        from redbroker.cli.line_records import LineParser
        from redbroker.cli.produce_input import LineInput

        parser = LineParser(
            separator=separator,
            json=json or key_field is not None,
            headers=headers,
            partition=partition,
            null_marker=marker,
            key_field=key_field,
        )
        total = file.stat().st_size if file else None
        return await produce(LineInput(descriptor, parser), total=total, unit="bytes")

    async def produce_rows(descriptor: int, key_column: str) -> int:
        from tempfile import TemporaryFile

        from redbroker.cli.csv_rows import CsvTable
        from redbroker.cli.produce_input import CsvInput, copy_as_utf8

        with TemporaryFile("w+", encoding="utf-8", errors="surrogateescape", newline="") as copy:
            await copy_as_utf8(descriptor, copy, input_encoding)
            table = CsvTable(copy, key_column, refuses_doubts=not unchecked)
            print(table.describe_header(), file=sys.stderr)
            return await produce(CsvInput(table, headers, partition), total=None, unit="records")

    async def produce(source: Input, *, total: int | None, unit: str) -> int:
        # Before the connection, because an import would block the event loop while its timeout runs.
        from redbroker.app.checking.known_readers import load_known_readers

        async with open_producer(settings, acks, codec) as (cluster, producer):
            with show_progress(f"produce {name}", total=total, unit=unit) as advance:
                return await send_input(
                    source,
                    topic_name=name,
                    cluster=cluster,
                    producer=producer,
                    advance=advance,
                    load_readers=None if unchecked else load_known_readers,
                )

    started_s = time.monotonic()
    with file.open("rb", buffering=0) if file else sys.stdin.buffer as stream:
        descriptor = stream.fileno()
        count = run(produce_rows(descriptor, key_field) if csv and key_field else produce_lines(descriptor))
    if output is Format.JSON:
        print_json({"topic": name, "records": count, "seconds": round(time.monotonic() - started_s, 3)})
    elif sys.stderr.isatty():
        print(f"{format_count(count, 'record')} to {name} in {time.monotonic() - started_s:.1f} s", file=sys.stderr)


def _find_encoding(name: str) -> str:
    """Return Python's name for a text encoding. Raises `UsageError` if it has none."""
    try:
        "".encode(name)  # `lookup` alone also accepts codecs such as base64
    except LookupError, UnicodeError:
        raise UsageError(f"--encoding takes a name such as windows-1252 or shift-jis, not {name}") from None
    return codecs.lookup(name).name


def _unescape(separator: str) -> str:
    """Replace escapes such as `\\t` and `\\x1f` by their characters."""
    return re.sub(ESCAPES, lambda match: literal_eval(f"'{match[0]}'"), separator)


@asynccontextmanager
async def open_producer(settings: Settings, acks: str, codec: str) -> AsyncIterator[tuple[Cluster, AnyProducer]]:
    """Connect, and yield the cluster and a producer.

    With `bootstrap_server`, both use the Kafka port. Otherwise they use Redis, and the producer is that of the SDK.
    """
    if settings.bootstrap_server is not None:
        from redbroker.admin.remote.producer import PortProducer

        async with open_kafka_port(settings) as port:
            yield port, PortProducer(port, acks=acks, codec=codec)
        return
    from redbroker.admin.over_redis import OverRedis
    from redbroker.client.producer.producer import Producer
    from redbroker.engine.interface import require_redis

    config = {"acks": acks, "compression": codec, "delivery_timeout_ms": DELIVERY_TIMEOUT_MS}
    async with build_connection(settings) as connection, Producer(connection, config) as producer:
        yield OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS), producer


async def send_input(
    source: Input,
    *,
    topic_name: str,
    cluster: Cluster,
    producer: AnyProducer,
    advance: Progress,
    load_readers: Callable[[Cluster, str], Awaitable[KnownReaders]] | None,
) -> int:
    """Send all records of an input to a topic, which is created if necessary. Return the number of records.

    A `UsageError` or `KafkaError` gets a note that says what is stored, and at which line the user can continue.
    With `load_readers`, a record that a running group cannot decode is refused.
    """
    from redbroker.app.checking.known_readers import KnownReaders

    count = 0
    next_line = 1  # the first line after the chunks that are stored completely
    expiry_warning = ""
    records: Chunk = []
    deliveries: list[Any] = []  # of those records that the producer has accepted so far
    topic = await cluster.find_topic(topic_name)
    try:
        planned_topic = topic or await plan_topic(topic_name, cluster)
        readers = await load_readers(cluster, topic_name) if topic and load_readers else KnownReaders()
        if source.are_limits_checked_first(topic_exists=topic is not None) or (readers and source.has_end):
            chunks = check_then_read(source, planned_topic, readers, advance, topic_exists=topic is not None)
        else:
            chunks = check_as_they_arrive(source, planned_topic, readers, advance, cluster)
        async with aclosing(chunks):
            async for records, line_after in chunks:
                deliveries = []
                if not records:  # such as the first lines of a JSON object
                    continue
                if topic is None:
                    check_records(planned_topic, records, topic_exists=False)
                    await cluster.require_permission(Permission.WRITE_TOPIC, topic_name)
                    topic = await create_topic(topic_name, cluster)
                if not expiry_warning:
                    expiry_warning = describe_expiry(topic, records)
                    if expiry_warning:
                        print(f"warning: {expiry_warning}", file=sys.stderr)
                await send(producer, topic, records, deliveries)
                count += len(records)
                next_line = line_after
        if topic is None:  # the input was empty
            await create_topic(topic_name, cluster)
    except (UsageError, KafkaError) as error:
        with suppress(KafkaError):
            await producer.flush()
        stored_flags = [is_stored(delivery) for delivery in deliveries]
        line_numbers = [record.offset for _, record in records]
        resume_line, duplicate_count = _find_resume_line(line_numbers, stored_flags, next_line)
        stored_by_topic, _ = producer.counts()
        stored_count = stored_by_topic.get(topic_name, 0)
        # After some errors, such as a lost connection, a record can be stored although its delivery has failed.
        may_be_done = isinstance(error, KafkaError) and (error.may_be_done or error.code is ErrorCode.NETWORK_EXCEPTION)
        is_unsure = may_be_done and not all(stored_flags)
        advice = source.format_resume_advice(resume_line)
        error.add_note(format_resume_note(stored_count, advice, duplicate_count, is_unsure=is_unsure))
        raise
    return count


async def check_then_read(
    source: Input, topic: Topic, readers: KnownReaders, advance: Progress, *, topic_exists: bool
) -> AsyncGenerator[tuple[Chunk, int]]:
    """Check the whole input. Then yield each chunk of its records, and the number of the line after it."""
    from redbroker.cli.parsed_copy import ParsedCopy

    checks_limits = source.are_limits_checked_first(topic_exists=topic_exists)
    with ParsedCopy(source, topic.max_message_bytes) as copy:
        async for records in copy.read_first():
            if checks_limits:
                check_records(topic, records, topic_exists=topic_exists)
            if refusal := explain_refusal(readers, records):
                raise UsageError(refusal)
        async for chunk in copy.read_again(advance):
            yield chunk


async def check_as_they_arrive(
    source: Input, topic: Topic, readers: KnownReaders, advance: Progress, cluster: Cluster
) -> AsyncGenerator[tuple[Chunk, int]]:
    """Yield each chunk of records that the readers can decode, and the number of the line after it."""
    from redbroker.app.checking.known_readers import load_known_readers

    async for records in source.read_chunks(topic.max_message_bytes, advance):
        if explain_refusal(readers, records):
            readers = await load_known_readers(cluster, topic.name)  # a pipe can outlast a version of a service
            if refusal := explain_refusal(readers, records):
                raise UsageError(refusal)
        yield records, source.next_record_line


def explain_refusal(readers: KnownReaders, records: Chunk) -> str:
    """Return the error for the first record that one of the readers cannot decode, or an empty string."""
    if not readers:
        return ""
    for _, (line_number, _, key, value, _) in records:
        if problem := readers.explain(key, value):
            return f"Line {line_number} is refused. {problem} To send it anyway, add --unchecked."
    return ""


def _find_resume_line(line_numbers: list[int], stored_flags: list[bool], next_line: int) -> tuple[int, int]:
    """Return the line at which to continue after an error, and how many records would be stored twice then.

    `line_numbers` has the input line of each record in the last chunk. `stored_flags` says which of these records are
    stored; it is shorter if not all were sent. The user continues at the first record that is not stored, or at
    `next_line` if all are. Stored records from that line on would be sent again.
    """
    first_unstored = stored_flags.index(False) if False in stored_flags else len(stored_flags)
    resume_line = line_numbers[first_unstored] if first_unstored < len(line_numbers) else next_line
    duplicate_count = 0
    for line_number, was_stored in zip(line_numbers, stored_flags, strict=False):
        if was_stored and line_number >= resume_line:
            duplicate_count += 1
    return resume_line, duplicate_count


async def plan_topic(name: str, cluster: Cluster) -> Topic:
    """Return the topic as it would be created. It has 0 partitions if the user may not see their number."""
    from redbroker.engine.metadata.topic import HIDDEN_CONFIGS, Topic

    partitions = 0
    with suppress(KafkaError):  # a real creation reports what is wrong with the name or the permissions
        validated_topic = await cluster.create_topic(name, None, {}, validate_only=True)
        partitions = validated_topic.partitions
    defaults = {config: cluster.get_default_config(config) for config in HIDDEN_CONFIGS}
    return Topic(name, UUID(int=0), partitions, {}, defaults=defaults)


def check_records(topic: Topic, records: Chunk, *, topic_exists: bool) -> None:
    """Raise `UsageError` or `KafkaError` if the topic would reject one of the records."""
    from redbroker.client.errors import ProducerRecord
    from redbroker.client.producer.validation import check_record
    from redbroker.wire.records import NO_TIMESTAMP

    if topic.partitions:
        _check_partitions(topic, records)
    now_ms = time.time_ns() // 1_000_000
    for _, (line_number, timestamp, key, value, headers) in records:
        nbytes = FIELD_BYTES_MAX + len(key or b"") + len(value or b"")
        for name, data in headers:
            nbytes += FIELD_BYTES_MAX + len(name.encode()) + len(data or b"")
        time_ms = None if timestamp == NO_TIMESTAMP else timestamp
        try:
            check_record(topic, ProducerRecord(topic.name, value, key, headers, timestamp_ms=time_ms), nbytes, now_ms)
        except KafkaError as error:
            error.add_note(f"The record is in line {line_number}.")
            if not topic_exists:
                error.add_note(f"To change a config of the topic, first run: redbroker topic create {topic.name}")
            raise


def _check_partitions(topic: Topic, records: Chunk) -> None:
    """Raise `UsageError` if a record names a partition that the topic does not have."""
    named_partitions = {partition for partition, _ in records if partition is not None}
    for named_partition in named_partitions:
        if not 0 <= named_partition < topic.partitions:
            raise UsageError(topic.partition_error(named_partition))


async def create_topic(name: str, cluster: Cluster) -> Topic:
    """Create the topic, and say so on standard error, so that the user notices a misspelt name."""
    topic = await cluster.ensure_topic(name)
    print(f"created {name} with {format_count(topic.partitions, 'partition')}", file=sys.stderr)
    return topic


def describe_expiry(topic: Topic, records: Chunk) -> str:
    """Return a warning if retention will soon delete some records, such as old exported ones, else an empty string."""
    timestamps = [record.timestamp for _, record in records if record.timestamp > 0]
    # With LogAppendTime, the log replaces the timestamps of records. A negative retention means forever.
    expires_by_record_time = topic.deleting and not topic.log_append_time and topic.retention_ms >= 0
    if not timestamps or not expires_by_record_time:
        return ""
    if min(timestamps) > time.time() * 1_000 - topic.retention_ms:
        return ""
    return (
        f"{topic.name} keeps records for {format_duration(topic.retention_ms / 1_000)}, and some are from"
        f" {format_time(min(timestamps))}: they are deleted within minutes, unless the default retention keeps them"
        f" for a handler or stream. To keep such records, first run: redbroker topic config {topic.name}"
        " --set retention.ms=-1"
    )


def is_stored(delivery: Any) -> bool:
    """Return True if the producer knows that a record is stored."""
    try:
        delivery.result()
    except KafkaError, asyncio.InvalidStateError:
        return False
    return True


def format_resume_note(stored_count: int, advice: str, duplicate_count: int, *, is_unsure: bool) -> str:
    """Return the note for an error: how many records are stored, and the `advice` on how to continue.

    `is_unsure` means that more records may be stored than the producer knows of.
    """
    if not stored_count:
        return "Some records may be stored: look before you repeat this." if is_unsure else "Nothing was stored."
    note = f"{format_count(stored_count, 'record')} stored. {advice}"
    if duplicate_count:
        note += f" This stores {format_count(duplicate_count, 'record')} twice."
    if is_unsure:
        note += " Some later records may be stored, too."
    return note


async def send(producer: AnyProducer, topic: Topic, records: Chunk, deliveries: list[Any]) -> None:
    """Send (partition, record) pairs, and wait until they are stored. Raise the error of the first that failed.

    The delivery of each record is appended to `deliveries`, so that the caller can see what is stored after an error.
    If a partition does not exist, this raises `UsageError` and sends nothing.
    """
    from redbroker.client.errors import BufferFullError, DeliveryError
    from redbroker.wire.records import NO_TIMESTAMP

    _check_partitions(topic, records)
    for partition, (_, timestamp, key, value, headers) in records:
        time_ms = None if timestamp == NO_TIMESTAMP else timestamp
        while True:
            try:
                delivery = producer.send_nowait(
                    topic.name, value, key=key, headers=headers, partition=partition, timestamp_ms=time_ms
                )
                break
            except BufferFullError:
                await producer.ready()  # waits for room in the buffer
        deliveries.append(delivery)
    with suppress(DeliveryError):  # it is that of the record which has failed first, and maybe not the first in order
        await producer.flush()
    for delivery in deliveries:
        delivery.result()  # raises if the record was not stored
