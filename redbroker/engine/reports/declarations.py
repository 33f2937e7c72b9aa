"""The types that apps send and read, for `redbroker check`: three parts of `engine.activity`.

    declarations   the `Manifest` of each version of a service, and when a process has last stored it
    shapes         each shape by its hash, so once for each version of a type
    senders        that a service has sent to a topic

`app/hosting/declarer.py` stores them. docs/internals/decisions/0056-declarations.md says which of them count.
"""

import hashlib
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, get_args

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.member_label import shorten_name

if TYPE_CHECKING:
    from redbroker.engine.reports.activity import Activity

Role = Literal["send", "read"]
PartKind = Literal["key", "raw_key", "custom_key", "windowed_key", "reply", "raw_reply", "answer"]
"""A raw part has no type: a key is any bytes, and a reply any JSON. A custom key has a serializer or a schema."""
KEY_KINDS = ("key", "raw_key", "custom_key", "windowed_key")
REPLY_KINDS = ("reply", "raw_reply")
MANIFEST_BYTES_MAX = 256 << 10
STORED_SHAPE_BYTES_MAX = 64 << 10
SHAPES_AT_ONCE = 8
SENT_TOPICS_MAX = 200
HASH_CHARACTERS = 24


class EntryPart(NamedTuple):
    """A `Part` of a declaration. `shape` is the hash of its shape, or empty if it has none."""

    kind: PartKind
    name: str
    shape: str
    names: tuple[str, ...]
    address: str


class Entry(NamedTuple):
    """A `Declaration` of an app. `shape` is the hash of its shape, or empty if there is a `reason`."""

    role: Role
    topic: str
    group: str
    name: str
    shape: str
    reason: str = ""
    tag_field: str = ""
    tags: tuple[str, ...] = ()
    is_queue: bool = False
    evidence: str = ""
    inbox_ms: int = 0
    parts: tuple[EntryPart, ...] = ()

    def list_shapes(self) -> list[str]:
        """Return the hashes of its own shape, and of those of its parts."""
        return [shape for shape in (self.shape, *(part.shape for part in self.parts)) if shape]


class Manifest(NamedTuple):
    """What a process reads, and what it could send. Processes with the same entries have the same `version`."""

    service: str
    version: str
    entries: tuple[Entry, ...]

    def reads(self, topic: str) -> bool:
        """Return whether one of its groups reads this topic."""
        return any(entry.role == "read" and entry.topic == topic for entry in self.entries)


class SeenManifest(NamedTuple):
    """A manifest, when it was last stored, and for which user. `owner` is in the form of the stored names."""

    time_ms: int
    owner: str
    manifest: Manifest


class Send(NamedTuple):
    """A version of a service had sent to a topic by `time_ms`. `also_reads`: that version reads the topic, too."""

    time_ms: int
    service: str
    topic: str
    version: str
    also_reads: bool


def compute_hash(data: bytes) -> str:
    """Return the name under which a shape is stored, or a version."""
    return hashlib.sha256(data).hexdigest()[:HASH_CHARACTERS]


def build_manifest(service: str, entries: Sequence[Entry]) -> Manifest:
    """Return the list of the types that a service sends and reads, with a hash of it as its version.

    If the entries of one topic and group do not fit into `MANIFEST_BYTES_MAX`, all of them are left out.
    """
    parts: dict[tuple[str, str], list[Entry]] = {}
    for entry in sorted(entries):
        parts.setdefault((entry.topic, entry.group), []).append(entry)
    kept_entries = []
    free_bytes = MANIFEST_BYTES_MAX - 4_096  # the rest is for the service and the version
    for part in parts.values():
        size = len(orjson.dumps(part, default=tuple))
        if size <= free_bytes:
            free_bytes -= size
            kept_entries += part
    manifest = Manifest(shorten_name(service), "", tuple(kept_entries))
    return manifest._replace(version=compute_hash(encode_manifest(manifest)))


def encode_manifest(manifest: Manifest) -> bytes:
    """Return a manifest as JSON."""
    return orjson.dumps(manifest._asdict(), default=tuple)


def decode_manifest(text: bytes) -> Manifest | None:
    """Return a manifest, or None if it is malformed. A later version may add keys, and items to each entry."""
    match _parse_json(text):
        case {"service": str(service), "version": str(version), "entries": list(rows)} if service:
            entries = [entry for entry in map(_decode_entry, rows) if entry is not None]
            if len(entries) == len(rows) and len(version) == HASH_CHARACTERS:
                return Manifest(shorten_name(service), version, tuple(entries))
    return None


def _decode_entry(row: Any) -> Entry | None:
    """Return an entry of a manifest, or None if it is malformed. One that reads has a group, and no other has."""
    match row:
        case [
            "send" | "read" as role,
            topic,
            group,
            name,
            shape,
            reason,
            field,
            list(tags),
            bool(is_queue),
            how,
            *rest,
        ]:
            has_strings = all(isinstance(text, str) for text in (topic, group, name, shape, reason, field, how, *tags))
            if has_strings and bool(group) == (role == "read"):
                inbox_ms = rest[0] if rest and isinstance(rest[0], int) else 0  # 0.12.0 does not store it
                entry = Entry(role, topic, group, name, shape, reason, field, tuple(tags), is_queue, how, inbox_ms)
                part_rows = rest[1] if len(rest) > 1 and isinstance(rest[1], list) else []  # nor these
                return entry._replace(parts=tuple(filter(None, map(_decode_part, part_rows))))
    return None


def _decode_part(row: Any) -> EntryPart | None:
    """Return a part of an entry, or None if it is malformed, or has a kind that only a later version knows."""
    match row:
        case [kind, str(name), str(shape), list(names), str(address), *_] if kind in get_args(PartKind):
            return EntryPart(kind, name, shape, tuple(map(str, names)), address)
    return None


def _parse_json(text: bytes) -> Any:
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        return None


async def store_declarations(
    activity: Activity, manifest: Manifest, sent_topics: Sequence[str], shapes: Sequence[bytes], owner: str = ""
) -> list[str]:
    """Store which types an app sends and reads (`manifest`), and the topics that it has really sent to.

    The manifest names the structure of each type, its shape, only by a hash. Return the hashes whose shapes are not
    stored yet, so that the caller passes those in a later call. Shapes that the manifest does not name are ignored.

    `owner` is the user of the Kafka port, if it came that way. Raises KafkaError, also if something exceeds its limit.
    """
    text = encode_manifest(manifest)
    has_too_many = len(shapes) > SHAPES_AT_ONCE or len(sent_topics) > SENT_TOPICS_MAX
    if has_too_many or len(text) > MANIFEST_BYTES_MAX or any(len(shape) > STORED_SHAPE_BYTES_MAX for shape in shapes):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The declarations are too large.")
    hashes = {shape for entry in manifest.entries for shape in entry.list_shapes()}
    for shape in shapes:
        if compute_hash(shape) in hashes:
            await activity.store_cluster_report("shapes", owner, compute_hash(shape), shape)
    await activity.store_cluster_report("declarations", owner, manifest.version, text)
    for topic in sent_topics:
        also_reads = manifest.reads(topic)
        name = compute_hash(orjson.dumps([manifest.service, topic, also_reads]))
        send = orjson.dumps([manifest.service, topic, manifest.version, also_reads])
        await activity.store_cluster_report("senders", owner, name, send)
    return await activity.list_missing_reports("shapes", owner, sorted(hashes))


async def load_manifests(activity: Activity) -> list[SeenManifest]:
    """Load all manifests, the newest first. Raises KafkaError."""
    manifests = []
    for field, stored in (await activity.read_cluster_reports("declarations")).items():
        manifest = decode_manifest(stored.text)
        if manifest is not None:
            manifests.append(SeenManifest(stored.time_ms, field.partition(" ")[0], manifest))
    return manifests


async def load_sends(activity: Activity) -> list[Send]:
    """Load which services have sent to which topics. Raises KafkaError."""
    sends = []
    for stored in (await activity.read_cluster_reports("senders")).values():
        match _parse_json(stored.text):
            case [str(service), str(topic), str(version), bool(also_reads), *_]:
                sends.append(Send(stored.time_ms, service, topic, version, also_reads))
    return sends


async def load_shapes(activity: Activity, keys: Collection[tuple[str, str]]) -> dict[tuple[str, str], bytes]:
    """Load shapes by the `owner` of a `SeenManifest` and their hash. Missing ones are left out. Raises KafkaError."""
    keys_by_field = {f"{owner} {shape_hash}": (owner, shape_hash) for owner, shape_hash in keys}
    stored_shapes = await activity.read_cluster_reports("shapes", list(keys_by_field))
    return {keys_by_field[field]: stored.text for field, stored in stored_shapes.items()}
