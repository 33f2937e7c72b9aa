"""Create, change and delete topics, for all workers.

Redis stores all topics in one hash, and one script makes each change. So if two workers create the same topic, only one
succeeds. Every process caches all topics, and follows their changes (follower.py). If nothing has changed, a reload is
one small call.

A topic that is deleted and created again gets a new id.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import UUID

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.engine.audit.changes import format_assignments
from redbroker.engine.keys import EMPTIED, PartitionKeys
from redbroker.engine.metadata.configs import Configs
from redbroker.engine.metadata.creators import Creators
from redbroker.engine.metadata.deletions import Deletions, DropPartitions
from redbroker.engine.metadata.follower import NotifiedFollower, parse_changes
from redbroker.engine.metadata.level import LEVEL
from redbroker.engine.metadata.topic import (
    NAME_LENGTH_MAX,
    Topic,
    check_name,
    new_topic_id,
    pack_topic,
    repack_as_erased,
    repack_topic,
    repack_with_delayed_events,
)
from redbroker.engine.metadata.topic_cache import TopicCache
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier
from redbroker.engine.storage import parse_hash
from redbroker.settings.kafka_configs.tiering import check_tiering, check_tiering_defaults, is_tiered
from redbroker.settings.kafka_configs.values import ConfigValue, parse_topic_configs, resolve_topic_defaults

if TYPE_CHECKING:
    from redbroker.engine.audit.changes import Changes, Note
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Address, Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

LOST_REFRESHES = 3
"""If Redis was emptied, new processes cannot begin until the old ones have not confirmed it for so many reloads."""
LOGS_ASKED = 16
"""So many partitions of a new topic are asked if they have records. With hash slots, they are on all masters."""
SWAP_ATTEMPTS = 20
SERIOUS_ERRORS = (ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.UNSUPPORTED_VERSION)
"""Errors of a reload that last: the list of topics is lost, or this process is too old for the data."""

OpenPartitions = Callable[[Topic, int], Awaitable[None]]
TierProblem = Callable[[], str | None]
"""Returns the reason why topics cannot become tiered now, and the fix."""


def no_bucket() -> str:
    """Return why topics cannot become tiered in a cluster without a bucket."""
    return "The cluster has no bucket. Set tier_url for all workers."


class Topics(TopicCache, NotifiedFollower):
    """The topics: read from the cache, changed in Redis."""

    gap_s = 0.05

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        settings: Settings,
        durability: Durability,
        changes: Changes,
        open_partitions: OpenPartitions,
        drop_partitions: DropPartitions,
        tier_problem: TierProblem = no_bucket,
        interval_multiplier: IntervalMultiplier = get_default_multiplier,
    ) -> None:
        followed = keys.topics, keys.configs, keys.group_configs, keys.deleted, keys.versions, keys.needs
        TopicCache.__init__(self, settings)
        NotifiedFollower.__init__(
            self, storage, "load_topics", (*followed, keys.journal), settings, interval_multiplier
        )
        self._keys = keys
        self._durability = durability
        self._changes = changes
        self._open_partitions = open_partitions
        self._tier_problem = tier_problem
        self._deletions = Deletions(storage, keys, drop_partitions)
        self._creators = Creators(storage, keys.topics, keys.topic_creators, "topics_max", settings.topics_max)
        self.configs = Configs(settings, durability, keys, self._store_configs, self._check_defaults)
        self._read_version = 0  # the version in Redis of what is cached
        self._local_changes: dict[str, int] = {}  # topics changed in the cache without a reload, with their versions
        self._error_reported = False  # a serious error of the reloads was logged
        self._lost = False
        self.on_vanished: Callable[[Topic], None] = lambda topic: None
        """Is called for a topic that is gone because Redis has returned empty, or with older data."""
        self.losses = 0
        """How often Redis was empty, although there were topics."""
        self.is_listed = True  # an engine reads all topics when it opens
        # The partitions and configs that `ensure` was last called with, by topic.
        self._ensured: dict[str, tuple[int | None, Mapping[str, ConfigValue | None] | None]] = {}

    # --- read from Redis -----------------------------------------------------------------------------------

    async def find(self, name: str) -> Topic | None:
        """Return the topic with this name, or None. If it is not cached, ask Redis and cache it: it may be new."""
        topic = self._topics.get(name)
        if topic is not None:
            return topic
        stored = await self._storage.call(self._keys.topics, "HGET", self._keys.topics, name)
        if not stored:
            return None
        topic = self._put(name, stored)
        self._local_changes.setdefault(name, 0)  # so the next reload reads it again; 0: its version is unknown
        return topic

    async def refresh(self) -> None:
        """Read the topics that have changed. Only through the Kafka port is this cheaper than `reload`."""
        await self.reload()

    async def catch_up(self, names: Iterable[str]) -> None:
        """Do nothing, because notifications keep this cache up to date.

        Consumers call this before they begin. It is only needed if they connect through the Kafka port, whose
        implementation must load the topics first.
        """

    @property
    def forbids_creation(self) -> str:
        """The setting that forbids the SDK to create a topic at its first use, or an empty string."""
        if self.configs.client_creates_topics:
            return ""
        if self.configs.own_settings.auto_create_topics:
            return "the cluster's auto.create.topics.enable"
        return "auto_create_topics"

    async def may_write(self, name: str) -> bool:
        """Return True: a process with direct access to Redis may write to any topic, and create it."""
        return True

    def get_replication_factor(self, topic: Topic) -> int:
        """Return 1: a topic has no factor of its own, because Redis decides the copies of all topics."""
        return 1

    async def auto_create(self, name: str) -> Topic | None:
        """Return a topic for a producer of the SDK. Create a missing one, or return None if that is forbidden."""
        if self.forbids_creation:
            return await self.find(name)
        return await self.ensure(name)

    async def exists(self, topic: Topic) -> bool:
        """Return whether this topic still exists, and was not replaced by another one with its name."""
        return await self.load_current(topic) is not None

    async def load_current(self, topic: Topic) -> Topic | None:
        """Return this topic as Redis has it now. None if it was deleted, also if another one has its name."""
        stored = await self._storage.call(self._keys.topics, "HGET", self._keys.topics, topic.name)
        current = None if stored is None else self._unpack(topic.name, stored)
        return current if current is not None and current.id == topic.id else None

    async def load_erased_ms(self, names: Collection[str]) -> dict[str, int]:
        """Return `erased_ms` of those of these topics that have had an erasure. It asks Redis: a cache can be late."""
        if not names:
            return {}
        entries = await self._storage.call(self._keys.topics, "HMGET", self._keys.topics, *names)
        topics = [self._unpack(name, stored) for name, stored in zip(names, entries, strict=True) if stored]
        return {topic.name: topic.erased_ms for topic in topics if topic.erased_ms}

    @property
    def lost(self) -> bool:
        """Whether Redis is empty, although it had tiered topics. Until that is fixed, groups and topic changes fail."""
        return self._lost

    def check_lost(self, code: ErrorCode = ErrorCode.KAFKA_STORAGE_ERROR) -> None:
        """Raise an error with `code` if Redis was emptied although it had tiered topics.

        Their records can be restored from the bucket. Until then, clients must neither create the topics again nor
        begin without their offsets. A process that starts after the loss does not know of it.
        """
        if self._lost:
            raise KafkaError(
                code,
                "Redis has lost its data, or has a wrong folder: then correct that, and all processes continue. The"
                " bucket has the older records. To begin without them, restart all workers and apps."
                " To keep them, fix: redbroker tier recover",
                kind="redis_lost_data",
            )

    async def confirm(self) -> None:
        """Check with Redis that it was not emptied, and raise COORDINATOR_NOT_AVAILABLE if it was.

        Call it before reporting to a client that a group or its offsets do not exist. It does nothing without tiered
        topics, because then no data can be restored from the bucket.
        """
        if self._tiered:
            with contextlib.suppress(KafkaError):
                await self.reload()
            self.check_lost(ErrorCode.COORDINATOR_NOT_AVAILABLE)

    # --- change --------------------------------------------------------------------------------------------

    async def create(
        self,
        name: str,
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue | None] | None = None,
        *,
        validate_only: bool = False,
    ) -> Topic:
        """Create a topic and its logs. If `partitions` is None or -1, it gets `num_partitions`.

        Raises TOPIC_ALREADY_EXISTS, INVALID_TOPIC_EXCEPTION, INVALID_PARTITIONS, INVALID_CONFIG or POLICY_VIOLATION.

        If Redis has lost the list of topics, but still has logs with this name, the topic takes over their id and so
        keeps their records.
        """
        check_name(name)
        count = self._settings.num_partitions if partitions in (None, -1) else partitions
        assert count is not None
        self._check_partition_count(count)
        overrides = parse_topic_configs(configs or {})
        self._check_configs(overrides, before=None)
        topic_id = new_topic_id()
        if validate_only:
            await self._check_new(name)
            return Topic(name, topic_id, count, overrides, created_ms=0, defaults=self._defaults)
        if self._tiered:
            await self.reload()  # raises an error if Redis was emptied
        if surviving_logs := await self._find_surviving_logs(name):
            topic_id, former_count = surviving_logs
            if partitions in (None, -1):
                count = max(count, former_count)
        keys = self._keys
        script_keys = keys.topics, keys.versions, keys.changes, keys.journal
        args = (name, topic_id.hex, count, orjson.dumps(overrides))
        audit_note = self._changes.build_note("create topic", topic=name, partitions=count)
        version, created_ms = await self._creators.create(
            name, lambda limit: self._write("create_topic", script_keys, (*args, limit), audit_note)
        )
        stored = pack_topic(topic_id, count, overrides, int(created_ms))
        topic = self._cache_written(int(version), name, stored)
        await self._open_logs(topic, first_partition=0)
        if surviving_logs and await self._has_stored_events(topic):
            await self.mark_delayed_events(topic)  # waiting events are appended only in topics with this mark
            return self.by_id(topic.id) or topic
        return topic

    async def _has_stored_events(self, topic: Topic) -> bool:
        """Return whether a partition of a topic has ever stored a delayed event."""
        for partition in range(topic.partitions):
            state = PartitionKeys(self._settings.key_prefix, TopicPartition(topic.name, partition)).state
            with contextlib.suppress(KafkaError):  # its master may be away, and the next delayed send marks the topic
                if await self._storage.call(state, "HEXISTS", state, "events", fail_fast=True):
                    return True
        return False

    async def _find_surviving_logs(self, name: str) -> tuple[UUID, int] | None:
        """Look for logs of a topic that Redis has lost from the list. Return its id and its number of partitions.

        If one master of a cluster comes back empty, the list of topics can be lost while other masters still have
        records. Creating the topic with a new id would delete those. Return None if there are no logs, or if the topic
        is still listed or was deleted.
        """

        def load_topic_id(partition: int) -> Awaitable[bytes | None]:
            state = PartitionKeys(self._settings.key_prefix, TopicPartition(name, partition)).state
            return self._storage.call(state, "HGET", state, "id", fail_fast=True)

        ids_by_partition: dict[int, bytes] = {}
        for first in range(0, self._settings.partitions_max, LOGS_ASKED):
            partitions = range(first, first + LOGS_ASKED)
            replies = await asyncio.gather(*map(load_topic_id, partitions), return_exceptions=True)
            ids_by_partition |= {
                partition: reply
                for partition, reply in zip(partitions, replies, strict=True)
                if isinstance(reply, bytes)
            }
            if max(ids_by_partition, default=-1) < first:  # none of these partitions has a log
                break
        if not ids_by_partition:
            return None
        last_partition = max(ids_by_partition)
        for key, field in ((self._keys.topics, name), (self._keys.deleted, ids_by_partition[last_partition])):
            if await self._storage.call(key, "HEXISTS", key, field):
                return None
        if await load_topic_id(last_partition) != ids_by_partition[last_partition]:  # a deletion has just ended
            return None
        log.warning("Topic %s was lost, but not all of its records. It is created with them.", name)
        return UUID(ids_by_partition[last_partition].decode()), last_partition + 1

    async def ensure(
        self,
        name: str,
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue | None] | None = None,
        *,
        replicas_min: int = 1,
        creating: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> Topic:
        """Return the topic with this name, and create it if there is none.

        Several processes can do so at the same time. `partitions` and `configs` are remembered: if the topic is lost
        later, for example with the data of Redis, a call with only its name creates it in the same way.

        `creating` returns a context manager that is entered around each attempt to create the topic. `replicas_min` has
        no effect, because Redis decides the copies.
        """
        if partitions is not None or configs is not None:
            self._ensured[name] = partitions, configs
        partitions, configs = self._ensured.get(name, (None, None))
        topic = self._topics.get(name)
        if topic is not None:
            return topic
        check_name(name)
        for _ in range(SWAP_ATTEMPTS):
            if topic := await self.find(name):
                return topic
            try:
                async with creating():
                    topic = await self.create(name, partitions, configs)
            except KafkaError as error:
                if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS:
                    raise
            else:
                log.info("Created topic %s with %s.", name, format_count(topic.partitions, "partition"))
                return topic
        raise KafkaError(
            ErrorCode.LEADER_NOT_AVAILABLE,
            f"Topic {name} is created and deleted too often. Retry later.",
        )

    async def delete(self, name: str) -> None:
        """Delete a topic and its logs. Raises UNKNOWN_TOPIC_OR_PARTITION.

        If a Redis master is unreachable, a worker deletes its logs later.
        """
        _, topic = await self._read_topic(name)
        keys = self._keys
        version = await self._write(
            "delete_topic",
            (keys.topics, keys.deleted, keys.versions, keys.changes, keys.journal, keys.tier, keys.waste),
            (name, topic.hex),
            self._changes.build_note("delete topic", topic=name),
        )
        self._local_changes[name] = int(version)  # so that an older reply to a reload does not bring the topic back
        self._remove(topic)
        self._creators.forget(name)
        try:
            await self._deletions.drop(topic)
        except KafkaError as error:
            log.warning("Topic %s is deleted. Some of its records will be deleted later: %s", name, error)

    async def grow(self, name: str, count: int, *, validate_only: bool = False) -> Topic:
        """Add partitions to a topic, up to `count`. Raises INVALID_PARTITIONS if it has as many already."""

        def add_partitions(topic: Topic) -> tuple[int, Mapping[str, str | None]]:
            if count <= topic.partitions:
                raise KafkaError(
                    ErrorCode.INVALID_PARTITIONS,
                    f"Topic {name} already has {topic.partitions} partitions. They can only be increased, not set to"
                    f" {count}.",
                )
            self._check_partition_count(count)
            return count, {}

        audit_note = self._changes.build_note("add partitions", topic=name, partitions=count)
        before, after = await self._swap(name, add_partitions, audit_note, validate_only=validate_only)
        if not validate_only:
            await self._open_logs(after, before.partitions)
        return after

    async def configure(
        self,
        name: str,
        set: Mapping[str, ConfigValue | None],
        unset: Iterable[str] = (),
        *,
        validate_only: bool = False,
    ) -> Topic:
        """Change the configs of a topic: remove those in `unset`, then add those in `set`. Raises INVALID_CONFIG."""
        removed = frozenset(unset)

        def change_configs(topic: Topic) -> tuple[int, Mapping[str, str | None]]:
            kept = {key: value for key, value in topic.configs.items() if key not in removed}
            overrides = parse_topic_configs({**kept, **set})
            self._check_configs(overrides, topic)
            return topic.partitions, dict.fromkeys(removed) | {key: overrides[key] for key in set}

        audit_note = self._changes.build_note(
            "change configs", topic=name, **format_assignments(dict.fromkeys(removed) | dict(set))
        )
        _, after = await self._swap(name, change_configs, audit_note, validate_only=validate_only)
        return after

    async def mark_delayed_events(self, topic: Topic) -> None:
        """Set `has_delayed_events` of a topic, and wait until the replicas have that. Raises KafkaError.

        Only topics with this flag are watched for due events. It also writes if the topic has the flag already, because
        the process that has set it may still wait for the replicas.
        """
        await self._mark(topic, repack_with_delayed_events)

    async def mark_erased(self, topic: Topic, now_ms: int) -> None:
        """Raise `erased_ms` of a topic, and wait until the replicas have that. Raises KafkaError."""
        await self._mark(topic, partial(repack_as_erased, now_ms=now_ms))

    async def _mark(self, topic: Topic, repack: Callable[[bytes], bytes]) -> None:
        keys = self._keys
        script_keys = (keys.topics, keys.versions, keys.changes, keys.journal)
        for _ in range(SWAP_ATTEMPTS):
            stored, current = await self._read_topic(topic.name)
            if current.id != topic.id:
                raise KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, f"Topic {topic.name} was deleted and created again.")
            packed = repack(stored)
            args = (topic.name, stored, packed)
            version = int(await self._durability.write(self._storage, "swap_topic", script_keys, args, required=True))
            if version:  # 0: another process was faster
                self._cache_written(version, topic.name, packed)
                return
        message = f"Topic {topic.name} is changed too often at the moment. Retry later."
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)

    # --- reload --------------------------------------------------------------------------------------------

    async def stored_version(self) -> tuple[Address, int]:
        """Return the master that stores topics and configs, and the version that it has now."""
        key = self._keys.versions
        version = await self._storage.call(key, "HGET", key, "topics")
        return self._storage.master_of(key), int(version or 0)

    async def reload(self, *, check: bool = False) -> None:
        """Read the topics and configs that have changed.

        Raises KAFKA_STORAGE_ERROR if Redis has lost the list of topics. If the stored version is unchanged, that is
        noticed only with `check`.

        Raises UNSUPPORTED_VERSION if a topic has an unknown form, after it has read all others. Skipping such a topic
        would make it look deleted, and then its committed offsets would be deleted, too.
        """
        await self._catch_up(partial(self._reload, check), shared=not check)

    async def _reload(self, check: bool) -> None:
        """Read the changes, and also the topics that this process has cached without a reload.

        A failover may have lost what this process has written or looked up, and the journal would not show that. So
        these topics are read by name. If the read fails, they are remembered for the next reload.
        """
        local_changes = self._local_changes
        self._local_changes = {}
        try:
            await self._load(check, local_changes)
        except BaseException:
            self._local_changes = local_changes | self._local_changes
            raise

    async def _load(self, check: bool, names: Iterable[str]) -> None:
        """Update the cache from the journal of changes in Redis and the topics in `names`. Notice if Redis was emptied.

        If it was, and there were tiered topics, the cache stays as it is and this raises, because those can be restored
        from the bucket. Otherwise the loss is logged, and stored for `redbroker doctor`. With `check`, a lost list of
        topics is an error even if the version is unchanged.
        """
        position, *reply = await self._read_journal(int(check), LEVEL, *names)
        version = int(position.partition(b" ")[0])
        had_topics = bool(self._read_version and self._topics)
        was_emptied = had_topics and (version == 0 or await self._has_journal_restarted(reply))
        if was_emptied and not self._lost:
            self.losses += 1
        # Version 0 means that Redis is empty. Update this before the early return, because the data may be back
        # unchanged.
        self._lost = version == 0 and bool(self._tiered)
        if not reply:  # nothing has changed
            return
        if self._lost:
            await self._block_new_processes()
        self.check_lost()  # raises if `_lost`
        if was_emptied:
            log.error(
                "Redis was emptied, by FLUSHALL, FLUSHDB (as in a cache.clear()) or a lost disk. All topics (%d) and"
                " groups are lost, with their jobs. fix: stop workers and apps, and restore a backup. Until then, new"
                " records go to new topics.",
                len(self._topics),
            )
        has_gone_back = was_emptied or version < self._read_version
        former_topics = list(self._topics.values()) if has_gone_back else []
        with self._moving_to(position):
            self._apply_reply(reply, version)
        self._read_version = version
        for topic in former_topics:
            if self.by_id(topic.id) is None:
                self.on_vanished(topic)
        if was_emptied:
            with contextlib.suppress(KafkaError):  # it is logged, and a worker also publishes it
                key = self._keys.losses
                await self._storage.call(key, "ZADD", key, "NX", int(time.time() * 1000), EMPTIED)

    async def _block_new_processes(self) -> None:
        """Note in Redis that it has lost tiered topics, so that new processes refuse to start on the empty data.

        The note expires after `LOST_REFRESHES` reload intervals, unless a process that knows of the loss renews it.
        """
        keys = self._keys
        call = partial(self._storage.call, keys.versions)
        duration_ms = LOST_REFRESHES * self._settings.metadata_refresh_ms
        seconds, microseconds = await call("TIME")
        now_ms = int(seconds) * 1000 + int(microseconds) // 1000
        await call("HSET", keys.versions, "lost_until", now_ms + duration_ms)

    def _apply_reply(self, reply: list[Any], version: int) -> None:
        """Update the cached topics, configs and unfinished deletions from a reply of load_topics.lua at `version`."""
        is_complete, changes, *hashes = reply
        topics = parse_changes(changes)
        deleted, *configs = map(parse_hash, hashes)  # `configs` is empty, or has the broker and the group configs
        if is_complete:  # the reply has all topics, so the others were removed
            removed_names = self._topics.keys() - topics.keys()
            topics = dict.fromkeys(removed_names) | topics
        for name, written_version in self._local_changes.items():
            if written_version > version:  # this process has changed it after Redis has replied
                topics.pop(name, None)
        if configs and self.configs.read(*configs):
            self._notify()  # groups read their configs when the topics have changed
        self._deletions.track_unfinished(deleted)
        self._update(topics, self.configs.broker)

    async def _has_journal_restarted(self, reply: list[Any]) -> bool:
        """Return whether Redis was emptied since the last read, and a topic was created after that.

        `reply` is that of load_topics.lua, and has all topics in this case. The oldest entry of the journal then has no
        predecessor (version 0), but is newer than the last read.
        """
        is_complete = reply and reply[0]
        if not is_complete:
            return False
        key = self._keys.journal
        oldest_entries = await self._storage.call(key, "ZRANGE", key, 0, 0)
        if not oldest_entries:
            return False
        version, previous_version, *_ = oldest_entries[0].split()
        return previous_version == b"0" and int(version) > self._read_version

    async def _poll(self) -> bool:
        """Reload, and finish abandoned deletions. Return whether that has succeeded. Log a serious error only once."""
        try:
            # An idle process first makes the cheaper check whether anything has changed.
            if not self._storage.idleness.is_idle or await self._may_be_outdated():
                await self.reload(check=True)
            self._error_reported = False
            await self._deletions.finish_abandoned()
        except KafkaError as error:  # the connection logs an unreachable server
            level = logging.DEBUG
            if error.code in SERIOUS_ERRORS and not self._error_reported:
                level = logging.ERROR
                self._error_reported = True
            log.log(level, "The topics could not be reloaded: %s", error.message)
            return False
        return True

    async def _may_be_outdated(self) -> bool:
        """Return whether a reload may find something new. This takes one command, and a reload six."""
        if self._local_changes or self._error_reported:
            return True
        _, version = await self.stored_version()
        return version != self._read_version

    # --- private -------------------------------------------------------------------------------------------

    async def _store_configs(self, key: bytes, values: Mapping[str, str | None], *, audit: bool) -> None:
        """Change fields of a hash of configs, and reload.

        A value of None removes its field. With `audit`, the audit log gets the change.
        """
        if not values:
            return
        keys = self._keys
        audit_note = self._changes.build_note("change configs", **format_assignments(values)) if audit else ((), ())
        script_keys = key, keys.versions, keys.changes, keys.journal
        await self._write("set_configs", script_keys, (orjson.dumps(values),), audit_note)
        await self.reload()

    def _check_configs(self, configs: Mapping[str, str], before: Topic | None) -> None:
        """Raise INVALID_CONFIG if a topic cannot have these configs. `before` is the topic if it exists."""
        self._durability.check(configs, before.configs if before else {})
        values = {**self._defaults, **configs}
        tiered_before = before is not None and before.tiered
        if is_tiered(values) and not tiered_before and (reason := self._tier_problem()):
            raise KafkaError(ErrorCode.INVALID_CONFIG, f"The topic cannot be tiered (remote.storage.enable). {reason}")
        check_tiering(values, tiered_before)

    def _check_defaults(self, broker_configs: Mapping[str, str]) -> None:
        """Raise INVALID_REQUEST if these broker configs contradict each other, or would compact a tiered topic."""
        defaults = resolve_topic_defaults(broker_configs, self._static_configs)
        check_tiering_defaults(defaults)
        if "compact" not in defaults["cleanup.policy"]:
            return
        for topic in self._topics.values():
            if topic.tiered and "cleanup.policy" not in topic.configs:
                raise KafkaError(
                    ErrorCode.INVALID_REQUEST,
                    f"log.cleanup.policy cannot contain compact, because it applies to the tiered topic {topic.name}."
                    " Set cleanup.policy=delete on the topic first.",
                )

    def _check_partition_count(self, count: int) -> None:
        """Raise INVALID_PARTITIONS or POLICY_VIOLATION if a topic cannot have this many partitions."""
        if count < 1:
            raise KafkaError(ErrorCode.INVALID_PARTITIONS, f"A topic needs at least 1 partition, not {count}.")
        if count > self._settings.partitions_max:
            raise KafkaError(
                ErrorCode.POLICY_VIOLATION,
                f"{count} partitions are too many. The setting partitions_max allows {self._settings.partitions_max}.",
            )

    async def _check_new(self, name: str) -> None:
        """Raise the errors that create_topic.lua would return."""
        await self.reload()
        if name in self._topics:
            raise KafkaError(ErrorCode.TOPIC_ALREADY_EXISTS, f"Topic {name} already exists.")
        if len(self._topics) >= self._settings.topics_max:
            raise KafkaError(
                ErrorCode.POLICY_VIOLATION, f"topics_max ({self._settings.topics_max}) topics exist already."
            )
        if other := self._find_colliding(name):
            raise KafkaError(ErrorCode.INVALID_TOPIC_EXCEPTION, f"Topic {name} collides with existing topic {other}.")

    async def _read_topic(self, name: str) -> tuple[bytes, Topic]:
        """Read a topic from Redis, and return it as stored and decoded. Raise UNKNOWN_TOPIC_OR_PARTITION."""
        stored = await self._storage.call(self._keys.topics, "HGET", self._keys.topics, name)
        if stored is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"There is no topic {name[:NAME_LENGTH_MAX]!r}.")
        return stored, self._unpack(name, stored)

    async def _write(self, operation: str, keys: tuple[bytes, ...], args: tuple[Any, ...], audit_note: Note) -> Any:
        """Run a script that changes metadata, with its entry for the audit log, and wait for the replicas."""
        note_keys, note_args = audit_note
        # If too few copies confirm the change, log a warning instead of raising a timeout. Kafka's clients do not retry
        # such a request, and a retry by the user would fail, for example because the topic exists by then.
        return await self._durability.write(
            self._storage, operation, (*keys, *note_keys), (*args, *note_args), repeatable=False
        )

    async def _swap(
        self,
        name: str,
        change: Callable[[Topic], tuple[int, Mapping[str, str | None]]],
        audit_note: Note,
        *,
        validate_only: bool,
    ) -> tuple[Topic, Topic]:
        """Read a topic, change it, and store it by compare and set. Return the topic before and after.

        `change` returns the new number of partitions and the changed configs. It is called again if another process was
        faster. With `validate_only`, nothing is stored.
        """
        keys = self._keys
        for _ in range(SWAP_ATTEMPTS):
            stored, before = await self._read_topic(name)
            packed = repack_topic(stored, *change(before))
            if validate_only:
                return before, self._unpack(name, packed)
            script_keys = (keys.topics, keys.versions, keys.changes, keys.journal)
            version = int(await self._write("swap_topic", script_keys, (name, stored, packed), audit_note))
            if version:  # 0: another process was faster
                return before, self._cache_written(version, name, packed)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"Topic {name} is changed too often at the moment. Retry later.")

    async def _open_logs(self, topic: Topic, first_partition: int) -> None:
        """Open the logs from `first_partition` on. If this fails, log a warning: the first append opens them."""
        try:
            await self._open_partitions(topic, first_partition)
        except KafkaError as error:
            log.warning("Topic %s is created. Some of its partitions will be opened later: %s", topic.name, error)

    def _cache_written(self, version: int, name: str, stored: bytes) -> Topic:
        """Cache a topic that this process has written at `version`, and return it.

        A reload may have read a newer version while this process waited for replicas. Then the cache stays as it is,
        and its topic is returned if that has the same id.
        """
        if version > self._read_version:
            self._local_changes[name] = version  # `_reload` reads it again, in case a failover loses the write
            return self._put(name, stored)
        written = self._unpack(name, stored)
        newer = self._topics.get(name)
        return written if newer is None or newer.id != written.id else newer
