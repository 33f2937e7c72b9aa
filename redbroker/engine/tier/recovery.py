"""Restores an emptied Redis from the bucket: topics, configs, offsets, ACLs, quotas, and where the records are.

    1. the last snapshot        topics with their ids, and the rest
    2. LIST                     the names of all objects
    3. in Redis                 cluster id, owner, ACLs, quotas; then logs and offsets; at last all topics at once

No record is copied. Each step adds only what is missing, so a recovery that was killed can run again. Workers and
clients see a topic only when its logs and the offsets of its consumers are complete.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.audit.changes import Changes, record_alone
from redbroker.engine.groups.group_list import summary
from redbroker.engine.groups.offsets import partition_of
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys, SecurityKeys
from redbroker.engine.metadata.level import check_level
from redbroker.engine.metadata.security import Security
from redbroker.engine.metadata.topic import Topic, unpack_topic
from redbroker.engine.metadata.workers import CLUSTER_ID
from redbroker.engine.scripts import script
from redbroker.engine.storage import StorageError, parse_hash
from redbroker.engine.tier.chain import Chain
from redbroker.engine.tier.objects import LogObject, meta_path, topics_path
from redbroker.engine.tier.owner import Owner, clusters
from redbroker.engine.tier.restoring import UNKNOWN, Restored, Restoring, restored, store
from redbroker.engine.tier.snapshots import RECOVERY, UNFINISHED, Snapshot, Snapshots

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket
    from redbroker.settings.config import Settings

AT_ONCE = 50
ALIVE_MS = 300_000
"""A cluster that still runs replaces its token in the bucket in less time."""
SHOWN_MAX = 3


@dataclass
class RestoredTopic:
    """The result for one topic. `lost` counts the records after those in the bucket, up to the last snapshot."""

    topic: str
    partitions: int
    records: int = 0
    lost: int = 0
    kept: int = 0
    """Partitions that Redis still had."""


@dataclass
class Recovered:
    """What was restored, or would be."""

    cluster_id: str
    snapshot_ms: int
    topics: list[RestoredTopic] = field(default_factory=list)
    groups: int = 0
    offsets: int = 0
    lowered: int = 0
    """Committed offsets that pointed to lost records."""
    problems: list[str] = field(default_factory=list)


async def choose_cluster(bucket: Bucket, storage: Storage, keys: MetaKeys) -> str:
    """The cluster to restore if the user has named none. Raises StorageError if there are several."""
    recovery = await storage.call(keys.tier, "HGET", keys.tier, RECOVERY) or b""
    if recovery.startswith(UNFINISHED):  # it was killed, and runs again
        return recovery.removeprefix(UNFINISHED).decode()
    found = await clusters(bucket)
    current = await storage.call(keys.cluster, "GET", keys.cluster)
    others = found
    if current is not None and not await storage.call(keys.topics, "HLEN", keys.topics):
        # A worker that was started after the loss has created this id.
        others = [each for each in found if each != current.decode()] or found
    if len(others) == 1:
        return others[0]
    if not others:
        raise _refused(f"{bucket.url} has no cluster; fix: check the URL. It must be that of the setting tier_url.")
    shown = [f"{each}{await _last_written(bucket, each)}" for each in others]
    raise _refused(f"{bucket.url} has {len(others)} clusters; fix: add --cluster with one of {', '.join(shown)}.")


async def _last_written(bucket: Bucket, cluster_id: str) -> str:
    """When the last snapshot of a cluster was written, in brackets; empty without one."""
    names = [path.rpartition("/")[2] async for page in bucket.list(meta_path(cluster_id)) for path, _ in page]
    last_ms = max((int(name) for name in names if name.isdecimal()), default=None)
    return (
        "" if last_ms is None else f" (last written {datetime.fromtimestamp(last_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC)"
    )


class Recovery:
    """Restores one cluster. Await `prepare`, and then `run`."""

    def __init__(
        self, storage: Storage, settings: Settings, durability: Durability, bucket: Bucket, cluster_id: str
    ) -> None:
        self._storage = storage
        self._settings = settings
        self._durability = durability
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._prefix = settings.key_prefix
        self._keys = MetaKeys(self._prefix)
        self._owner = Owner(storage, self._keys, bucket, cluster_id)
        self._snapshots = Snapshots(storage, self._prefix, bucket, cluster_id, self._owner)
        self._restoring = Restoring(storage, self._prefix, bucket, cluster_id, self._snapshots)
        self._snapshot = Snapshot(cluster_id, 0)
        self._stored: dict[str, bytes] = {}  # the topics that Redis has
        self._existing: dict[str, Topic] = {}
        self._skipped: set[str] = set()
        self._now_ms = 0  # the time of Redis
        self._ends: dict[TopicPartition, Restored] = {}

    async def prepare(self, *, before_ms: int | None = None, missing: bool = False) -> bool:
        """Read the last snapshot, and check that Redis has nothing that would be lost.

        `missing`: keep the topics that Redis has. Returns whether another cluster with this id may still run: it has
        written to the bucket in the last minutes.

        Raises StorageError if Redis is not empty, if workers use another cluster id, or if there is no snapshot.
        """
        await check_level(self._storage, self._keys)
        await self._check_workers()
        seconds, microseconds = map(int, await self._storage.call(self._keys.topics, "TIME"))
        self._now_ms = seconds * 1000 + microseconds // 1000
        self._snapshot = await self._last_snapshot(before_ms)
        self._stored = parse_hash(await self._storage.call(self._keys.topics, "HGETALL", self._keys.topics))
        self._existing = {name: unpack_topic(name, value, None) for name, value in self._stored.items()}
        others = []
        for name, topic in self._existing.items():
            known = self._snapshot.topics.get(name)
            other = known is None or unpack_topic(name, known, None).id != topic.id
            if other and await self._has_records(topic):
                others.append(name)
        if others and not missing:
            shown = ", ".join(others[:SHOWN_MAX]) + (" …" if len(others) > SHOWN_MAX else "")
            raise _refused(
                f"Redis is not empty: it has records of other topics ({shown}); fix: delete these topics, or add"
                " --missing to keep them and restore the rest."
            )
        self._skipped = set(others)
        silent_ms = time.time() * 1000 - await self._owner.written_ms()
        return silent_ms < ALIVE_MS and not await self._owner.is_own_token()

    async def run(self, *, dry_run: bool = False, only_read: bool = False) -> Recovered:
        """Restore what is missing. `only_read`: another cluster stays the owner of the bucket."""
        snapshot = self._snapshot
        sharing = {group for logs in snapshot.logs.values() for each in logs for group in each.shares}
        found = Recovered(self._cluster_id, snapshot.time_ms, groups=len(sharing))
        for name in sorted(self._skipped & snapshot.topics.keys()):
            found.problems.append(f"{name}: not restored, because Redis has another topic with this name")
        if not dry_run:
            await self._begin(only_read=only_read)
        objects = await self._objects()
        known = {orjson.loads(stored)["id"] for stored in snapshot.topics.values()}
        if unknown := {topic_id for topic_id, _ in objects} - known - {each[:32] for each in snapshot.waste}:
            found.problems.append(
                f"Topics in the bucket that were deleted, or created after the last snapshot: {len(unknown)}"
            )
        topics = [self._restored_topic(*each) for each in snapshot.topics.items() if each[0] not in self._skipped]
        for topic in topics:
            await self._restore_logs(topic, objects, found, dry_run=dry_run)
        await self._restore_groups(found, dry_run=dry_run)
        if not dry_run:
            await self._restore_topics(topics)
            # Meanwhile, a worker may have deleted offsets of topics that it did not know.
            await self._restore_groups(Recovered("", 0), dry_run=False)
            await self._end(only_read=only_read)
        return found

    # --- checks ------------------------------------------------------------------------------------------------

    async def _check_workers(self) -> None:
        keys = self._keys
        current = await self._storage.call(keys.cluster, "GET", keys.cluster)
        _, workers, _ = await self._storage.run(
            script("live_workers"), (keys.workers, keys.beats, keys.versions), ("", self._settings.worker_timeout_ms)
        )
        # Workers that were started before the loss still have the old id. A command can have stored a new one.
        stored = (current or self._cluster_id.encode()).decode()
        ids = [orjson.loads(worker).get("settings", {}).get(CLUSTER_ID, stored) for worker in workers]
        if others := [each for each in ids if each != self._cluster_id]:
            raise _refused(
                f"{len(others)} workers run with a new cluster id, {others[0]}; fix: stop them, restore, and start them"
                " again."
            )

    async def _last_snapshot(self, before_ms: int | None) -> Snapshot:
        error: KafkaError | None = None
        for time_ms, nbytes in (await self._snapshots.find()).items():
            if before_ms is None or time_ms <= before_ms:
                try:
                    return await self._snapshots.read(time_ms, nbytes)
                except StorageError:
                    raise
                except KafkaError as failure:
                    error = error or failure
        raise error or _refused(
            f"{self._bucket.url} has no snapshot of cluster {self._cluster_id}; fix: check the cluster id. The first"
            " snapshot is written a minute after the start of a worker with the setting tier_url."
        )

    async def _has_records(self, topic: Topic) -> bool:
        key = PartitionKeys.states(self._prefix, topic.name)
        for some in split_into_chunks(range(topic.partitions), AT_ONCE):
            states = [key % number for number in some]
            ends = await asyncio.gather(*(self._storage.call(each, "HMGET", each, "start", "next") for each in states))
            if any(end is not None and start != end for start, end in ends):
                return True
        return False

    # --- steps -------------------------------------------------------------------------------------------------

    async def _begin(self, *, only_read: bool) -> None:
        keys = self._keys
        snapshot = self._snapshot
        if only_read and await self._owner.is_own_token():
            raise _refused("This Redis owns the bucket; fix: use --only-read with another, empty Redis.")
        url = (await self._storage.run(script("tier_open"), (keys.tier,), (self._bucket.url, ""))).decode()
        if url.rstrip("/") != self._bucket.url:
            raise _refused(
                f"The workers use {url}, not {self._bucket.url}; fix: set tier_url to the bucket to restore."
            )
        if snapshot.needs:
            names = (keys.needs, keys.versions, keys.changes)
            await self._durability.write(self._storage, "raise_level", names, snapshot.needs, required=True)
        await self._storage.call(keys.tier, "HSET", keys.tier, RECOVERY, UNFINISHED + self._cluster_id.encode())
        await self._storage.call(keys.cluster, "SET", keys.cluster, self._cluster_id)
        if only_read:
            await self._owner.only_read()
        elif await self._owner.compare() != 1 or not await self._owner.written_ms():
            await self._owner.claim()
        changes = Changes(self._storage, keys, self._settings)
        security = Security(self._storage, SecurityKeys(self._prefix), keys, self._settings, self._durability, changes)
        await security.load()
        acls = None if security.acls else snapshot.hashes.get("acls")
        quotas = None if security.quotas else snapshot.hashes.get("quotas")
        if acls or quotas:
            await security.change(acls=acls, quotas=quotas)
        for name, due_ms in snapshot.waste.items():
            await self._storage.call(keys.waste, "ZADD", keys.waste, "NX", due_ms, name)
        for name, stored in snapshot.topics.items():  # it may have been deleted after an older snapshot
            topic_id = orjson.loads(stored)["id"]
            await self._storage.call(keys.waste, "ZREM", keys.waste, f"{topic_id} {name}")
            await self._storage.call(keys.deleted, "HDEL", keys.deleted, topic_id)

    async def _end(self, *, only_read: bool) -> None:
        keys = self._keys
        snapshot = self._snapshot
        for key, name in ((keys.configs, "configs"), (keys.group_configs, "group_configs")):
            if snapshot.hashes.get(name) and not await self._storage.call(key, "HLEN", key):
                changed = key, keys.versions, keys.changes, keys.journal
                await self._storage.run(script("set_configs"), changed, (orjson.dumps(snapshot.hashes[name]),))
        if not only_read and await self._owner.compare() != 1:  # the old cluster has written its token once more
            await self._owner.claim()
        await record_alone(self._storage, self._settings, "restore from the bucket", cluster_id=self._cluster_id)
        await self._storage.call(keys.tier, "HSET", keys.tier, RECOVERY, int(time.time() * 1000))

    async def _objects(self) -> dict[tuple[str, int], list[LogObject]]:
        """All objects of the cluster, by topic id and partition."""
        found: dict[tuple[str, int], list[LogObject]] = {}
        async for page in self._bucket.list(topics_path(self._cluster_id)):
            for path, _ in page:
                *_, topic_id, number, name = path.split("/")
                if (each := LogObject.read(name)) is not None:
                    found.setdefault((topic_id, int(number)), []).append(each)
        return found

    async def _restore_logs(
        self, topic: Topic, objects: Mapping[tuple[str, int], Sequence[LogObject]], found: Recovered, *, dry_run: bool
    ) -> None:
        logs = self._snapshot.logs.get(topic.id.hex, ())
        result = RestoredTopic(topic.name, topic.partitions)
        found.topics.append(result)

        async def one(number: int) -> None:
            name = TopicPartition(topic.name, number)
            before = logs[number] if number < len(logs) else UNKNOWN
            if before.log_end < 0:  # its master was lost before the rest
                before = await self._restoring.last_known(topic.id.hex, number)
            what = restored(objects.get((topic.id.hex, number), ()), before)
            has = await self._existing_log(topic, name)
            older_end = -1  # of a log that Redis has from a backup, and the bucket continues
            if has and what.chain.end > has.log_end and what.chain.start <= max(has.log_start, before.log_start):
                older_end = has.log_end
            if dry_run:
                state = "done" if has is None or older_end >= 0 else "exists"
            else:
                state = await store(
                    self._storage, self._prefix, name, topic.id, topic.created_ms, what, before, older_end
                )
            if state == "exists" and (has := await self._existing_log(topic, name)):
                if what.chain.end > has.log_end:
                    found.problems.append(
                        f"{name}: the bucket has later records, up to offset {what.log_end - 1}, but they do not"
                        f" continue those in Redis, which end at {has.log_end}"
                    )
                self._ends[name] = has
                result.kept += 1
                return
            if state != "done":
                raise _refused(f"{name} has got records meanwhile; fix: stop its producers, and run this again.")
            self._ends[name] = what
            result.records += what.log_end - what.log_start
            result.lost += max(0, before.log_end - (what.log_end if what.chain.objects else before.log_start))
            if unused := [each for each in what.chain.unused if each.first_offset >= before.log_start]:
                first = unused[0].first_offset
                last = max(each.last_offset for each in unused)
                found.problems.append(
                    f"{name}: {len(unused)} objects between the offsets {first} and {last} do not belong to the log,"
                    " because others are missing or newer"
                )

        for some in split_into_chunks(range(topic.partitions), AT_ONCE):
            await asyncio.gather(*map(one, some))

    async def _existing_log(self, topic: Topic, name: TopicPartition) -> Restored | None:
        """What Redis has of a partition."""
        key = PartitionKeys(self._prefix, name).state
        topic_id, first, start, end = await self._storage.call(key, "HMGET", key, "id", "first", "start", "next")
        return Restored(Chain((), ()), int(first or start), int(end)) if topic_id == topic.hex else None

    def _restored_topic(self, name: str, stored: bytes) -> Topic:
        """The topic. If Redis does not have it, it is newer than all others that had its name."""
        topic = unpack_topic(name, stored, None)
        existing = self._existing.get(name)
        if existing is not None and existing.id == topic.id:
            return existing
        return replace(
            topic, created_ms=max(self._now_ms, topic.created_ms, existing.created_ms + 1 if existing else 0)
        )

    async def _restore_topics(self, topics: Sequence[Topic]) -> None:
        words: list[bytes | str] = []
        for topic in topics:
            existing = self._existing.get(topic.name)
            if existing is None or existing.id != topic.id:
                before = self._stored.get(topic.name, b"")
                stored = orjson.loads(self._snapshot.topics[topic.name]) | {"created_ms": topic.created_ms}
                words += topic.name, before, orjson.dumps(stored)
        if not words:
            return
        keys = (self._keys.topics, self._keys.versions, self._keys.changes)
        changed = await self._durability.write(self._storage, "tier_restore_topics", keys, words, repeatable=False)
        if changed:
            raise _refused(f"Topic {changed.decode()} was created meanwhile; fix: stop the apps, and run this again.")

    async def _restore_groups(self, found: Recovered, *, dry_run: bool) -> None:
        async def one(group: str, offsets: Mapping[str, bytes]) -> None:
            words = [word for name, entry in offsets.items() for word in (name, self._moved(name, entry, found))]
            key = GroupKeys(self._prefix, group).offsets
            found.groups += 1
            if dry_run:
                found.offsets += len(offsets)
                return
            stored = await self._storage.run(script("tier_restore_offsets"), (key,), words)
            found.offsets += stored
            names = (self._keys.groups, self._keys.changed_groups)
            await self._storage.run(script("store_group_summary"), names, (group, summary(None), "unlisted", most))

        groups = [each for each in self._snapshot.groups.items() if each[1]]  # share groups have no offsets there
        most = max(self._settings.groups_max, len(groups))
        for some in split_into_chunks(groups, AT_ONCE):
            await asyncio.gather(*(one(*each) for each in some))

    def _moved(self, name: str, entry: bytes, found: Recovered) -> bytes:
        """A committed offset that exists in the restored log."""
        what = self._ends.get(partition_of(name.encode()))
        if what is None:
            return entry
        offset, _, *rest = orjson.loads(entry)
        if what.log_start <= offset <= what.log_end:
            return entry
        found.lowered += offset > what.log_end
        return orjson.dumps([min(max(offset, what.log_start), what.log_end), -1, *rest])


def _refused(sentence: str) -> StorageError:
    return StorageError(ErrorCode.KAFKA_STORAGE_ERROR, sentence)
