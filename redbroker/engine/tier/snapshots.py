"""Snapshots of the cluster in the bucket: what a lost Redis needs besides the records.

One worker writes a snapshot every minute if something has changed. It has the topics with their configs, the configs of
brokers and groups, the committed offsets, how far share groups have read, ACLs and quotas. Users are not in it, because
the bucket should not have what a password can be guessed from.

A snapshot is compressed with gzip. Each line is a JSON object, and its first key shows what it has:

    {"format": 1, "cluster_id": "…", "time_ms": 1767225600000}
    {"needs": "<as in rb:{meta}:needs>"}                                     only if it exists
    {"topic": "orders", "value": <as in rb:{meta}:topics>, "logs": [[<as in Logged>], …]}
    {"configs": {"message.max.bytes": "…"}}
    {"group_configs": {"<config>:<group>": "…"}}
    {"acls": {…}}                                                            as in rb-security:{meta}:acls
    {"quotas": {…}}
    {"waste": {"<topic id> <name>": <ms>}}                                   as in rb:{meta}:waste
    {"group": "payments", "offsets": {"orders:0": <as in rb:{g:payments}:offsets>}}

Lines with other keys are ignored, so a later version can add some.
"""

from __future__ import annotations

import asyncio
import hashlib
import zlib
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys, SecurityKeys, ShareKeys
from redbroker.engine.metadata.level import LEVEL
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash
from redbroker.engine.tier.objects import meta_path

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket
    from redbroker.engine.tier.owner import Owner

RECOVERY = "recovery"
UNFINISHED = b"unfinished "
"""A field of `rb:{meta}:tier`. While Redis has only some of the data, it is `UNFINISHED` and the cluster id."""
FORMAT = 1
AT_ONCE = 50
"""So many groups, or partitions, are read together."""
PAUSE_S = 0.02
"""After each of these steps, so that 10,000 groups take some seconds, and a small part of the worker's time."""
CHUNK_BYTES = 1024 * 1024
GZIP = 31
HOUR_MS = 3_600_000
DAY_MS = 86_400_000


class Logged(NamedTuple):
    """What a snapshot has of one partition. `log_end` is -1 if Redis had no log."""

    log_start: int
    """All before it was deleted. The log can begin later, if the bucket has lost objects."""
    log_end: int
    batch_bytes: int
    """The average."""
    batch_bytes_max: int
    shares: Mapping[str, int] = {}
    """The first offset that each share group has not finished."""


@dataclass
class Snapshot:
    """What a snapshot has. Stored values are as in Redis."""

    cluster_id: str
    time_ms: int
    topics: dict[str, bytes] = field(default_factory=dict)
    logs: dict[str, list[Logged]] = field(default_factory=dict)
    """By topic id, for each partition."""
    hashes: dict[str, dict[str, str]] = field(default_factory=dict)
    """configs, group_configs, acls and quotas."""
    waste: dict[str, int] = field(default_factory=dict)
    """Deleted topics that the bucket may still have."""
    needs: tuple[int, str] | None = None
    """The level of the data, and the first version that has it."""
    groups: dict[str, dict[str, bytes]] = field(default_factory=dict)
    """By group: topic:partition -> the committed offset."""

    @classmethod
    def read(cls, data: bytes) -> Snapshot:
        """The snapshot in an object. Raises ValueError if it is damaged or has a newer format."""
        try:
            lines = zlib.decompress(data, GZIP).splitlines()
            head = orjson.loads(lines[0])
            if head["format"] > FORMAT:
                raise ValueError(f"it has format {head['format']}, and this version reads up to {FORMAT}")
            found = cls(head["cluster_id"], head["time_ms"])
            for line in lines[1:]:
                found._add(orjson.loads(line))
        except (zlib.error, KeyError, IndexError, TypeError) as error:
            raise ValueError(f"it is damaged: {error}") from None
        return found

    def _add(self, line: dict[str, Any]) -> None:
        kind = next(iter(line))
        if kind == "topic":
            self.topics[line["topic"]] = orjson.dumps(line["value"])
            self.logs[line["value"]["id"]] = [Logged(*each[:5]) for each in line["logs"]]
        elif kind == "group":
            self.groups[line["group"]] = {name: orjson.dumps(entry) for name, entry in line["offsets"].items()}
        elif kind == "waste":
            self.waste = line["waste"]
        elif kind == "needs":
            level, _, version = line["needs"].partition(" ")
            if int(level) > LEVEL:
                raise ValueError(f"it needs RedBroker {version} or later")
            self.needs = int(level), version
        elif kind in ("configs", "group_configs", "acls", "quotas"):
            self.hashes[kind] = line[kind]


class Snapshots:
    """Reads and writes the snapshots of one cluster."""

    def __init__(self, storage: Storage, prefix: str, bucket: Bucket, cluster_id: str, owner: Owner) -> None:
        self._storage = storage
        self._prefix = prefix
        self._bucket = bucket
        self._cluster_id = cluster_id
        self.owner = owner
        self._keys = MetaKeys(prefix)
        self._folder = meta_path(cluster_id)
        self._written = b""  # the digest of the last snapshot

    async def write(self, now_ms: int) -> bool:
        """Write a snapshot if something has changed, and delete old ones. Returns whether it was written."""
        times = await self.find()
        time_ms = max(now_ms, *(each + 1 for each in times)) if times else now_ms  # a clock may have been ahead
        recovery = await self._last_recovery()
        data, digest = await self._collect(time_ms)
        if digest == self._written:
            return False
        await self.owner.check()  # only now: Redis may have been emptied meanwhile
        if not self.owner.owned:
            return False
        if (recovery or b"").startswith(UNFINISHED) or recovery != await self._last_recovery():
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                "A recovery has not ended; fix: run `redbroker tier recover` again, unless it still runs.",
            )
        await self._bucket.put(f"{self._folder}{time_ms}", data)
        self._written = digest
        await self._bucket.delete([f"{self._folder}{each}" for each in superfluous([*times, time_ms])])
        return True

    def _last_recovery(self) -> Awaitable[bytes | None]:
        return self._storage.call(self._keys.tier, "HGET", self._keys.tier, RECOVERY)

    async def find(self) -> dict[int, int]:
        """When the snapshots in the bucket were written, the newest first, and their sizes."""
        found = {}
        async for page in self._bucket.list(self._folder):
            for path, nbytes in page:
                name = path.rpartition("/")[2]
                if name.isdecimal():
                    found[int(name)] = nbytes
        return dict(sorted(found.items(), reverse=True))

    async def read(self, time_ms: int, nbytes: int) -> Snapshot:
        """Read a snapshot that `find` has returned. Raises KafkaError if it is damaged or too new."""
        path = f"{self._folder}{time_ms}"
        data = bytes(await self._bucket.get(path, 0, nbytes))
        try:
            return await asyncio.to_thread(Snapshot.read, data)
        except ValueError as error:
            raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{path} cannot be used: {error}.") from None

    async def _collect(self, time_ms: int) -> tuple[bytes, bytes]:
        """Read everything. Returns the compressed snapshot, and a digest that changes only with the rest."""
        packer = zlib.compressobj(wbits=GZIP)
        digest = hashlib.blake2b(digest_size=16)
        packed = bytearray()

        def pack(lines: Sequence[bytes]) -> None:
            text = b"".join(lines)
            digest.update(text)
            packed.extend(packer.compress(text))

        packed += packer.compress(_line({"format": FORMAT, "cluster_id": self._cluster_id, "time_ms": time_ms}))
        waiting: list[bytes] = []
        nbytes = 0
        async for line in self._lines():
            waiting.append(line)
            nbytes += len(line)
            if nbytes > CHUNK_BYTES:
                await asyncio.to_thread(pack, waiting)
                waiting = []
                nbytes = 0
        await asyncio.to_thread(pack, waiting)
        return bytes(packed + packer.flush()), digest.digest()

    async def _lines(self) -> AsyncIterator[bytes]:
        keys = self._keys
        security = SecurityKeys(self._prefix)
        names = (keys.topics, keys.configs, keys.group_configs, keys.deleted, keys.versions, keys.lost, keys.needs)
        loaded = await self._storage.run(script("load_topics"), (*names, keys.journal), ("", 1, LEVEL))
        _, _, topics, _, configs, group_configs = loaded
        if needs := await self._storage.call(keys.needs, "GET", keys.needs):
            yield _line({"needs": needs.decode()})
        for name, stored in sorted(parse_hash(topics).items()):
            logs = await self._logs(name, orjson.loads(stored)["partitions"])
            yield _line({"topic": name, "value": orjson.Fragment(stored), "logs": [*map(tuple, logs)]})
        yield _line({"configs": _text(configs)})
        yield _line({"group_configs": _text(group_configs)})
        for kind, key in (("acls", security.acls), ("quotas", security.quotas)):
            yield _line({kind: _text(await self._storage.call(key, "HGETALL", key))})
        waste = await self._storage.call(keys.waste, "ZRANGE", keys.waste, 0, -1, "WITHSCORES")
        yield _line({"waste": {name: int(due) for name, due in parse_hash(waste).items()}})
        groups = sorted(name.decode() for name in await self._storage.call(keys.groups, "HKEYS", keys.groups))
        for some in split_into_chunks(groups, AT_ONCE):
            stored_offsets = [GroupKeys(self._prefix, name).offsets for name in some]
            replies = await asyncio.gather(*(self._storage.call(key, "HGETALL", key) for key in stored_offsets))
            for name, reply in zip(some, replies, strict=True):
                offsets = {each: orjson.Fragment(entry) for each, entry in sorted(parse_hash(reply).items())}
                yield _line({"group": name, "offsets": offsets})
            await asyncio.sleep(PAUSE_S)

    async def _logs(self, topic: str, partitions: int) -> list[Logged]:
        keys = PartitionKeys.states(self._prefix, topic)
        found = []
        names = ("lost", "first", "start", "next", "written", "batches", "largest")
        for some in split_into_chunks(range(partitions), AT_ONCE):
            states = await asyncio.gather(
                *(self._storage.call(key, "HMGET", key, *names) for key in (keys % number for number in some))
            )
            shares = await asyncio.gather(*(self._shares(TopicPartition(topic, number)) for number in some))
            for (lost, first, *rest), progress in zip(states, shares, strict=True):
                start, end, written, batches, largest = (int(each or -1) for each in rest)
                found.append(Logged(int(lost or first or start), end, written // max(1, batches), largest, progress))
            if len(found) < partitions:
                await asyncio.sleep(PAUSE_S)
        return found

    async def _shares(self, name: TopicPartition) -> dict[str, int]:
        """The first offset that each share group has not finished. Jobs that finish meanwhile may run again."""
        key = PartitionKeys(self._prefix, name).shares
        found = {}
        for group, stored in sorted(parse_hash(await self._storage.call(key, "HGETALL", key)).items()):
            offset, in_flight = map(int, stored.split()[:2])
            held = ShareKeys(self._prefix, name, group).held
            first = await self._storage.call(held, "ZRANGE", held, 0, 0) if in_flight else []
            found[group] = min([offset, *(int(each.split()[0]) for each in first)])
        return found


def superfluous(times: Iterable[int]) -> Iterator[int]:
    """The snapshots to delete. All of the last hour stay, one of each hour of a day, one of each day of a week."""
    kept: set[tuple[int, int]] = set()
    newest_first = sorted(times, reverse=True)
    for time_ms in newest_first:
        age_ms = newest_first[0] - time_ms
        slot_ms = 1 if age_ms < HOUR_MS else HOUR_MS if age_ms < DAY_MS else DAY_MS
        slot = slot_ms, time_ms // slot_ms
        if slot in kept or age_ms > 7 * DAY_MS:
            yield time_ms
        kept.add(slot)


def _line(value: dict[str, Any]) -> bytes:
    return orjson.dumps(value, option=orjson.OPT_APPEND_NEWLINE)


def _text(reply: Sequence[bytes]) -> dict[str, str]:
    return {name: value.decode() for name, value in sorted(parse_hash(reply).items())}
