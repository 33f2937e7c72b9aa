"""Finds the format in which the readers of a dead letter's topic expect a value.

No topic declares its format, and the dead letter may be dead because its own value is broken. So the newest records of
the topic count, too, and so does the error.
"""

import contextlib
import re
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple

from pydantic_core import from_json

from redbroker.admin.dead_letters.letters import DeadLetter, resolve_newest_span
from redbroker.admin.records.reader import Reader
from redbroker.base.errors import KafkaError
from redbroker.base.text_files import CONTROL_BYTES
from redbroker.base.value_limits import check_json
from redbroker.features.schemas.admin.schema_values import SchemaFrame, SchemaValues
from redbroker.wire.schema_ids import DataWithHeaderId, read_id_prefix

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.wire.records import Record

ID_HEADER = "__value_schema_id"
SAMPLE_RECORDS = 30
SAMPLE_BYTES = 2 << 20
JSON_START = re.compile(rb'\s*(\{|\[\s*[{"])')
"""How JSON begins, also if it is broken. A line of a log can begin with `[`, too."""
DECODING_ERROR = re.compile(r"[\w.]*(Deserializ|Serializ|Decode|JsonParse)\w*(?!.*The key of)", re.DOTALL)
JSON_ERROR = re.compile(r"JSON|Json|at line \d+ column \d+")
SCHEMA_ERROR = re.compile(r"magic byte|its (Avro )?schema")

Kind = Literal["json", "text", "binary", "schema"]


class ValueFormat(NamedTuple):
    """The format that a corrected value must have."""

    kind: Kind
    frame: SchemaFrame | None = None
    """The schema, if `kind` is `schema`."""
    may_have_schema: bool = False
    """Whether the values seem to have a schema that could not be loaded."""
    original_kind: Kind | None = None
    """`text` or `binary`, if a reader has decoded such an original. Then a correction may be like it, too."""

    def choose_for(self, correction: bytes) -> ValueFormat:
        """Return the format against which a correction is checked: that of the original if it has it, or this one."""
        if self.original_kind and self.original_kind == _classify(correction, counts_scalars=False):
            return ValueFormat(self.original_kind)
        return self


async def find_value_format(
    cluster: Cluster,
    schemas: SchemaValues,
    dead_letter: DeadLetter,
    may_read: Callable[[str], bool],
    within_s: float | None = None,
) -> ValueFormat:
    """Return the format of a dead letter's value, or if that is broken, the format that it should have had.

    `within_s` limits each wait for the schema registry.
    """
    cause = dead_letter.get_failure_header("cause")
    decoding_error = cause if DECODING_ERROR.match(cause) else ""
    value_format = await _find_topic_format(cluster, schemas, dead_letter, decoding_error, may_read, within_s)
    if decoding_error or _has_schema_id(dead_letter.record) or value_format.kind == "binary":
        return value_format
    original_kind = _classify(dead_letter.record.value, counts_scalars=False)
    if original_kind in ("json", value_format.kind):
        return value_format
    return value_format._replace(original_kind=original_kind)


async def _find_topic_format(
    cluster: Cluster,
    schemas: SchemaValues,
    dead_letter: DeadLetter,
    decoding_error: str,
    may_read: Callable[[str], bool],
    within_s: float | None,
) -> ValueFormat:
    """Return the format that most values of the dead letter's topic have, or that the error asks for."""
    original = dead_letter.record
    topic_name = dead_letter.history.topic
    others = await _read_other_records(cluster, dead_letter) if may_read(topic_name) else []
    registry_problem = await schemas.load([original, *others], within_s)

    header = bytes(dict(original.headers).get(ID_HEADER) or b"")
    header_id = read_id_prefix(DataWithHeaderId(header))
    if header_id and schemas.is_on and not registry_problem:  # the correction keeps this header
        return ValueFormat("schema", SchemaFrame(header_id, header[len(header_id) :], is_in_header=True))
    own_frame = schemas.find_frame(original)
    if own_frame and not decoding_error:
        return ValueFormat("schema", own_frame)
    own_kind = "schema" if own_frame else _classify(original.value, counts_scalars=bool(decoding_error))

    frames = Counter[SchemaFrame]()
    votes = Counter[Kind]()
    if own_kind and not decoding_error:
        votes[own_kind] += 1  # it comes first, so it wins a tie
    for record in others:
        frame = schemas.find_frame(record)
        if frame and (inline_frame := frame.move_into_value()):
            frames[inline_frame] += 1
            votes["schema"] += 1
        elif kind := _classify(record.value, counts_scalars=bool(decoding_error)):
            votes[kind] += 1
    kind = votes.most_common(1)[0][0] if votes else own_kind
    if kind == "schema" and own_kind == "json" and not decoding_error:  # its reader has decoded plain JSON
        return ValueFormat("json")

    has_id = any(_has_schema_id(record) for record in [original, *others])
    lacks_schema = bool(SCHEMA_ERROR.search(decoding_error))
    if kind == "schema" or lacks_schema or (kind == "binary" and has_id):
        if frames:
            return ValueFormat("schema", own_frame if own_frame in frames else frames.most_common(1)[0][0])
        topic_frame = None if registry_problem else await schemas.fetch_topic_frame(topic_name, own_frame, within_s)
        if frame := topic_frame or own_frame:
            return ValueFormat("schema", frame)
        return ValueFormat("binary", may_have_schema=True)
    if JSON_ERROR.search(decoding_error):
        return ValueFormat("json")
    if not votes and "utf-8" in decoding_error.lower():
        return ValueFormat("text")
    return ValueFormat(kind or "text")


def is_text(data: bytes) -> bool:
    """Return whether bytes are UTF-8 without control characters."""
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return not CONTROL_BYTES.search(data)


def find_json_error(data: bytes) -> str:
    """Return why an app cannot decode bytes as JSON, with line and column, or an empty string if it can."""
    try:
        from_json(check_json(data))
    except ValueError as error:
        return str(error)
    return ""


def _classify(value: bytes | None, *, counts_scalars: bool) -> Kind | None:
    """Return what a value without a schema is. None if it proves nothing: it is empty, or seems to be broken JSON.

    A value such as `20` can be text. With `counts_scalars`, it is JSON.
    """
    if not value:
        return None
    data = bytes(value)
    if not is_text(data):
        return "binary"
    if find_json_error(data):
        return None if JSON_START.match(data) else "text"
    return "json" if counts_scalars or data.lstrip()[:1] in b"{[" else "text"


def _has_schema_id(record: Record) -> bool:
    """Return whether a value seems to have a schema id. A small number in eight bytes would have the id 0."""
    prefix = read_id_prefix(bytes(record.value or b""))
    return any(prefix) or any(name == ID_HEADER for name, _ in record.headers)


async def _read_other_records(cluster: Cluster, dead_letter: DeadLetter) -> list[Record]:
    """Return some of the newest records of a dead letter's topic that have another value."""
    records: list[Record] = []
    read_bytes = 0
    with contextlib.suppress(KafkaError):
        topic = await cluster.find_topic(dead_letter.history.topic)
        if topic is None:
            return []
        reader = Reader(cluster, topic, *await resolve_newest_span(cluster, topic, SAMPLE_RECORDS))
        while not reader.is_done:
            for batch in await reader.read_batches():
                for record in reader.decode_records(batch):
                    read_bytes += len(record.value or b"")
                    if record.value and record.value != dead_letter.record.value:
                        records.append(record)
                    if len(records) >= SAMPLE_RECORDS or read_bytes > SAMPLE_BYTES:
                        return records
    return records
