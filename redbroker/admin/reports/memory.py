"""What fills the memory of Redis.

Partitions and stores are measured by their names. Nothing lists the other keys, so SCAN reads a sample of them.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Container
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.admin.reports.applications import applications_of
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.health.memory import AT_ONCE, FEW_SAMPLES, SAMPLES, partition_memory, usage
from redbroker.engine.keys import PartitionKeys, TaskKeys, copies_key
from redbroker.engine.storage import parse_info
from redbroker.engine.streams.stored_state import StoreSize, measure, store_size, total
from redbroker.jobs.records import level_names
from redbroker.security.acls import CLUSTER_NAME
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import Question
    from redbroker.engine import Engine
    from redbroker.streams.description import Application

OUTBOX = "(outbox)"
SCANNED_MAX = 20_000
PAGE_KEYS = 250
PARTITIONS_FEW = 1_000
KINDS = {
    "records": ("records", "Tiered storage moves older records to a bucket."),
    "jobs": ("jobs", "Finished jobs stay for keep=, a day by default: lower it. If many wait, start more processes."),
    "delayed": ("delayed jobs", "They stay until they have run. Send ids instead of large arguments."),
    "results": ("results of jobs", "They expire. Return smaller values, or use a shorter result=."),
    "state": ("state of streams", "It grows with keys and open windows. Store smaller values."),
    "groups": ("groups", "The offsets of unused groups expire."),
    "transactions": ("transactions", "Unused transactional ids expire."),
    "cluster": ("metadata and audit log", "They have limits."),
    "other": ("other keys", "They belong to other programs, or to another key_prefix. See redis-cli --memkeys."),
    "redis": ("Redis itself", "Its tables of keys, and buffers for clients and replicas."),
    "unknown": ("not assigned", "Rounding of the allocator, other databases, and keys that were not measured."),
}
"""The name of each kind for people, and advice. No advice may lose records, jobs or state."""


class Part(NamedTuple):
    """The memory of a topic, queue, group or store. Without a name, it is that of all others of its kind."""

    kind: str
    name: str | None
    memory_bytes: float
    estimated: bool = False
    store: str | None = None


async def report(engine: Engine, asked: Question) -> dict[str, Any]:
    """{used_bytes, max_bytes, notes, parts: [{kind, name, store, memory_bytes, estimated}]}, the largest part first.

    The parts add up to `used_bytes`. Without the right to describe the cluster, that is None, and all parts have names.
    """
    sees_all = asked.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)
    notes = list[str]()
    try:
        await usage(engine.storage, [TaskKeys(engine.settings.key_prefix, "", "", 0).task])
    except KafkaError as error:
        raise KafkaError(error.code, f"Memory cannot be measured without MEMORY USAGE. {error.message}") from None
    parts = [each async for each in _named(engine, asked, notes, sees_all)]
    parts += await sampled(engine, KINDS if sees_all else ("results", "groups"), SCANNED_MAX, notes)
    merged: dict[tuple[str, str | None, str | None], Part] = {}
    for each in parts:
        sees = asked.sees_topic if each.kind in ("records", "jobs", "delayed") else asked.sees_group
        if each.name is not None and not sees(each.name):
            each = each._replace(name=None, store=None)
        if each.memory_bytes and (sees_all or each.name is not None):
            before = merged.get(key := (each.kind, each.name, each.store), Part("", None, 0))
            nbytes = before.memory_bytes + round(each.memory_bytes)
            merged[key] = each._replace(memory_bytes=nbytes, estimated=before.estimated or each.estimated)
    parts = [*merged.values()]
    used = None
    limit = None
    if sees_all:
        infos = [*map(parse_info, await asyncio.gather(*engine.storage.each_master("INFO", "memory").values()))]
        fields = ("used_memory", "used_memory_overhead", "maxmemory")
        used, overhead, limit = (sum(int(info.get(field, 0)) for info in infos) for field in fields)
        parts = _with_rest(parts, used, overhead)
    return {
        "used_bytes": used,
        "max_bytes": limit or None,
        "notes": [*dict.fromkeys(map(asked.shown, notes))],
        "parts": [each._asdict() for each in sorted(parts, key=lambda each: -each.memory_bytes) if each.memory_bytes],
    }


def _with_rest(parts: list[Part], used: int, overhead: int) -> list[Part]:
    """Add what is not in keys. If the keys seem to need more than Redis uses, the estimates become smaller."""
    if (measured := sum(each.memory_bytes for each in parts)) > used:
        kept = [each for each in parts if not each.estimated]
        if sum(each.memory_bytes for each in kept) > used - overhead:  # keys were deleted meanwhile
            kept = []
        sure = sum(each.memory_bytes for each in kept)
        share = max(0, used - overhead - sure) / (measured - sure)
        shrunk = (each for each in parts if not kept or each.estimated)
        parts = kept + [each._replace(memory_bytes=int(each.memory_bytes * share), estimated=True) for each in shrunk]
    rest = used - sum(each.memory_bytes for each in parts)
    estimated = any(each.estimated for each in parts)
    own = min(rest, overhead)
    return [*parts, Part("redis", None, own, own < overhead), Part("unknown", None, rest - own, estimated)]


async def _named(engine: Engine, asked: Question, notes: list[str], sees_all: bool) -> AsyncIterator[Part]:
    """The parts of partitions and of stream applications."""
    from redbroker.streams.description import read_application

    await engine.topics.reload()
    storage = engine.storage
    prefix = engine.settings.key_prefix
    topics = [each for each in engine.topics.all().values() if sees_all or asked.sees_topic(each.name)]
    shared = await engine.groups.list(types=("share",))
    queues = {name for each in shared if asked.sees_group(each.name) for name in level_names(each.name)}
    wanted = [(each.name, n) for each in topics for n in range(each.partitions)]
    samples = SAMPLES if len(wanted) <= PARTITIONS_FEW else FEW_SAMPLES
    for some in split_into_chunks(wanted, AT_ONCE):
        found = await asyncio.gather(*(partition_memory(storage, prefix, *each, samples) for each in some))
        for (name, _), each in zip(some, found, strict=True):
            yield Part("jobs" if name in queues else "records", name, each.records, each.records_estimated)
            yield Part("delayed", name, each.delayed, each.delayed_estimated)
    for name, text in (await applications_of(engine).all()).items():
        if not (sees_all or asked.sees_group(name)):
            continue
        try:
            for row in await store_sizes(engine, read_application(name, text)):
                yield Part("state", name, row["memory_bytes"], row["estimated"], row["store"])
        except KafkaError as error:
            notes.append(f"Some state of streams is not measured. {error.message if asked.sees_group(name) else ''}")


async def sampled(engine: Engine, kinds: Container[str], most: int, notes: list[str]) -> list[Part]:
    """The parts that nothing lists, from about `most` keys of all masters. `notes` receives what is not measured."""
    storage = engine.storage
    prefix = re.escape(engine.settings.key_prefix)
    kind_of = re.compile(
        rf"{prefix}:\{{(?:[\w.-]+:\d+\}}:(?:{'|'.join(PartitionKeys.__slots__)})(?::.*)?|r:.*\}}:(?P<results>result)"
        rf"|g:(?P<groups>.*)\}}:.*|(?P<transactions>x):.*|s:.*)"
        rf"|(?P<cluster>{prefix}(?:-security)?:\{{meta\}}:.*|rb-copies.*)|(?P<other>.*)",
        re.S,
    ).fullmatch
    parts: list[Part] = []
    for slot in storage.slots().values():
        found: defaultdict[str, dict[bytes, str]] = defaultdict(dict)
        try:
            names, share = await _scan(engine, copies_key(slot), max(1, most // len(storage.slots())))
        except KafkaError as error:
            notes.append(f"Results, groups and other keys are not measured: that needs SCAN. {error.message}")
            continue
        if share > 1:
            notes.append("Results, groups and other keys come from a sample, which can miss a single large key.")
        for name in names:
            if (match := kind_of(name.decode(errors="replace"))) and (kind := match.lastgroup) and kind in kinds:
                found[kind][name] = match[kind]
        for kind, keys in found.items():
            sizes = Counter[str | None]()
            try:
                for some in split_into_chunks([*keys], PAGE_KEYS):
                    owners = [keys[each] if kind == "groups" and share == 1 else None for each in some]
                    if kind == "results":
                        queues = await asyncio.gather(*(storage.call(each, "HGET", each, "queue") for each in some))
                        owners = [each and each.decode() for each in queues]
                    for owner, nbytes in zip(owners, await usage(storage, some), strict=True):
                        sizes[owner] += nbytes
            except KafkaError as error:
                notes.append(f"Not measured: {KINDS[kind][0]}. {error.message}")
            else:
                parts += [Part(kind, name, n * share, share > 1 or kind == "other") for name, n in sizes.items()]
    return parts


async def _scan(engine: Engine, master: bytes, most: int) -> tuple[list[bytes], float]:
    """Some names on the master of a key, and for how many keys each of them stands."""
    storage = engine.storage
    cursor = b"0"
    names = dict[bytes, None]()
    for _ in range(0, most, PAGE_KEYS):
        cursor, found = await storage.call(master, "SCAN", cursor, "COUNT", PAGE_KEYS)
        names |= dict.fromkeys(found)
        if cursor == b"0":
            return [*names], 1
    databases = parse_info(await storage.call(master, "INFO", "keyspace"))
    counts = databases.get(f"db{storage.database}", "keys=0")
    return [*names], max(len(names) + 1, int(re.split("[=,]", counts)[1])) / max(1, len(names))


async def store_sizes(engine: Engine, application: Application) -> list[dict[str, Any]]:
    """{store, keys, memory_bytes, estimated} of each store, over all tasks. Raises if Redis refuses MEMORY USAGE.

    The last one is `OUTBOX`, without `keys`: the positions of the tasks, and the outputs that they have not delivered.
    """
    storage = engine.storage
    stores: defaultdict[str, list[StoreSize]] = defaultdict(list)
    own: list[StoreSize] = []
    for part in application.parts:
        tasks = [TaskKeys(engine.settings.key_prefix, application.id, part.name, n) for n in range(part.partitions)]
        for name in part.stores:
            stores[name] += [await store_size(storage, keys, name, part.stores) for keys in tasks]
        own.append(await measure(storage, "HLEN", [keys.task for keys in tasks]))
        own.append(await measure(storage, "LLEN", [keys.outbox for keys in tasks]))
    return [
        {
            "store": name,
            "keys": None if name == OUTBOX else size.entries,
            "memory_bytes": size.nbytes,
            "estimated": size.estimated,
        }
        for name, size in zip([*stores, OUTBOX], map(total, [*stores.values(), own]), strict=True)
    ]
