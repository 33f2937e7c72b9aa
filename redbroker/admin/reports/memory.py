"""The report about what fills the memory of Redis.

The keys of partitions and stores are known, so they are measured directly. Nothing lists the other keys, so SCAN reads
a sample of them.
"""

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from redbroker.admin.applications import load_descriptions
from redbroker.admin.reports.delayed_events import may_have_delayed_events
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.health.memory import AT_ONCE, FEW_SAMPLES, SAMPLES, measure_keys, measure_partition
from redbroker.engine.keys import MetaKeys, PartitionKeys, copies_key
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.storage import parse_info
from redbroker.security.acls import CLUSTER_NAME
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine

SCANNED_MAX = 20_000
"""About so many keys of all masters are the sample."""
PAGE_KEYS = 250
FULLY_SAMPLED_PARTITIONS_MAX = 1_000
"""With more partitions than this, each is measured with fewer samples."""
KINDS = {
    "records": ("records", "Tiered storage moves older records to a bucket."),
    "jobs": ("jobs", "Finished jobs stay for keep=, a day by default: lower it. If many wait, start more processes."),
    "delayed": ("delayed jobs", "They stay until they have run. Send ids instead of large arguments."),
    "delayed_events": ("delayed events", "They stay until their time. Send ids instead of large values."),
    "results": ("results of jobs", "They expire. Return smaller values, or use a shorter result=."),
    "state": ("state of streams", "It grows with keys and open windows. Store smaller values."),
    "groups": ("groups", "The offsets of unused groups expire, except those of handlers and streams."),
    "transactions": ("transactions", "Unused transactional ids expire."),
    "cluster": ("metadata and audit log", "They have limits."),
    "other": ("other keys", "They belong to other programs, or to another key_prefix. See `redis-cli --memkeys`."),
    "redis": ("Redis itself", "Its tables of keys, and buffers for clients and replicas."),
    "unknown": ("not assigned", "Rounding of the allocator, other databases, and keys that were not measured."),
}
"""The name of each kind for people, and advice. No advice may lose records, jobs or state."""
KINDS_NAMED_BY_TOPIC = ("records", "jobs", "delayed", "delayed_events")
"""Parts of these kinds have the name of a topic. The others have that of a group, or none."""


class MemoryRow(TypedDict):
    """The memory of a topic, queue, group or store. Without a name, it is that of all others of its kind."""

    kind: str
    """A key of `KINDS`."""
    name: str | None
    memory_bytes: int
    estimated: bool
    store: str | None


class MemoryReport(TypedDict):
    """What fills the memory of all masters. The parts add up to `used_bytes`, and the largest one is first.

    Without the permission to describe the cluster, `used_bytes` and `max_bytes` are None, and all parts have names.
    """

    used_bytes: int | None
    max_bytes: int | None
    notes: list[str]
    """Sentences about what was not measured, or only estimated."""
    parts: list[MemoryRow]


class Part(NamedTuple):
    """A measurement that becomes a `MemoryRow`, or is added to one. An estimate can have fractions of bytes."""

    kind: str
    name: str | None
    memory_bytes: float
    estimated: bool = False
    store: str | None = None


async def measure_memory(engine: Engine, extensions: ReportExtensions, request: ReportRequest) -> MemoryReport:
    """Measure what fills the memory of Redis, as far as the reader may see it.

    Raises `KafkaError` if Redis refuses MEMORY USAGE.
    """
    sees_cluster = request.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)
    await _require_memory_usage(engine)
    notes: list[str] = []
    parts = await _measure_partitions(engine, request, sees_cluster=sees_cluster)
    parts += await _measure_applications(engine, extensions, request, notes, sees_cluster=sees_cluster)
    # Parts without a name are only shown to users who may describe the cluster. Of the sampled keys, only job results
    # and groups have the name of a queue or group.
    sampled_kinds = KINDS if sees_cluster else ("results", "groups")
    parts += await sample_unlisted_keys(engine, sampled_kinds, SCANNED_MAX, notes)
    parts = _merge_visible_parts(parts, request, sees_cluster=sees_cluster)

    used_bytes = None
    max_bytes = None
    if sees_cluster:
        replies = await asyncio.gather(*engine.storage.each_master("INFO", "memory").values())
        infos = [parse_info(reply) for reply in replies]
        used_bytes = _sum_field(infos, "used_memory")
        max_bytes = _sum_field(infos, "maxmemory") or None  # 0 means that there is no limit
        parts = _fit_to_used_memory(parts, used_bytes, _sum_field(infos, "used_memory_overhead"))

    redacted_notes = [request.redact_error(note) for note in notes]
    parts.sort(key=lambda part: -part.memory_bytes)
    return {
        "used_bytes": used_bytes,
        "max_bytes": max_bytes,
        "notes": list(dict.fromkeys(redacted_notes)),
        "parts": [_build_row(part) for part in parts if part.memory_bytes],
    }


async def _require_memory_usage(engine: Engine) -> None:
    """Raise `KafkaError` if Redis refuses the command MEMORY USAGE, as some providers do."""
    # The key need not exist: this only tries the command.
    any_key = MetaKeys(engine.settings.key_prefix).cluster
    try:
        await measure_keys(engine.storage, [any_key])
    except KafkaError as error:
        raise KafkaError(error.code, f"Memory cannot be measured without MEMORY USAGE. {error.message}") from None


def _sum_field(infos: Iterable[Mapping[str, str]], field: str) -> int:
    """Add up a field of the INFO replies of several masters."""
    return sum(int(info.get(field, 0)) for info in infos)


def _sum_bytes(parts: Iterable[Part]) -> float:
    return sum(part.memory_bytes for part in parts)


def _build_row(part: Part) -> MemoryRow:
    return {
        "kind": part.kind,
        "name": part.name,
        "memory_bytes": int(part.memory_bytes),
        "estimated": part.estimated,
        "store": part.store,
    }


def _merge_visible_parts(parts: Iterable[Part], request: ReportRequest, *, sees_cluster: bool) -> list[Part]:
    """Add up the parts with the same kind, name and store, in whole bytes.

    A part loses its name if the reader may not see that topic or group. Parts without a name are left out unless the
    reader may describe the cluster.
    """
    merged: dict[tuple[str, str | None, str | None], Part] = {}
    for part in parts:
        is_visible = request.sees_topic if part.kind in KINDS_NAMED_BY_TOPIC else request.sees_group
        if part.name is not None and not is_visible(part.name):
            part = part._replace(name=None, store=None)
        is_hidden = part.name is None and not sees_cluster
        if not part.memory_bytes or is_hidden:
            continue
        key = (part.kind, part.name, part.store)
        memory_bytes: float = round(part.memory_bytes)
        estimated = part.estimated
        if earlier := merged.get(key):
            memory_bytes += earlier.memory_bytes
            estimated = earlier.estimated or estimated
        merged[key] = part._replace(memory_bytes=memory_bytes, estimated=estimated)
    return list(merged.values())


def _fit_to_used_memory(parts: list[Part], used_bytes: int, overhead_bytes: int) -> list[Part]:
    """Return parts that add up to the memory that Redis uses.

    What is not in the measured keys becomes two more parts: the overhead of Redis itself, and the rest. If the keys
    seem to need more than Redis uses, they are scaled down first.
    """
    if _sum_bytes(parts) > used_bytes:
        parts = _scale_down(parts, used_bytes - overhead_bytes)
    rest_bytes = used_bytes - _sum_bytes(parts)
    redis_bytes = min(rest_bytes, overhead_bytes)
    has_estimates = any(part.estimated for part in parts)
    return [
        *parts,
        Part("redis", name=None, memory_bytes=redis_bytes, estimated=redis_bytes < overhead_bytes),
        Part("unknown", name=None, memory_bytes=rest_bytes - redis_bytes, estimated=has_estimates),
    ]


def _scale_down(parts: list[Part], bytes_max: int) -> list[Part]:
    """Return the parts with their sizes scaled down, so that they add up to at most `bytes_max`.

    Only the estimated parts are scaled, unless the exactly measured ones alone exceed `bytes_max`.
    """
    exact_parts = [part for part in parts if not part.estimated]
    parts_to_scale = [part for part in parts if part.estimated]
    if _sum_bytes(exact_parts) > bytes_max:  # keys were deleted meanwhile
        exact_parts = []
        parts_to_scale = parts
    free_bytes = max(0, bytes_max - _sum_bytes(exact_parts))
    factor = free_bytes / _sum_bytes(parts_to_scale)
    scaled_parts = [
        part._replace(memory_bytes=int(part.memory_bytes * factor), estimated=True) for part in parts_to_scale
    ]
    return exact_parts + scaled_parts


async def _measure_applications(
    engine: Engine, extensions: ReportExtensions, request: ReportRequest, notes: list[str], *, sees_cluster: bool
) -> list[Part]:
    """Return a part for each store of each stream application. Append to `notes` if one cannot be measured.

    Hidden applications are only measured if the reader may describe the cluster.
    """
    parts = []
    for name, description in (await load_descriptions(engine)).items():
        if not (sees_cluster or request.sees_group(name)):
            continue
        try:
            application = extensions.parse_application(engine, name, description)
            rows = await application.measure_stores()
        except KafkaError as error:
            reason = error.message if request.sees_group(name) else ""
            notes.append(f"Some state of streams is not measured. {reason}")
        else:
            parts += [Part("state", name, row["memory_bytes"], row["estimated"], row["store"]) for row in rows]
    return parts


async def _measure_partitions(engine: Engine, request: ReportRequest, *, sees_cluster: bool) -> list[Part]:
    """Return two parts for each partition: its records or jobs, and its delayed events or jobs.

    Hidden topics are only measured if the reader may describe the cluster.
    """
    await engine.topics.reload()
    topics = [topic for topic in engine.topics.all().values() if sees_cluster or request.sees_topic(topic.name)]
    queue_topics: set[str] = set()
    for group in await engine.groups.list(types=("share",)):
        if request.sees_group(group.name):
            queue_topics.update(list_priority_topics(group.name))
    event_topics = {topic.name for topic in topics if await may_have_delayed_events(engine, topic)}
    partitions = [(topic.name, partition) for topic in topics for partition in range(topic.partitions)]
    samples = SAMPLES if len(partitions) <= FULLY_SAMPLED_PARTITIONS_MAX else FEW_SAMPLES
    prefix = engine.settings.key_prefix
    parts = []
    for chunk in split_into_chunks(partitions, AT_ONCE):
        calls = [measure_partition(engine.storage, prefix, name, partition, samples) for name, partition in chunk]
        measurements = await asyncio.gather(*calls)
        for (name, _), memory in zip(chunk, measurements, strict=True):
            kind = "jobs" if name in queue_topics else "records"
            parts.append(Part(kind, name, memory.records, memory.records_estimated))
            delayed_kind = "delayed_events" if name in event_topics else "delayed"
            parts.append(Part(delayed_kind, name, memory.delayed, memory.delayed_estimated))
    return parts


async def sample_unlisted_keys(engine: Engine, kinds: Container[str], keys_max: int, notes: list[str]) -> list[Part]:
    """Estimate the memory of the keys that only SCAN can find, from about `keys_max` keys of all masters together.

    These are the results of jobs, groups, transactions, metadata, and the keys of other programs. Only those of `kinds`
    are measured. Sentences about what is not measured, or not exact, are appended to `notes`.
    """
    storage = engine.storage
    key_pattern = _compile_key_pattern(engine.settings.key_prefix)
    parts: list[Part] = []
    for slot in storage.slots().values():
        keys_max_of_master = max(1, keys_max // len(storage.slots()))
        try:
            # The key only routes SCAN to this master. Each scanned key stands for `weight` keys of the master.
            keys, weight = await _scan_sample(engine, copies_key(slot), keys_max_of_master)
        except KafkaError as error:
            notes.append(f"Results, groups and other keys are not measured: that needs SCAN. {error.message}")
            continue
        is_sample = weight > 1
        if is_sample:
            notes.append("Results, groups and other keys come from a sample, which can miss a single large key.")
        for kind, captures in _classify_keys(keys, key_pattern, kinds).items():
            try:
                bytes_by_owner = await _measure_by_owner(engine, kind, captures, is_sample=is_sample)
            except KafkaError as error:
                label, _advice = KINDS[kind]
                notes.append(f"Not measured: {label}. {error.message}")
                continue
            estimated = is_sample or kind == "other"
            parts += [Part(kind, owner, nbytes * weight, estimated) for owner, nbytes in bytes_by_owner.items()]
    return parts


def _compile_key_pattern(key_prefix: str) -> re.Pattern[str]:
    """Return a pattern that matches every key of Redis. The name of the capture group that matches is the key's kind.

    No capture group matches for the keys of partitions and of stream applications, because they are measured directly.
    The capture group `groups` has the name of the consumer group or share group.
    """
    prefix = re.escape(key_prefix)
    partition_suffixes = "|".join(PartitionKeys.__slots__)
    after_opening_brace = [
        rf"[\w.-]+:\d+\}}:(?:{partition_suffixes})(?::.*)?",  # a partition
        r"r:.*\}:(?P<results>result)",
        r"g:(?P<groups>.*)\}:.*",
        r"(?P<transactions>x):.*",
        r"s:.*",  # a task of a stream application
    ]
    alternatives = [
        rf"{prefix}:\{{(?:{'|'.join(after_opening_brace)})",
        rf"(?P<cluster>{prefix}(?:-security)?:\{{meta\}}:.*|rb-copies.*)",
        r"(?P<other>.*)",
    ]
    return re.compile("|".join(alternatives), re.DOTALL)


def _classify_keys(
    keys: Iterable[bytes], key_pattern: re.Pattern[str], kinds: Container[str]
) -> dict[str, dict[bytes, str]]:
    """Group keys by their kind, which is the name of the capture group of `key_pattern` that matches them.

    Return kind -> key -> the captured string. Keys whose kind is not in `kinds` are left out.
    """
    captures_by_kind: defaultdict[str, dict[bytes, str]] = defaultdict(dict)
    for key in keys:
        match = key_pattern.fullmatch(key.decode(errors="replace"))
        if match and match.lastgroup and match.lastgroup in kinds:
            captures_by_kind[match.lastgroup][key] = match[match.lastgroup]
    return captures_by_kind


async def _measure_by_owner(
    engine: Engine, kind: str, captures: Mapping[bytes, str], *, is_sample: bool
) -> Counter[str | None]:
    """Measure keys of one kind, and add up their bytes by the queue or group that owns them, or else under None.

    The keys of `captures` are the Redis keys. For the kind `groups`, its values are the names of the groups.
    `is_sample` means that SCAN has seen only some keys. That says too little about a single group, so then the bytes of
    all groups are added up under None.
    """
    storage = engine.storage
    bytes_by_owner = Counter[str | None]()
    for keys in split_into_chunks(list(captures), PAGE_KEYS):
        owners: list[str | None]
        if kind == "results":
            queues = await asyncio.gather(*(storage.call(key, "HGET", key, "queue") for key in keys))
            owners = [queue.decode() if queue else None for queue in queues]
        elif kind == "groups" and not is_sample:
            owners = [captures[key] for key in keys]
        else:
            owners = [None] * len(keys)
        sizes = await measure_keys(storage, keys)
        for owner, nbytes in zip(owners, sizes, strict=True):
            bytes_by_owner[owner] += nbytes
    return bytes_by_owner


async def _scan_sample(engine: Engine, routing_key: bytes, keys_max: int) -> tuple[list[bytes], float]:
    """Scan about `keys_max` keys of the master that has `routing_key`.

    Return them and their weight: the number of keys of this master that each stands for. It is 1 if these are all.
    """
    storage = engine.storage
    cursor = b"0"
    keys: dict[bytes, None] = {}  # SCAN can return a key twice
    for _ in range(0, keys_max, PAGE_KEYS):
        cursor, page = await storage.call(routing_key, "SCAN", cursor, "COUNT", PAGE_KEYS)
        keys |= dict.fromkeys(page)
        if cursor == b"0":  # the scan is complete
            return list(keys), 1
    databases = parse_info(await storage.call(routing_key, "INFO", "keyspace"))
    statistics = databases.get(f"db{storage.database}", "keys=0")  # such as keys=12,expires=0
    key_count = int(re.split("[=,]", statistics)[1])
    key_count = max(len(keys) + 1, key_count)  # the scan has not ended, so the weight must be above 1
    return list(keys), key_count / max(1, len(keys))
