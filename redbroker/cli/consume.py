"""`redbroker consume`: prints records. It joins no group and commits no offsets."""

from __future__ import annotations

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
from redbroker.base.logs import json_for, text_or_base64
from redbroker.cli.completion import topic_names
from redbroker.cli.grep import Grep
from redbroker.cli.output import for_terminal
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import Format, FormatOption, StorageOption, note, with_cluster
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.operations.records.reader import Reader
    from redbroker.operations.records.schema_values import SchemaValues
    from redbroker.wire.records import Record


Print = Callable[[int, "Record"], bytes]

JOINED = re.compile(r"-(?=.)[FkH]*([np]\d+|o(-?\d+|start|end|@.+))?")
"""Short options in one word, such as `-kH` and `-n1`. Other words that begin with `-` are keys."""


class Command(TyperCommand):
    """`--key` without a value prints the keys, as in earlier versions."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        options = {each for param in self.get_params(ctx) for each in param.opts if each.startswith("-")}
        words = [
            "--keys" if word == "--key" and (after.split("=")[0] in options or JOINED.fullmatch(after)) else word
            for word, after in pairwise([*args, "--keys"])
        ]
        found, _, _ = self.make_parser(ctx).parse_args([*words])
        if not isinstance(found.get("name"), str):  # the topic follows the flag
            words = ["--keys" if word == "--key" else word for word in words]
        return super().parse_args(ctx, words)


def command(
    name: Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=topic_names)],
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
    form: Annotated[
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
    position = Position.parse(offset)
    last = Position.parse(until or "end")
    if follow and until:
        raise UsageError("--until stops at a position and --follow never stops: choose one of them")
    wanted = record_filter(key, grep)
    settings = cluster_settings(storage)
    schemas = None
    if settings.schema_registry_url is not None and not raw:
        from redbroker.operations.records.schema_values import SchemaValues

        schemas = SchemaValues(settings)
    if output is Format.JSON:
        printer: Print = json_printer(name, schemas)
    else:
        columns = [*(["%k"] if keys else []), *(["%h"] if headers else []), "%s"]
        printer = text_printer(name, form if form is not None else "\\t".join(columns) + "\\n")
    if sys.stdout.isatty():
        printer = terminal_printer(printer, output)
    if schemas is not None:
        printer, wanted = with_schemas(schemas, printer, wanted, output)

    from redbroker.operations.records.reader import RETRY_S, Reader, wait_for_log_ends

    async def work(cluster: Cluster) -> None:
        topic = await find_topic(cluster, name)
        await cluster.require_readable(name)
        note(position.future_warning)
        starts = await resolve_position(cluster, topic, position, partition or range(topic.partitions), committed=True)
        ends = None if follow else await resolve_position(cluster, topic, last, starts, until=True, committed=True)
        reader = Reader(cluster, topic, starts, ends)
        left = count
        warned = False
        out = sys.stdout.buffer
        while left != 0 and not reader.is_done:
            for found in await reader.read_batches():
                records: Iterable[Record] = reader.decode_records(found)
                if schemas is not None:
                    records = list(records)
                    if (problem := await schemas.load(records)) and not warned:
                        warn_of_registry(problem)
                        warned = True
                lines = [printer(found.partition, record) for record in records if wanted(record)][:left]
                left = None if left is None else left - len(lines)
                out.writelines(lines)
                await asyncio.sleep(0)
            out.flush()
        report_open_transactions(reader)
        if reader.is_done and until is None:
            _, hidden = await wait_for_log_ends(cluster, topic, starts, RETRY_S)
            if hidden:
                sentence = (
                    f"{counted(hidden, 'record')} after these cannot be read until the replicas have stored them."
                )
                print(sentence, file=sys.stderr)

    with_cluster(settings, work)


def with_schemas(
    schemas: SchemaValues, printer: Print, wanted: Callable[[Record], bool], output: Format
) -> tuple[Print, Callable[[Record], bool]]:
    """The same printer and filter for decoded records. JSON keeps the bytes, so that `produce --json` can copy them."""

    def printed(index: int, record: Record) -> bytes:
        return printer(index, schemas.decode_record(record))

    return printer if output is Format.JSON else printed, lambda record: wanted(schemas.decode_record(record))


def warn_of_registry(problem: str) -> None:
    """Print why records are not decoded."""
    print(f"warning: {for_terminal(problem.encode()).decode()} Records are printed as bytes.", file=sys.stderr)


def decoded_fields(schemas: SchemaValues, record: Record) -> dict[str, Any]:
    """`decoded_key` and `decoded_value` for a JSON object, if these have a schema. Numbers keep their digits."""
    import orjson

    parts = {f"decoded_{part}": schemas.decode(record, part) for part in ("key", "value")}
    return {name: orjson.Fragment(each.json.translate(None, b"\r\n")) for name, each in parts.items() if each}


def report_open_transactions(reader: Reader) -> None:
    """Print how many records were not read because of open transactions."""
    if reader.unstable_count:
        print(
            f"{counted(reader.unstable_count, 'record')} after these cannot be read until open transactions end;"
            " `redbroker transaction list` shows them.",
            file=sys.stderr,
        )


def record_filter(key: str | None, grep: str | None) -> Callable[[Record], bool]:
    """A filter for records that have this key, and match this regular expression in key, value or a header."""
    found = Grep(grep) if grep is not None else None
    key_bytes = None if key is None else key.encode()

    def wanted(record: Record) -> bool:
        return (key_bytes is None or record.key == key_bytes) and (found is None or found(record))

    return wanted


def text_printer(topic: str, form: str) -> Print:
    """A printer for a format string like kcat's. Unknown letters after % or \\ are printed as they are."""
    values: dict[str, Print] = {
        "t": lambda index, record: topic.encode(),
        "p": lambda index, record: b"%d" % index,
        "o": lambda index, record: b"%d" % record.offset,
        "T": lambda index, record: b"%d" % record.timestamp,
        "k": lambda index, record: _shown(record.key),
        "s": lambda index, record: _shown(record.value),
        "h": lambda index, record: b",".join(name.encode() + b"=" + _shown(value) for name, value in record.headers),
    }
    if form == "%s\\n":
        return lambda index, record: _shown(record.value) + b"\n"  # the default, three times as fast
    parts = [(part, None) if isinstance(part, bytes) else (b"", values[part]) for part in _parts(form)]
    return lambda index, record: b"".join(value(index, record) if value else part for part, value in parts)


def _shown(data: bytes | None) -> bytes:
    return b"NULL" if data is None else data


def terminal_printer(printer: Print, output: Format) -> Print:
    """The same printer for a terminal: data must not control it. The format is the user's own, and may."""
    if output is Format.JSON:
        return lambda index, record: json_for(sys.stdout, printer(index, record).decode()).encode()

    def printed(index: int, record: Record) -> bytes:
        key, value = (part and for_terminal(part) for part in (record.key, record.value))
        headers = [(for_terminal(name.encode()).decode(), part and for_terminal(part)) for name, part in record.headers]
        return printer(index, record._replace(key=key, value=value, headers=headers))

    return printed


def _parts(form: str) -> Iterator[bytes | str]:
    """The format string as literal bytes, and single letters for values."""
    escapes = {"n": b"\n", "t": b"\t", "r": b"\r", "0": b"\0", "\\": b"\\"}
    at = 0
    while at < len(form):
        pair = form[at : at + 2]
        if pair[0] == "%" and pair[1:] in tuple("tpoTksh"):
            yield pair[1]
        elif pair == "%%":
            yield b"%"
        elif pair[0] == "\\" and pair[1:] in escapes:
            yield escapes[pair[1]]
        else:
            yield pair[0].encode()
            at -= 1
        at += 2


def json_printer(topic: str, schemas: SchemaValues | None = None) -> Print:
    """A printer of one JSON object per line. Bytes that are not UTF-8 become `{"base64": …}`."""
    import orjson

    def printed(index: int, record: Record) -> bytes:
        return orjson.dumps(
            {
                "topic": topic,
                "partition": index,
                "offset": record.offset,
                "timestamp": record.timestamp,
                "key": text_or_base64(record.key),
                "value": text_or_base64(record.value),
                "headers": [[name, text_or_base64(value)] for name, value in record.headers],
                **({} if schemas is None else decoded_fields(schemas, record)),
            },
            option=orjson.OPT_APPEND_NEWLINE,
        )

    return printed
