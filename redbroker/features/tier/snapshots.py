"""Snapshots of the cluster in the bucket: what a lost Redis needs besides the records.

One worker writes a snapshot every minute if something has changed. It has the topics with their configs, the configs of
brokers and groups, the committed offsets, how far share groups have read, ACLs and quotas. Users are not in it, because
the bucket should not have what a password can be guessed from.

A snapshot is compressed with gzip. Each line is a JSON object, and its first key shows what it has:

    {"format": 1, "cluster_id": "…", "time_ms": 1767225600000}
    {"needs": "<as in rb:{meta}:needs>"}                                     only if it exists
    {"topic": "orders", "value": <as in rb:{meta}:topics>, "logs": [[<as in SavedLog>], …]}
    {"configs": {"message.max.bytes": "…"}}
    {"group_configs": {"<config>:<group>": "…"}}
    {"acls": {…}}                                                            as in rb-security:{meta}:acls
    {"quotas": {…}}
    {"waste": {"<topic id> <name>": <ms>}}                                   as in rb:{meta}:waste
    {"group": "payments", "offsets": {"orders:0": <as in rb:{g:payments}:offsets>}}
    {"owing_group": "payments", "topics": ["orders"]}                        see engine/groups/owed_topics.py

Lines with other keys are ignored, so a later version can add some.
"""

import asyncio
import hashlib
import zlib
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.group_types import get_owed_topics, unpack
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys, SecurityKeys, ShareKeys
from redbroker.engine.metadata.level import LEVEL
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash
from redbroker.features.tier.objects import format_meta_path

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket
    from redbroker.features.tier.owner import Owner

RECOVERY = "recovery"
"""A field of `rb:{meta}:tier`. While Redis has only some of the data, it is `UNFINISHED` and the cluster id."""
UNFINISHED = b"unfinished "
FORMAT = 1
AT_ONCE = 50
"""So many groups, or partitions, are read together."""
PAUSE_S = 0.02
"""After each of these steps, so that 10,000 groups take some seconds, and a small part of the worker's time."""
CHUNK_BYTES = 1024 * 1024
GZIP_WBITS = 31
HOUR_MS = 3_600_000
DAY_MS = 86_400_000


class SavedLog(NamedTuple):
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
    logs: dict[str, list[SavedLog]] = field(default_factory=dict)
    """By topic id, for each partition."""
    hashes: dict[str, dict[str, str]] = field(default_factory=dict)
    """configs, group_configs, acls and quotas."""
    waste: dict[str, int] = field(default_factory=dict)
    """Deleted topics that the bucket may still have."""
    needs: tuple[int, str] | None = None
    """The level of the data, and the first version that has it."""
    groups: dict[str, dict[str, bytes]] = field(default_factory=dict)
    """By group: topic:partition -> the committed offset."""
    owed_topics: dict[str, list[str]] = field(default_factory=dict)
    """By group: the topics that its handlers or streams have to handle."""

    @classmethod
    def read(cls, data: bytes) -> Snapshot:
        """Parse the bytes of a snapshot. Raises ValueError if it is damaged or has a newer format."""
        try:
            lines = zlib.decompress(data, GZIP_WBITS).splitlines()
            head = orjson.loads(lines[0])
            if head["format"] > FORMAT:
                raise ValueError(f"it has format {head['format']}, and this version reads up to {FORMAT}")
            snapshot = cls(head["cluster_id"], head["time_ms"])
            for line in lines[1:]:
                snapshot._add_line(orjson.loads(line))
        except (zlib.error, KeyError, IndexError, TypeError) as error:
            raise ValueError(f"it is damaged: {error}") from None
        return snapshot

    def _add_line(self, line: dict[str, Any]) -> None:
        """Add the content of a line, unless its kind is unknown. Raises ValueError if the data is too new."""
        kind = next(iter(line))
        if kind == "topic":
            self.topics[line["topic"]] = orjson.dumps(line["value"])
            # SavedLog has five fields. A later version may add values.
            self.logs[line["value"]["id"]] = [SavedLog(*values[:5]) for values in line["logs"]]
        elif kind == "group":
            self.groups[line["group"]] = {name: orjson.dumps(entry) for name, entry in line["offsets"].items()}
        elif kind == "owing_group":
            self.owed_topics[line["owing_group"]] = line["topics"]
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
        self._folder = format_meta_path(cluster_id)
        self._last_digest = b""  # the digest of the last snapshot

    async def write(self, now_ms: int) -> bool:
        """Write a snapshot if something has changed, and delete old ones. Return whether it was written.

        Only the owner of the bucket writes. Raises KafkaError during a recovery, because Redis then has only some of
        the data.
        """
        times = await self.find()
        time_ms = now_ms
        if times:  # the new snapshot must be the newest, even if the clock of an earlier writer was ahead
            time_ms = max(now_ms, max(times) + 1)
        recovery = await self._read_recovery_mark()
        data, digest = await self._collect(time_ms)
        if digest == self._last_digest:
            return False
        # Check the ownership after reading: if Redis was emptied meanwhile, the snapshot must not be written.
        await self.owner.check()
        if not self.owner.owned:
            return False
        # The data is incomplete if a recovery was running when the reading began, or has begun since.
        if (recovery or b"").startswith(UNFINISHED) or recovery != await self._read_recovery_mark():
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                "A recovery has not ended; fix: run `redbroker tier recover` again, unless it still runs.",
            )
        await self._bucket.put(f"{self._folder}{time_ms}", data)
        self._last_digest = digest
        await self._bucket.delete([f"{self._folder}{old_ms}" for old_ms in select_superfluous([*times, time_ms])])
        return True

    def _read_recovery_mark(self) -> Awaitable[bytes | None]:
        """Return the mark of the last recovery: its time, or `UNFINISHED` and the cluster id. None without one."""
        return self._storage.call(self._keys.tier, "HGET", self._keys.tier, RECOVERY)

    async def find(self) -> dict[int, int]:
        """Return the size of each snapshot in the bucket, by the time when it was written. The newest is first."""
        sizes_by_time = {}
        async for page in self._bucket.list(self._folder):
            for path, nbytes in page:
                name = path.rpartition("/")[2]
                if name.isdecimal():
                    sizes_by_time[int(name)] = nbytes
        return dict(sorted(sizes_by_time.items(), reverse=True))

    async def read(self, time_ms: int, nbytes: int) -> Snapshot:
        """Read a snapshot that `find` has returned. Raises KafkaError if it is damaged or too new."""
        path = f"{self._folder}{time_ms}"
        data = bytes(await self._bucket.get(path, 0, nbytes))
        try:
            return await asyncio.to_thread(Snapshot.read, data)
        except ValueError as error:
            raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{path} cannot be used: {error}.") from None

    async def _collect(self, time_ms: int) -> tuple[bytes, bytes]:
        """Read a snapshot from Redis. Return it compressed, and a digest of all its lines except the first.

        The first line has the time. So the digest changes only if the cluster does.
        """
        compressor = zlib.compressobj(wbits=GZIP_WBITS)
        digest = hashlib.blake2b(digest_size=16)
        compressed = bytearray()

        def pack(lines: Sequence[bytes]) -> None:
            chunk = b"".join(lines)
            digest.update(chunk)
            compressed.extend(compressor.compress(chunk))

        compressed += compressor.compress(
            _encode_line({"format": FORMAT, "cluster_id": self._cluster_id, "time_ms": time_ms})
        )
        pending_lines: list[bytes] = []
        pending_bytes = 0
        async for line in self._read_lines():
            pending_lines.append(line)
            pending_bytes += len(line)
            if pending_bytes > CHUNK_BYTES:
                await asyncio.to_thread(pack, pending_lines)
                pending_lines = []
                pending_bytes = 0
        await asyncio.to_thread(pack, pending_lines)
        return bytes(compressed + compressor.flush()), digest.digest()

    async def _read_lines(self) -> AsyncIterator[bytes]:
        """Read the cluster from Redis, and yield the lines of its snapshot after the first one."""
        keys = self._keys
        security = SecurityKeys(self._prefix)
        topic_keys = (keys.topics, keys.configs, keys.group_configs, keys.deleted, keys.versions, keys.needs)
        known_position = ""  # none, so that the script returns all topics and not only changes
        check_lost = 1  # fail if Redis has lost its topics
        loaded = await self._storage.run(
            script("load_topics"), (*topic_keys, keys.journal), (known_position, check_lost, LEVEL)
        )
        _position, _complete, topics, _deleted, configs, group_configs = loaded
        if needs := await self._storage.call(keys.needs, "GET", keys.needs):
            yield _encode_line({"needs": needs.decode()})
        for name, stored in sorted(parse_hash(topics).items()):
            logs = await self._read_logs(name, orjson.loads(stored)["partitions"])
            yield _encode_line({"topic": name, "value": orjson.Fragment(stored), "logs": [*map(tuple, logs)]})
        yield _encode_line({"configs": _decode_hash(configs)})
        yield _encode_line({"group_configs": _decode_hash(group_configs)})
        for kind, key in (("acls", security.acls), ("quotas", security.quotas)):
            yield _encode_line({kind: _decode_hash(await self._storage.call(key, "HGETALL", key))})
        waste = await self._storage.call(keys.waste, "ZRANGE", keys.waste, 0, -1, "WITHSCORES")
        yield _encode_line({"waste": {name: int(due_ms) for name, due_ms in parse_hash(waste).items()}})
        group_names = await self._storage.call(keys.groups, "HKEYS", keys.groups)
        groups = sorted(name.decode() for name in group_names)
        for chunk in split_into_chunks(groups, AT_ONCE):
            offset_keys = [GroupKeys(self._prefix, name).offsets for name in chunk]
            replies = await asyncio.gather(*(self._storage.call(key, "HGETALL", key) for key in offset_keys))
            for name, reply in zip(chunk, replies, strict=True):
                commits = sorted(parse_hash(reply).items())
                offsets = {partition: orjson.Fragment(entry) for partition, entry in commits}
                yield _encode_line({"group": name, "offsets": offsets})
            state_keys = [GroupKeys(self._prefix, name).state for name in chunk]
            states = await asyncio.gather(*(self._storage.call(key, "GET", key) for key in state_keys))
            for name, state in zip(chunk, states, strict=True):
                if owed_topics := get_owed_topics(unpack(state)):
                    yield _encode_line({"owing_group": name, "topics": sorted(owed_topics)})
            await asyncio.sleep(PAUSE_S)

    async def _read_logs(self, topic: str, partition_count: int) -> list[SavedLog]:
        """Read the state of each partition of a topic from Redis, with the progress of its share groups."""
        key_pattern = PartitionKeys.states(self._prefix, topic)
        fields = ("lost", "first", "start", "next", "written", "batches", "largest")
        logs = []
        for indexes in split_into_chunks(range(partition_count), AT_ONCE):
            state_keys = [key_pattern % index for index in indexes]
            states = await asyncio.gather(*(self._storage.call(key, "HMGET", key, *fields) for key in state_keys))
            shares = await asyncio.gather(
                *(self._read_share_progress(TopicPartition(topic, index)) for index in indexes)
            )
            for state, share_progress in zip(states, shares, strict=True):
                lost, first, *counters = state
                start, end, written, batches, largest = (int(counter or -1) for counter in counters)
                logs.append(
                    SavedLog(
                        # `start` is the first offset in Redis, and `first` that in the bucket. `lost` is set if a
                        # restored log begins late because objects were missing: it is the earlier start.
                        log_start=int(lost or first or start),
                        log_end=end,
                        batch_bytes=written // max(1, batches),
                        batch_bytes_max=largest,
                        shares=share_progress,
                    )
                )
            if len(logs) < partition_count:
                await asyncio.sleep(PAUSE_S)
        return logs

    async def _read_share_progress(self, partition: TopicPartition) -> dict[str, int]:
        """Return the first offset that each share group has not finished, by group.

        The values are not read atomically. So after a recovery, a job that finishes meanwhile may run again.
        """
        key = PartitionKeys(self._prefix, partition).shares
        stored_groups = parse_hash(await self._storage.call(key, "HGETALL", key))
        first_unfinished = {}
        for group, stored in sorted(stored_groups.items()):
            offset, in_flight = map(int, stored.split()[:2])
            if in_flight:  # jobs before `offset` were handed out and are not finished: find the first of them
                held_key = ShareKeys(self._prefix, partition, group).held
                first_held_ranges = await self._storage.call(held_key, "ZRANGE", held_key, 0, 0)
                if first_held_ranges:
                    offset = min(offset, int(first_held_ranges[0].split()[0]))
            first_unfinished[group] = offset
        return first_unfinished


def select_superfluous(times: Iterable[int]) -> Iterator[int]:
    """Yield the times of the snapshots to delete.

    All of the last hour stay, one of each hour of the last day, and one of each day of the last week. Ages count from
    the newest snapshot.
    """
    filled_slots: set[tuple[int, int]] = set()
    newest_first = sorted(times, reverse=True)
    for time_ms in newest_first:
        age_ms = newest_first[0] - time_ms
        if age_ms < HOUR_MS:
            slot_ms = 1  # each snapshot has a slot of its own, so all stay
        elif age_ms < DAY_MS:
            slot_ms = HOUR_MS
        else:
            slot_ms = DAY_MS
        # A slot is a period of time. Only the newest snapshot in each slot stays.
        slot = slot_ms, time_ms // slot_ms
        if slot in filled_slots or age_ms > 7 * DAY_MS:
            yield time_ms
        filled_slots.add(slot)


def _encode_line(value: dict[str, Any]) -> bytes:
    return orjson.dumps(value, option=orjson.OPT_APPEND_NEWLINE)


def _decode_hash(reply: Sequence[bytes]) -> dict[str, str]:
    """Return a reply to HGETALL as a dictionary of strings, sorted by name."""
    return {name: value.decode() for name, value in sorted(parse_hash(reply).items())}
