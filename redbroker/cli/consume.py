"""`redbroker consume`: prints records. It joins no group and commits no offsets."""

import asyncio
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from redbroker.admin.lookups import find_topic
from redbroker.admin.positions import Position, resolve_position
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_json_for_terminal, to_string_or_base64
from redbroker.base.units import format_count
from redbroker.cli.completion import complete_topics
from redbroker.cli.grep import Grep
from redbroker.cli.output import escape_for_terminal
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, print_note, run_with_cluster

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.records.reader import Reader
    from redbroker.features.schemas.admin.schema_values import SchemaValues
    from redbroker.wire.records import Record


Formatter = Callable[[int, "Record"], bytes]
"""Takes a partition and a record, and returns the bytes to print."""
RecordFilter = Callable[["Record"], bool]

JOINED_SHORT_OPTIONS = re.compile(r"-(?=.)[FkH]*([np]\d+|o(-?\d+|start|end|@.+))?")
"""Short options in one word, such as `-kH` and `-n1`. Other words that begin with `-` are keys."""


class Command(TyperCommand):
    """Refuses `--key` before another option. The parser would take that option as the key, and find no record."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments. Raises `UsageError` if an option follows `--key`."""
        options: set[str] = set()
        for param in self.get_params(ctx):
            options.update(flag for flag in param.opts if flag.startswith("-"))
        for word, next_word in pairwise(args):
            next_is_option = next_word.split("=")[0] in options or JOINED_SHORT_OPTIONS.fullmatch(next_word)
            if word == "--key" and next_is_option:
                raise UsageError(f"--key needs a value; fix: write --key={next_word}, or to print the keys, --keys")
        return super().parse_args(ctx, args)


def command(
    name: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topics)],
    offset: Annotated[
        str,
        typer.Option(
            "--offset",
            "-o",
            metavar="WHERE",
            help="start, end, OFFSET, -N (the last N of each partition), @TIME (@2h).",
        ),
    ] = "start",
    count: Annotated[int | None, typer.Option("--count", "-n", min=1, help="Stop after this many records.")] = None,
    until: Annotated[
        str | None,
        typer.Option("--until", "-u", metavar="WHERE", help="Stop before this position, written as for --offset."),
    ] = None,
    partition: Annotated[list[int], typer.Option("--partition", "-p", help="Default: all.")] = [],  # noqa: B006
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="KEY", help="Only records with this key. If it looks like an option: --key=-H."),
    ] = None,
    grep: Annotated[
        str | None,
        typer.Option("--grep", "-g", metavar="REGEX", help="Only records where key, value or a header match."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-F", help="Wait for new records at the end.")] = False,
    format_string: Annotated[
        str | None,
        typer.Option(
            "-f", metavar="FORMAT", help=r"%t topic %p partition %o offset %T time %k key %s value %h headers \n \t"
        ),
    ] = None,
    keys: Annotated[bool, typer.Option("--keys", "-k", help="Print key, tab, value.")] = False,
    headers: Annotated[bool, typer.Option("--headers", "-H", help="Print headers, tab, value.")] = False,
    raw: Annotated[bool, typer.Option("--raw", help="Do not decode records that have a schema.")] = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Print the records of a topic: the values, also keys and headers, or one JSON object per line.

    A terminal shows control characters as \\x1b. A file or pipe gets the data unchanged.
    With REDBROKER_SCHEMA_REGISTRY_URL, Avro, Protobuf and JSON Schema are printed as JSON.
    """
    start_position = Position.parse(offset)
    end_position = Position.parse(until or "end")
    if follow and until:
        raise UsageError("--until stops at a position and --follow never stops: choose one of them")
    matches = build_filter(key, grep)
    settings = load_cluster_settings(storage)
    schemas = None
    if settings.schema_registry_url is not None and not raw:
        from redbroker.features.schemas.admin.schema_values import SchemaValues

        schemas = SchemaValues(settings)
        schemas.import_formats()
    if output is Format.JSON:
        formatter = build_json_formatter(name, schemas)
    elif format_string is not None:
        formatter = build_text_formatter(name, format_string)
    else:
        formatter = build_text_formatter(name, _build_default_format(keys=keys, headers=headers))
    if sys.stdout.isatty():
        formatter = build_terminal_formatter(formatter, output)
    if schemas is not None:
        formatter, matches = add_schema_decoding(schemas, formatter, matches, output)

    from redbroker.admin.records.reader import RETRY_S, Reader, wait_for_log_ends

    async def consume(cluster: Cluster) -> None:
        topic = await find_topic(cluster, name)
        await cluster.require_readable(name)
        print_note(start_position.future_warning)
        partitions = partition or range(topic.partitions)
        starts = await resolve_position(cluster, topic, start_position, partitions, committed=True)
        ends = None
        if not follow:
            ends = await resolve_position(cluster, topic, end_position, starts, until=True, committed=True)
        reader = Reader(cluster, topic, starts, ends)
        await _print_records(reader, formatter, matches, schemas, count_max=count)
        report_open_transactions(reader)
        if reader.is_done and until is None:  # report records between the high watermark and the log end
            _, unreplicated_count = await wait_for_log_ends(cluster, topic, starts, RETRY_S)
            if unreplicated_count:
                records = format_count(unreplicated_count, "record")
                print(f"{records} after these cannot be read until the replicas have stored them.", file=sys.stderr)

    run_with_cluster(settings, consume)


def _build_default_format(*, keys: bool, headers: bool) -> str:
    """Return the format string to use without the option -f: the key, the headers and the value, separated by tabs."""
    columns = []
    if keys:
        columns.append("%k")
    if headers:
        columns.append("%h")
    columns.append("%s")
    return "\\t".join(columns) + "\\n"


async def _print_records(
    reader: Reader, formatter: Formatter, matches: RecordFilter, schemas: SchemaValues | None, *, count_max: int | None
) -> None:
    """Write the matching records to standard output, until the reader is done or `count_max` are printed."""
    remaining = count_max  # None: no limit
    has_warned = False
    stdout = sys.stdout.buffer
    while remaining != 0 and not reader.is_done:
        for batch in await reader.read_batches():
            records: Iterable[Record] = reader.decode_records(batch)
            if schemas is not None:
                records = list(records)
                registry_problem = await schemas.load(records)
                if registry_problem and not has_warned:
                    warn_of_registry(registry_problem)
                    has_warned = True
            lines = [formatter(batch.partition, record) for record in records if matches(record)]
            if remaining is not None:
                lines = lines[:remaining]
                remaining -= len(lines)
            stdout.writelines(lines)
            await asyncio.sleep(0)  # lets the event loop handle Ctrl-C
        stdout.flush()


def add_schema_decoding(
    schemas: SchemaValues, formatter: Formatter, matches: RecordFilter, output: Format
) -> tuple[Formatter, RecordFilter]:
    """Return a formatter and a filter that first decode keys and values that have a schema.

    For JSON output, only the filter is wrapped. That output must keep the original bytes, so that `produce --json` can
    copy the records.
    """

    def format_decoded(partition: int, record: Record) -> bytes:
        return formatter(partition, schemas.decode_record(record))

    def matches_decoded(record: Record) -> bool:
        return matches(schemas.decode_record(record))

    if output is Format.JSON:
        return formatter, matches_decoded
    return format_decoded, matches_decoded


def warn_of_registry(problem: str) -> None:
    """Warn that records are printed undecoded, because of this problem with the schema registry."""
    print(f"warning: {escape_for_terminal(problem.encode()).decode()} Records are printed as bytes.", file=sys.stderr)


def build_decoded_fields(schemas: SchemaValues, record: Record) -> dict[str, Any]:
    """Return the JSON fields `decoded_key` and `decoded_value`, for those parts of a record that have a schema."""
    import orjson

    fields = {}
    for part in ("key", "value"):
        if decoded := schemas.decode(record, part):
            single_line = decoded.json.translate(None, delete=b"\r\n")
            fields[f"decoded_{part}"] = orjson.Fragment(single_line)  # inserted unparsed: no number is rounded
    return fields


def report_open_transactions(reader: Reader) -> None:
    """Print how many records were not read because of open transactions."""
    if reader.unstable_count:
        print(
            f"{format_count(reader.unstable_count, 'record')} after these cannot be read until open transactions end;"
            " `redbroker transaction list` shows them.",
            file=sys.stderr,
        )


def build_filter(key: str | None, expression: str | None) -> RecordFilter:
    """Return a filter for records that have this key, and match this regular expression in key, value or a header."""
    grep = None if expression is None else Grep(expression)
    key_bytes = None if key is None else key.encode()

    def matches(record: Record) -> bool:
        if key_bytes is not None and record.key != key_bytes:
            return False
        return grep is None or grep(record)

    return matches


def build_text_formatter(topic: str, format_string: str) -> Formatter:
    """Return a formatter for a format string like kcat's. Unknown letters after % or \\ are printed as they are."""
    field_formatters: dict[str, Formatter] = {
        "t": lambda partition, record: topic.encode(),
        "p": lambda partition, record: b"%d" % partition,
        "o": lambda partition, record: b"%d" % record.offset,
        "T": lambda partition, record: b"%d" % record.timestamp,
        "k": lambda partition, record: _or_null(record.key),
        "s": lambda partition, record: _or_null(record.value),
        "h": lambda partition, record: b",".join(
            name.encode() + b"=" + _or_null(value) for name, value in record.headers
        ),
    }
    if format_string == "%s\\n":
        return lambda partition, record: _or_null(record.value) + b"\n"  # the default, three times as fast
    # Each part is a pair (literal, field formatter), of which only one is used. Wrapping literals in formatters, too,
    # would be simpler, but would cost a call for each literal of each record.
    parts: list[tuple[bytes, Formatter | None]] = []
    for part in _split_format(format_string):
        if isinstance(part, bytes):
            parts.append((part, None))
        else:
            parts.append((b"", field_formatters[part]))
    return lambda partition, record: b"".join(
        field(partition, record) if field else literal for literal, field in parts
    )


def _or_null(data: bytes | None) -> bytes:
    return b"NULL" if data is None else data


def build_terminal_formatter(formatter: Formatter, output: Format) -> Formatter:
    """Wrap a formatter so that it escapes the control characters of records, which must not control the terminal.

    Control characters in the format string itself are not escaped, because the user has chosen them.
    """
    if output is Format.JSON:
        return lambda partition, record: escape_json_for_terminal(
            sys.stdout, formatter(partition, record).decode()
        ).encode()

    def format_escaped(partition: int, record: Record) -> bytes:
        key = escape_for_terminal(record.key) if record.key else record.key
        value = escape_for_terminal(record.value) if record.value else record.value
        headers = []
        for name, header_value in record.headers:
            escaped_name = escape_for_terminal(name.encode()).decode()
            escaped_value = escape_for_terminal(header_value) if header_value else header_value
            headers.append((escaped_name, escaped_value))
        return formatter(partition, record._replace(key=key, value=value, headers=headers))

    return format_escaped


def _split_format(format_string: str) -> Iterator[bytes | str]:
    """Yield the parts of a format string: literals as bytes, and each field such as `%k` as its letter, a `str`."""
    escapes = {"\\n": b"\n", "\\t": b"\t", "\\r": b"\r", "\\0": b"\0", "\\\\": b"\\", "%%": b"%"}
    index = 0
    while index < len(format_string):
        pair = format_string[index : index + 2]
        if pair in ("%t", "%p", "%o", "%T", "%k", "%s", "%h"):
            yield pair[1]
            index += 2
        elif pair in escapes:
            yield escapes[pair]
            index += 2
        else:
            yield pair[0].encode()
            index += 1


def build_json_formatter(topic: str, schemas: SchemaValues | None = None) -> Formatter:
    """Return a formatter that makes a line of JSON. Bytes that are not UTF-8 become `{"base64": …}`."""
    import orjson

    def format_as_json(partition: int, record: Record) -> bytes:
        fields = {
            "topic": topic,
            "partition": partition,
            "offset": record.offset,
            "timestamp": record.timestamp,
            "key": to_string_or_base64(record.key),
            "value": to_string_or_base64(record.value),
            "headers": [[name, to_string_or_base64(value)] for name, value in record.headers],
        }
        if schemas is not None:
            fields |= build_decoded_fields(schemas, record)
        return orjson.dumps(fields, option=orjson.OPT_APPEND_NEWLINE)

    return format_as_json
