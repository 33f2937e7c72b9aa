"""The newest records of a topic. They show what is sent by those who have declared nothing, such as short scripts."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.records.reader import Reader, to_consumer_record
from redbroker.app.checking.backlog import START
from redbroker.app.shapes.shape import Field, Node, Shape
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.app.declarations.listing import Declaration
    from redbroker.client.types import ConsumerRecord

RECORDS_PER_PARTITION = 100
SAMPLE_BYTES_MAX = 32 << 20
DELETED = "the records that would show it are deleted"
TOO_OLD = "the newest records do not show it"


class Sent(NamedTuple):
    """A record, and its value as JSON. That is None if it is not JSON."""

    record: ConsumerRecord
    value: Any

    def is_of(self, declaration: Declaration) -> bool:
        """Return whether a declaration is for this type of event or job function."""
        if not declaration.tags:
            return True
        return isinstance(self.value, dict) and str(self.value.get(declaration.tag_field)) in declaration.tags

    def get_content(self, declaration: Declaration) -> Any:
        """Return the part of the value that the shape of a declaration describes."""
        is_call = declaration.is_queue and declaration.tag_field == "function"
        return self.value.get("arguments") if is_call else self.value


@dataclass
class Sample:
    """The newest records of a topic, the newest first. `gap` says why others are missing. Empty if there are none."""

    records: list[Sent] = field(default_factory=list)
    gap: str = ""
    _indexes_by_field: dict[str, dict[str, list[int]]] = field(default_factory=dict, init=False, compare=False)
    """For each field that has been searched for tags, the indexes in `records` for each of its values."""

    def select(self, declaration: Declaration) -> list[Sent]:
        """Return the records of a type of event or job function. `records` must not change afterwards."""
        if not declaration.tags:
            return self.records
        tag_field = declaration.tag_field
        if tag_field not in self._indexes_by_field:
            self._indexes_by_field[tag_field] = self._index_by_tag(tag_field)
        indexes_by_tag = self._indexes_by_field[tag_field]
        indexes = {index for tag in declaration.tags for index in indexes_by_tag.get(tag, ())}
        return [self.records[index] for index in sorted(indexes)]

    def _index_by_tag(self, tag_field: str) -> dict[str, list[int]]:
        indexes_by_tag: dict[str, list[int]] = {}
        for index, sent in enumerate(self.records):
            if isinstance(sent.value, dict):
                indexes_by_tag.setdefault(str(sent.value.get(tag_field)), []).append(index)
        return indexes_by_tag


class Match(NamedTuple):
    """A field of a shape, with its dotted path in a value, and whether the value has it."""

    path: str
    field: Field
    is_present: bool


async def load_sample(cluster: Cluster, names: Sequence[str]) -> Sample:
    """Read the newest records of a topic, or of all topics of a queue."""
    sample = Sample()
    try:
        for name in names:
            await _add_newest(cluster, name, sample)
    except KafkaError as error:
        return Sample(gap=f"the records cannot be read: {error.message}")
    sample.records.sort(key=lambda sent: (sent.record.timestamp_ms, sent.record.offset), reverse=True)
    return sample


async def _add_newest(cluster: Cluster, name: str, sample: Sample) -> None:
    """Add the last records of each partition to `sample`. If any are left out, set its `gap` to the reason."""
    topic = await cluster.find_topic(name)
    if topic is None:
        return
    partitions = range(topic.partitions)
    starts = await resolve_position(cluster, topic, Position("last", RECORDS_PER_PARTITION), partitions, committed=True)
    ends = await resolve_position(cluster, topic, Position("end"), partitions)
    if any(starts.values()):  # a partition has had earlier records
        log_starts = await resolve_position(cluster, topic, START, partitions)
        sample.gap = DELETED if starts == log_starts else TOO_OLD
    reader = Reader(cluster, topic, starts, ends)
    read_bytes = 0
    while not reader.is_done and read_bytes < SAMPLE_BYTES_MAX:
        for partition, record in await reader.read_records():
            if record.value is not None:
                read_bytes += len(record.value)
                sample.records.append(Sent(to_consumer_record(name, partition, record), _parse(record.value)))
    if reader.unstable_count or not reader.is_done:
        sample.gap = TOO_OLD


def _parse(value: bytes) -> Any:
    try:
        return orjson.loads(value)
    except ValueError:
        return None


def match_fields(shape: Shape, value: Any) -> Iterator[Match]:
    """Walk a JSON value along a shape, and yield each field of the shape, with whether the value has it.

    The fields of a nested class are yielded only where the value has an object for it. All members of a union are
    tried.
    """
    waiting = [(0, value, "")]
    visited = set()
    while waiting:
        index, part, prefix = waiting.pop()
        if (index, id(part)) in visited:
            continue
        visited.add((index, id(part)))
        node = shape.nodes[index]
        if node.kind == "record" and isinstance(part, dict):
            for member in node.fields:
                key = next((key for key in member.keys if key in part), member.keys[0])
                yield Match(prefix + key, member, is_present=key in part)
                waiting.append((member.node, part.get(key), f"{prefix}{key}."))
        else:
            waiting += [(child, item, prefix) for child, item in _pair_children(node, part)]


def _pair_children(node: Node, value: Any) -> list[tuple[int, Any]]:
    """Return the parts of a JSON value, each after the index of the child node that describes it."""
    if node.kind in ("union", "checked", "converted"):
        return [(child, value) for child in node.children]
    if node.kind in ("list", "set") and isinstance(value, list):
        return [(node.children[0], item) for item in value]
    if node.kind == "tuple" and isinstance(value, list):
        return list(zip(node.children, value, strict=False))
    if node.kind == "dict" and isinstance(value, dict):
        return [(node.children[1], item) for item in value.values()]
    return []


def keep_sent_fields(shape: Shape, values: Sequence[Any]) -> Shape:
    """Return a reader's shape with only the fields that one of these values has: what their sender has written."""
    sent_ids = {id(match.field) for value in values for match in match_fields(shape, value) if match.is_present}
    nodes = []
    for node in shape.nodes:
        fields = [replace(member, keys=member.keys[:1]) for member in node.fields if id(member) in sent_ids]
        nodes.append(replace(node, fields=tuple(fields)))
    return Shape(tuple(nodes))
