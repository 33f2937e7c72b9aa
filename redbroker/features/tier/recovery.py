"""Restores an emptied Redis from the bucket: topics, configs, offsets, ACLs, quotas, and where the records are.

    1. the last snapshot        topics with their ids, and the rest
    2. LIST                     the names of all objects
    3. in Redis                 cluster id, owner, ACLs, quotas; then logs and offsets; at last all topics at once

No record is copied. Each step adds only what is missing, so a recovery that was killed can run again. Workers and
clients see a topic only when its logs and the offsets of its consumers are complete.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.audit.changes import Changes, record_without_engine
from redbroker.engine.groups.event_batch import build_head
from redbroker.engine.groups.group_list import encode_summary
from redbroker.engine.groups.group_types import pack
from redbroker.engine.groups.offsets import parse_partition_field
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys, SecurityKeys
from redbroker.engine.log.delayed_events import EVENT_ID_PREFIX
from redbroker.engine.metadata.level import check_level
from redbroker.engine.metadata.security import Security
from redbroker.engine.metadata.topic import Topic, unpack_topic
from redbroker.engine.metadata.workers import CLUSTER_ID
from redbroker.engine.rules.consumer_group import ConsumerGroup
from redbroker.engine.rules.done_journal import POINTER_PREFIX, drop_pointer
from redbroker.engine.scripts import script
from redbroker.engine.storage import StorageError, parse_hash
from redbroker.features.tier import LUA
from redbroker.features.tier.chain import Chain
from redbroker.features.tier.objects import LogObject, format_meta_path, format_topics_path
from redbroker.features.tier.owner import OWNED, Owner, list_clusters
from redbroker.features.tier.restoring import (
    NO_OLDER_LOG,
    UNKNOWN_LOG,
    RestoredLog,
    Restoring,
    plan_restore,
    store_restored_log,
)
from redbroker.features.tier.snapshots import RECOVERY, UNFINISHED, Snapshot, Snapshots

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket
    from redbroker.settings.config import Settings

AT_ONCE = 50
ALIVE_MS = 300_000
"""A cluster that still runs replaces its token in the bucket in less time."""
EXAMPLES_MAX = 3
MEMBER_CHANGES = ("static", "static_gone", "sessions", "gone", "watch", "unwatch", "expired", "owners", "owners_gone")
"""The fields of the argument `changes` of swap_group.lua that are empty for a group without members."""


@dataclass
class RestoredTopic:
    """The result for one topic. Its counts are of offsets; `lost` of those after the bucket's, up to the snapshot."""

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
    """Return the id of the cluster to restore if the user has named none.

    Raises StorageError if the bucket has no cluster, or several.
    """
    recovery = await storage.call(keys.tier, "HGET", keys.tier, RECOVERY) or b""
    if recovery.startswith(UNFINISHED):  # an earlier recovery was killed: continue with its cluster
        return recovery.removeprefix(UNFINISHED).decode()
    candidates = await list_clusters(bucket)
    current_id = await storage.call(keys.cluster, "GET", keys.cluster)
    if current_id is not None and not await storage.call(keys.topics, "HLEN", keys.topics):
        # Redis has an id but no topics, so a worker has probably created this id after Redis lost its data.
        other_ids = [cluster_id for cluster_id in candidates if cluster_id != current_id.decode()]
        candidates = other_ids or candidates
    if len(candidates) == 1:
        return candidates[0]
    if not candidates:
        raise _build_refusal(
            f"{bucket.url} has no cluster; fix: check the URL. It must be that of the setting tier_url."
        )
    descriptions = []
    for cluster_id in candidates:
        description = await _describe_cluster(bucket, cluster_id)
        descriptions.append(description)
    choices = ", ".join(descriptions)
    raise _build_refusal(f"{bucket.url} has {len(candidates)} clusters; fix: add --cluster with one of {choices}.")


async def _describe_cluster(bucket: Bucket, cluster_id: str) -> str:
    """Return the id of a cluster, followed by the time of its last snapshot if it has one."""
    paths = await bucket.list_sizes(format_meta_path(cluster_id))
    names = [path.rpartition("/")[2] for path in paths]
    times_ms = [int(name) for name in names if name.isdecimal()]
    if not times_ms:
        return cluster_id
    last_written = datetime.fromtimestamp(max(times_ms) / 1000, UTC)
    return f"{cluster_id} (last written {last_written:%Y-%m-%d %H:%M} UTC)"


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
        self._stored_topics: dict[str, bytes] = {}  # the topics that Redis has
        self._existing_topics: dict[str, Topic] = {}
        self._skipped_topics: set[str] = set()  # topics in Redis that have records, and are not those of the snapshot
        self._now_ms = 0  # the time of Redis
        self._restored_logs: dict[TopicPartition, RestoredLog] = {}

    async def prepare(self, *, before_ms: int | None = None, missing: bool = False) -> bool:
        """Read the last snapshot, and check that Redis has nothing that would be lost.

        With `before_ms`, read the last snapshot up to that time. With `missing`, keep the topics that Redis has. Return
        whether another cluster with this id may still run: it has written to the bucket in the last minutes.

        Raises StorageError if Redis is not empty, if workers use another cluster id, or if there is no snapshot.
        """
        await check_level(self._storage, self._keys)
        await self._check_workers()
        seconds, microseconds = map(int, await self._storage.call(self._keys.topics, "TIME"))
        self._now_ms = seconds * 1000 + microseconds // 1000
        self._snapshot = await self._load_last_snapshot(before_ms)
        self._stored_topics = parse_hash(await self._storage.call(self._keys.topics, "HGETALL", self._keys.topics))
        self._existing_topics = {name: unpack_topic(name, value, None) for name, value in self._stored_topics.items()}
        other_topics = []
        for name, topic in self._existing_topics.items():
            in_snapshot = self._snapshot.topics.get(name)
            is_other_topic = in_snapshot is None or unpack_topic(name, in_snapshot, None).id != topic.id
            if is_other_topic and (await self._has_records(topic) or await self._has_delayed_events(topic)):
                other_topics.append(name)
        if other_topics and not missing:
            examples = ", ".join(other_topics[:EXAMPLES_MAX]) + (" …" if len(other_topics) > EXAMPLES_MAX else "")
            raise _build_refusal(
                f"Redis is not empty: it has records of other topics ({examples}); fix: delete these topics, or add"
                " --missing to keep them and restore the rest."
            )
        self._skipped_topics = set(other_topics)
        # A running cluster keeps replacing its owner token in the bucket.
        silent_ms = time.time() * 1000 - await self._owner.read_token_time_ms()
        return silent_ms < ALIVE_MS and not await self._owner.is_own_token()

    async def run(self, *, dry_run: bool = False, only_read: bool = False) -> Recovered:
        """Restore what is missing, and return a report. With `dry_run`, only report what would be restored.

        With `only_read`, another cluster stays the owner of the bucket.
        """
        snapshot = self._snapshot
        share_groups: set[str] = set()
        for logs in snapshot.logs.values():
            for log_state in logs:
                share_groups.update(log_state.shares)
        report = Recovered(self._cluster_id, snapshot.time_ms, groups=len(share_groups))
        for name in sorted(self._skipped_topics & snapshot.topics.keys()):
            report.problems.append(f"{name}: not restored, because Redis has another topic with this name")
        if not dry_run:
            await self._begin(only_read=only_read)
        objects = await self._list_objects()
        ids_in_bucket = {topic_id for topic_id, _ in objects}
        ids_in_snapshot = {orjson.loads(stored)["id"] for stored in snapshot.topics.values()}
        deleted_ids = {entry[:32] for entry in snapshot.waste}  # an entry is `<topic id> <name>`
        unknown_ids = ids_in_bucket - ids_in_snapshot - deleted_ids
        if unknown_ids:
            report.problems.append(
                f"Topics in the bucket that were deleted, or created after the last snapshot: {len(unknown_ids)}"
            )
        topics = [
            self._build_restored_topic(name, stored)
            for name, stored in snapshot.topics.items()
            if name not in self._skipped_topics
        ]
        for topic in topics:
            await self._restore_logs(topic, objects, report, dry_run=dry_run)
        await self._restore_groups(report, dry_run=dry_run)
        if not dry_run:
            await self._restore_topics(topics)
            # Restore the offsets again: until the topics existed, a worker may have deleted their offsets as obsolete.
            unused_report = Recovered(cluster_id="", snapshot_ms=0)
            await self._restore_groups(unused_report, dry_run=False)
            await self._finish(only_read=only_read)
        return report

    # --- checks ------------------------------------------------------------------------------------------------

    async def _check_workers(self) -> None:
        """Raise StorageError if a live worker uses another cluster id than the one to restore."""
        keys = self._keys
        current_id = await self._storage.call(keys.cluster, "GET", keys.cluster)
        no_known_version = ""
        _version, workers, _changed = await self._storage.run(
            script("live_workers"),
            (keys.workers, keys.beats, keys.versions),
            (no_known_version, self._settings.worker_timeout_ms),
        )
        # Prefer the id that each worker reports. One that was started before Redis lost its data still uses the old
        # id, even if a command has stored a new one in Redis since.
        default_id = (current_id or self._cluster_id.encode()).decode()
        cluster_ids = [orjson.loads(worker).get("settings", {}).get(CLUSTER_ID, default_id) for worker in workers]
        other_ids = [cluster_id for cluster_id in cluster_ids if cluster_id != self._cluster_id]
        if other_ids:
            raise _build_refusal(
                f"{len(other_ids)} workers run with a new cluster id, {other_ids[0]}; fix: stop them, restore, and"
                " start them again."
            )

    async def _load_last_snapshot(self, before_ms: int | None) -> Snapshot:
        """Return the newest usable snapshot that was written up to `before_ms`, or at any time if that is None.

        If there is none, raise the error of the newest unusable one, or else StorageError.
        """
        first_error: KafkaError | None = None
        sizes_by_time = await self._snapshots.find()
        for time_ms, nbytes in sizes_by_time.items():
            if before_ms is None or time_ms <= before_ms:
                try:
                    return await self._snapshots.read(time_ms, nbytes)
                except StorageError:
                    raise
                except KafkaError as failure:
                    first_error = first_error or failure
        raise first_error or _build_refusal(
            f"{self._bucket.url} has no snapshot of cluster {self._cluster_id}; fix: check the cluster id. The first"
            " snapshot is written a minute after the start of a worker with the setting tier_url."
        )

    async def _has_records(self, topic: Topic) -> bool:
        """Return whether Redis has a record in any partition of this topic."""
        key_pattern = PartitionKeys.states(self._prefix, topic.name)
        for indexes in split_into_chunks(range(topic.partitions), AT_ONCE):
            state_keys = [key_pattern % index for index in indexes]
            bounds = await asyncio.gather(
                *(self._storage.call(key, "HMGET", key, "start", "next") for key in state_keys)
            )
            if any(end is not None and start != end for start, end in bounds):
                return True
        return False

    async def _has_delayed_events(self, topic: Topic) -> bool:
        """Return whether a delayed event waits in any partition of this topic."""
        for indexes in split_into_chunks(range(topic.partitions), AT_ONCE):
            keys = [PartitionKeys(self._prefix, TopicPartition(topic.name, index)) for index in indexes]
            if any(await asyncio.gather(*map(self._has_events_in, keys))):
                return True
        return False

    async def _has_events_in(self, keys: PartitionKeys) -> bool:
        """Return whether a partition has a delayed event, and not only delayed jobs."""
        members = await self._storage.call(keys.delayed, "ZRANGE", keys.delayed, 0, 0)
        return any(member.startswith(EVENT_ID_PREFIX) for member in members)

    # --- steps -------------------------------------------------------------------------------------------------

    async def _begin(self, *, only_read: bool) -> None:
        """Mark the recovery as unfinished, and restore what comes before the logs.

        This is the level of the data, the cluster id, the owner, ACLs, quotas, and the list of deleted topics. Raises
        StorageError if Redis uses another bucket, or if it owns this one and should `only_read` it.
        """
        keys = self._keys
        snapshot = self._snapshot
        if only_read and await self._owner.is_own_token():
            raise _build_refusal("This Redis owns the bucket; fix: use --only-read with another, empty Redis.")
        expected_url = ""  # the script stores our URL only if Redis has none, and returns the one that Redis has then
        url = (
            await self._storage.run(script("tier_open", LUA), (keys.tier,), (self._bucket.url, expected_url))
        ).decode()
        if url.rstrip("/") != self._bucket.url:
            raise _build_refusal(
                f"The workers use {url}, not {self._bucket.url}; fix: set tier_url to the bucket to restore."
            )
        if snapshot.needs:  # the format level of the data, and the first version of RedBroker that can open it
            level_keys = (keys.needs, keys.versions, keys.changes)
            await self._durability.write(self._storage, "raise_level", level_keys, snapshot.needs, required=True)
        await self._storage.call(keys.tier, "HSET", keys.tier, RECOVERY, UNFINISHED + self._cluster_id.encode())
        await self._storage.call(keys.cluster, "SET", keys.cluster, self._cluster_id)
        if only_read:
            await self._owner.make_read_only()
        elif await self._owner.compare() != OWNED or not await self._owner.read_token_time_ms():  # 0: no token yet
            await self._owner.claim()
        await self._restore_security()
        await self._restore_deleted_topics()

    async def _restore_security(self) -> None:
        """Restore the ACLs if Redis has none, and the quotas if it has none."""
        keys = self._keys
        snapshot = self._snapshot
        changes = Changes(self._storage, keys, self._settings)
        security = Security(
            storage=self._storage,
            keys=SecurityKeys(self._prefix),
            meta_keys=keys,
            settings=self._settings,
            durability=self._durability,
            changes=changes,
        )
        await security.load()
        acls = None if security.acls else snapshot.hashes.get("acls")
        quotas = None if security.quotas else snapshot.hashes.get("quotas")
        if acls or quotas:
            await security.change(acls=acls, quotas=quotas)

    async def _restore_deleted_topics(self) -> None:
        """Restore the list of deleted topics whose objects must be deleted. Remove the restored topics from it."""
        keys = self._keys
        snapshot = self._snapshot
        for name, due_ms in snapshot.waste.items():
            await self._storage.call(keys.waste, "ZADD", keys.waste, "NX", due_ms, name)
        # A restored topic may have been deleted after this snapshot was written. Its objects must stay now.
        for name, stored in snapshot.topics.items():
            topic_id = orjson.loads(stored)["id"]
            await self._storage.call(keys.waste, "ZREM", keys.waste, f"{topic_id} {name}")
            await self._storage.call(keys.deleted, "HDEL", keys.deleted, topic_id)

    async def _finish(self, *, only_read: bool) -> None:
        """Restore the configs of brokers and groups if Redis has none, and mark the recovery as finished.

        Unless this cluster should `only_read`, it claims the bucket again if needed. The audit log gets a note.
        """
        keys = self._keys
        snapshot = self._snapshot
        for key, name in ((keys.configs, "configs"), (keys.group_configs, "group_configs")):
            if snapshot.hashes.get(name) and not await self._storage.call(key, "HLEN", key):
                script_keys = key, keys.versions, keys.changes, keys.journal
                await self._storage.run(script("set_configs"), script_keys, (orjson.dumps(snapshot.hashes[name]),))
        # If the old cluster still runs, it may have written its owner token to the bucket again during the recovery.
        if not only_read and await self._owner.compare() != OWNED:
            await self._owner.claim()
        await record_without_engine(
            self._storage, self._settings, "restore from the bucket", cluster_id=self._cluster_id
        )
        await self._storage.call(keys.tier, "HSET", keys.tier, RECOVERY, int(time.time() * 1000))

    async def _list_objects(self) -> dict[tuple[str, int], list[LogObject]]:
        """List all objects of the cluster in the bucket, by topic id and partition."""
        objects: dict[tuple[str, int], list[LogObject]] = {}
        async for page in self._bucket.list(format_topics_path(self._cluster_id)):
            for path, _ in page:
                *_, topic_id, partition, name = path.split("/")
                if log_object := LogObject.read(name):
                    objects.setdefault((topic_id, int(partition)), []).append(log_object)
        return objects

    async def _restore_logs(
        self, topic: Topic, objects: Mapping[tuple[str, int], Sequence[LogObject]], report: Recovered, *, dry_run: bool
    ) -> None:
        """Restore the logs of all partitions of a topic, and add the topic to the report."""
        topic_report = RestoredTopic(topic.name, topic.partitions)
        report.topics.append(topic_report)
        for indexes in split_into_chunks(range(topic.partitions), AT_ONCE):
            restorations = []
            for index in indexes:
                partition_objects = objects.get((topic.id.hex, index), ())
                restorations.append(
                    self._restore_log(topic, index, partition_objects, topic_report, report.problems, dry_run=dry_run)
                )
            await asyncio.gather(*restorations)

    async def _restore_log(
        self,
        topic: Topic,
        partition_index: int,
        objects: Sequence[LogObject],
        topic_report: RestoredTopic,
        problems: list[str],
        *,
        dry_run: bool,
    ) -> None:
        """Restore the log of one partition from its objects. Add the outcome to `topic_report` and `problems`.

        A log that Redis has is kept, unless it is from a backup and the bucket continues it. Raises StorageError if the
        partition gets records meanwhile.
        """
        name = TopicPartition(topic.name, partition_index)
        logs = self._snapshot.logs.get(topic.id.hex, ())
        last_known = logs[partition_index] if partition_index < len(logs) else UNKNOWN_LOG
        if last_known.log_end < 0:  # the log was missing already at this snapshot, so look in older ones
            last_known = await self._restoring.find_last_known_state(topic.id.hex, partition_index)
        plan = plan_restore(objects, last_known)
        existing = await self._load_existing_log(topic, name)
        # If the log in Redis is from a backup and may be replaced, `older_end` is its end offset.
        older_end = NO_OLDER_LOG
        if existing:
            has_later_records = plan.chain.end > existing.log_end
            has_all_earlier_records = plan.chain.start <= max(existing.log_start, last_known.log_start)
            if has_later_records and has_all_earlier_records:
                older_end = existing.log_end
        if dry_run:
            outcome = "done" if existing is None or older_end != NO_OLDER_LOG else "exists"
        else:
            outcome = await store_restored_log(
                self._storage,
                self._prefix,
                name,
                topic.id,
                topic.created_ms,
                plan=plan,
                last_known=last_known,
                older_end=older_end,
            )
        if outcome == "exists":
            existing = await self._load_existing_log(topic, name)
            if existing:
                if plan.chain.end > existing.log_end:
                    problems.append(
                        f"{name}: the bucket has later records, up to offset {plan.log_end - 1}, but they do not"
                        f" continue those in Redis, which end at {existing.log_end}"
                    )
                self._restored_logs[name] = existing
                topic_report.kept += 1
                return
        if outcome != "done":
            raise _build_refusal(f"{name} has got records meanwhile; fix: stop its producers, and run this again.")
        self._restored_logs[name] = plan
        topic_report.records += plan.log_end - plan.log_start
        first_lost_offset = plan.log_end if plan.chain.objects else last_known.log_start
        topic_report.lost += max(0, last_known.log_end - first_lost_offset)
        unused = [log_object for log_object in plan.chain.unused if log_object.first_offset >= last_known.log_start]
        if unused:
            first = unused[0].first_offset
            last = max(log_object.last_offset for log_object in unused)
            problems.append(
                f"{name}: {len(unused)} objects between the offsets {first} and {last} do not belong to the log,"
                " because others are missing or newer"
            )

    async def _load_existing_log(self, topic: Topic, name: TopicPartition) -> RestoredLog | None:
        """Return where the log of a partition starts and ends in Redis, or None if Redis has none for this topic."""
        key = PartitionKeys(self._prefix, name).state
        topic_id, first, start, end = await self._storage.call(key, "HMGET", key, "id", "first", "start", "next")
        if topic_id != topic.hex:
            return None
        return RestoredLog(Chain(objects=(), unused=()), log_start=int(first or start), log_end=int(end))

    def _build_restored_topic(self, name: str, stored: bytes) -> Topic:
        """Return the topic to restore for an entry of the snapshot, or the one in Redis if it has the same id.

        A restored topic gets a creation time that makes it newer than all others that had its name.
        """
        topic = unpack_topic(name, stored, None)
        existing = self._existing_topics.get(name)
        if existing is not None and existing.id == topic.id:
            return existing
        created_ms = max(self._now_ms, topic.created_ms)
        if existing:
            created_ms = max(created_ms, existing.created_ms + 1)
        return replace(topic, created_ms=created_ms)

    async def _restore_topics(self, topics: Sequence[Topic]) -> None:
        """Store all topics that Redis lacks, in one step. Raises StorageError if one was created meanwhile."""
        args: list[bytes | str] = []
        for topic in topics:
            existing = self._existing_topics.get(topic.name)
            if existing is None or existing.id != topic.id:
                replaced_value = self._stored_topics.get(topic.name, b"")
                new_value = orjson.loads(self._snapshot.topics[topic.name]) | {"created_ms": topic.created_ms}
                if await self._has_delayed_events(topic):  # its first one may be newer than the snapshot
                    new_value["delayed_events"] = True
                args += topic.name, replaced_value, orjson.dumps(new_value)
        if not args:
            return
        keys = (self._keys.topics, self._keys.versions, self._keys.changes)
        conflicting_name = await self._durability.write(
            self._storage, "tier_restore_topics", keys, args, folder=LUA, repeatable=False
        )
        if conflicting_name:
            raise _build_refusal(
                f"Topic {conflicting_name.decode()} was created meanwhile; fix: stop the apps, and run this again."
            )

    async def _restore_groups(self, report: Recovered, *, dry_run: bool) -> None:
        """Restore the missing committed offsets of all groups, list the groups, and count both in the report."""
        # Groups without committed offsets, such as share groups, are skipped.
        groups = [(group, offsets) for group, offsets in self._snapshot.groups.items() if offsets]
        groups_max = max(self._settings.groups_max, len(groups))

        async def restore_group(group: str, offsets: Mapping[str, bytes]) -> None:
            args: list[str | bytes] = []
            for partition_name, entry in offsets.items():
                args += (partition_name, self._clamp_commit(partition_name, _drop_journal(entry), report))
            key = GroupKeys(self._prefix, group).offsets
            report.groups += 1
            if dry_run:
                report.offsets += len(offsets)
                return
            stored_count = await self._storage.run(script("tier_restore_offsets", LUA), (key,), args)
            report.offsets += stored_count
            # Add the group to the list of groups. "unlisted" leaves it unchanged if it is listed already.
            list_keys = (self._keys.groups, self._keys.changed_groups)
            await self._storage.run(
                script("store_group_summary"), list_keys, (group, encode_summary(None), "unlisted", groups_max)
            )

        for chunk in split_into_chunks(groups, AT_ONCE):
            await asyncio.gather(*(restore_group(group, offsets) for group, offsets in chunk))
        if not dry_run:
            for owing in split_into_chunks(list(self._snapshot.owed_topics.items()), AT_ONCE):
                await asyncio.gather(*(self._restore_owed_topics(group, topics) for group, topics in owing))

    async def _restore_owed_topics(self, name: str, topics: Sequence[str]) -> None:
        """Create a group that owes these topics, unless it has run again. Otherwise retention would delete its work."""
        group = ConsumerGroup(owed_topics=frozenset(topics))
        groups_max = max(self._settings.groups_max, len(self._snapshot.groups))
        list_keys = (self._keys.groups, self._keys.changed_groups)
        await self._storage.run(
            script("store_group_summary"), list_keys, (name, encode_summary(group), "unlisted", groups_max)
        )
        keys = GroupKeys(self._prefix, name)
        script_keys = (keys.state, keys.head, keys.sessions, keys.beats, keys.assignment, keys.wake)
        changes = orjson.dumps({"head": build_head(group), **dict.fromkeys(MEMBER_CHANGES, ())})
        missing_version = "0"
        args = (missing_version, RECOVERY, pack(group, {}), 0, 0, changes)  # no wake-up, and no deadline
        await self._storage.run(script("swap_group"), script_keys, args)

    def _clamp_commit(self, partition_name: str, entry: bytes, report: Recovered) -> bytes:
        """Return a stored commit, with its offset moved to the start or end of the restored log if it is outside.

        A moved offset loses its leader epoch. The report counts those that were lowered.
        """
        restored_log = self._restored_logs.get(parse_partition_field(partition_name.encode()))
        if restored_log is None:
            return entry
        offset, _leader_epoch, *other_values = orjson.loads(entry)
        if restored_log.log_start <= offset <= restored_log.log_end:
            return entry
        if offset > restored_log.log_end:
            report.lowered += 1
        clamped_offset = min(max(offset, restored_log.log_start), restored_log.log_end)
        unknown_leader_epoch = -1
        return orjson.dumps([clamped_offset, unknown_leader_epoch, *other_values])


def _drop_journal(entry: bytes) -> bytes:
    """Return a stored commit without its journal of done records, which no snapshot has. So these are due again."""
    if POINTER_PREFIX.encode() not in entry:
        return entry
    offset, leader_epoch, metadata, *other_values = orjson.loads(entry)
    return orjson.dumps([offset, leader_epoch, drop_pointer(offset, metadata), *other_values])


def _build_refusal(message: str) -> StorageError:
    return StorageError(ErrorCode.KAFKA_STORAGE_ERROR, message)
