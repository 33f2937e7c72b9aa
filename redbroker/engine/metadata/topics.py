"""Create, change and delete topics, for all workers.

Redis stores all topics in one hash, and one script makes each change. So if two workers create the same topic, only one
succeeds. Every process caches all topics, and follows their changes (follower.py). If nothing has changed, a reload is
one small call.

A topic that is deleted and created again gets a new id.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any
from uuid import UUID

import orjson

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.audit.changes import assignments
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.metadata.configs import Configs
from redbroker.engine.metadata.creators import Creators
from redbroker.engine.metadata.deletions import Deletions, DropPartitions
from redbroker.engine.metadata.follower import NotifiedFollower, parse_changes
from redbroker.engine.metadata.level import LEVEL
from redbroker.engine.metadata.topic import NAME_LENGTH_MAX, Topic, check_name, new_topic_id, pack_topic, repack_topic
from redbroker.engine.metadata.topic_cache import TopicCache
from redbroker.engine.storage import parse_hash
from redbroker.settings.kafka_configs.tiering import check_tiering, check_tiering_defaults, is_tiered
from redbroker.settings.kafka_configs.values import ConfigValue, parse_configs, topic_defaults

if TYPE_CHECKING:
    from redbroker.engine.audit.changes import Changes, Note
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Address, Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(logger_name(__name__))

LOST_REFRESHES = 3
"""If Redis was emptied, new processes cannot begin until the old ones have not confirmed it for so many reloads."""
LOGS_ASKED = 16
"""So many partitions of a new topic are asked if they have records. With hash slots, they are on all masters."""
SWAP_ATTEMPTS = 20
SERIOUS = (ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.UNSUPPORTED_VERSION)
"""Errors of a reload that last: the list of topics is lost, or this process is too old for the data."""

OpenPartitions = Callable[[Topic, int], Awaitable[None]]
TierProblem = Callable[[], str | None]
"""Returns the reason why topics cannot become tiered now, and the fix."""


def no_bucket() -> str:
    """The reason in a cluster without a bucket."""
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
    ) -> None:
        followed = keys.topics, keys.configs, keys.group_configs, keys.deleted, keys.versions, keys.lost, keys.needs
        TopicCache.__init__(self, settings)
        NotifiedFollower.__init__(self, storage, "load_topics", (*followed, keys.journal), settings)
        self._keys = keys
        self._durability = durability
        self._changes = changes
        self._open_partitions = open_partitions
        self._tier_problem = tier_problem
        self._deletions = Deletions(storage, keys, drop_partitions)
        self._creators = Creators(storage, keys.topics, keys.topic_creators, "topics_max", settings.topics_max)
        self.configs = Configs(settings, durability, keys, self._store_configs, self._check_defaults)
        self._read_version = 0  # the version in Redis of what is cached
        self._unread: dict[str, int] = {}  # topics that changed in the cache without a reload, and their versions
        self._reported = False  # a serious error of the reloads
        self._lost = False
        self.losses = 0
        """How often Redis was empty, although there were topics."""
        self._wanted: dict[str, tuple[int | None, Mapping[str, ConfigValue | None] | None]] = {}  # from `ensure`

    # --- read from Redis -----------------------------------------------------------------------------------

    async def find(self, name: str) -> Topic | None:
        """The topic with this name. If it is not cached, read it from Redis: it may be new."""
        topic = self._topics.get(name)
        if topic is None and (stored := await self._storage.call(self._keys.topics, "HGET", self._keys.topics, name)):
            topic = self._put(name, stored)
            self._unread.setdefault(name, 0)
        return topic

    async def catch_up(self, names: Iterable[str]) -> None:
        """Know these topics, or all, before a consumer begins. Here, notifications have brought them."""

    @property
    def forbids_creation(self) -> str:
        """The setting that forbids the SDK to create a topic at its first use, or an empty text."""
        if self.configs.client_creates_topics:
            return ""
        return (
            "the cluster's auto.create.topics.enable"
            if self.configs.own_settings.auto_create_topics
            else "auto_create_topics"
        )

    async def may_write(self, name: str) -> bool:
        """Whether this process may write to a topic, or create it if it does not exist."""
        return True

    async def auto_create(self, name: str) -> Topic | None:
        """The topic for a producer of the SDK. None if it does not exist, and may not be created."""
        return await (self.find(name) if self.forbids_creation else self.ensure(name))

    async def exists(self, topic: Topic) -> bool:
        """Whether this topic still exists, and was not replaced by another one with its name."""
        return await self.current(topic) is not None

    async def current(self, topic: Topic) -> Topic | None:
        """This topic as Redis has it now. None if it was deleted, also if another one has its name."""
        stored = await self._storage.call(self._keys.topics, "HGET", self._keys.topics, topic.name)
        current = None if stored is None else self._unpack(topic.name, stored)
        return current if current is not None and current.id == topic.id else None

    @property
    def lost(self) -> bool:
        """Whether Redis is empty, although it had tiered topics. Groups and changes of topics wait."""
        return self._lost

    def check_lost(self, code: ErrorCode = ErrorCode.KAFKA_STORAGE_ERROR) -> None:
        """Raise an error if Redis was emptied, and the records of tiered topics can be restored.

        Until then, clients must neither create the topics again nor begin without their offsets. A process that starts
        later does not know of the loss.
        """
        if self._lost:
            raise KafkaError(
                code,
                "Redis has lost its data, or has a wrong folder: then correct that, and all processes continue. The"
                " bucket has the older records; fix: redbroker tier recover. To begin"
                " without them, restart all workers and apps.",
            )

    async def confirm(self) -> None:
        """Ask Redis again if it was emptied. Call it if something is missing there that clients rely on.

        Raises COORDINATOR_NOT_AVAILABLE as `check_lost`. Without tiered topics, there is nothing to wait for.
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
        """
        check_name(name)
        count = self._settings.num_partitions if partitions in (None, -1) else partitions
        assert count is not None
        self._check_count(count)
        overrides = parse_configs(configs or {})
        self._check_configs(overrides, None)
        topic_id = new_topic_id()
        if validate_only:
            await self._check_new(name)
            return Topic(name, topic_id, count, overrides, 0, self._defaults)
        if self._tiered:
            await self.reload()  # raises an error if Redis was emptied
        if lost := await self._find_logs(name):
            topic_id = lost[0]
            count = max(count, lost[1]) if partitions in (None, -1) else count
        keys = self._keys
        changed = keys.topics, keys.versions, keys.changes, keys.journal
        args = (name, topic_id.hex, count, orjson.dumps(overrides))
        note = self._changes.note("create topic", topic=name, partitions=count)
        version, created = await self._creators.create(
            name, lambda most: self._write("create_topic", changed, (*args, most), note)
        )
        topic = self._wrote(int(version), name, pack_topic(topic_id, count, overrides, int(created)))
        await self._open(topic, 0)
        return topic

    async def _find_logs(self, name: str) -> tuple[UUID, int] | None:
        """The id of a lost topic whose logs exist, and how many partitions it has had. None if it was deleted.

        If one master of a cluster comes back empty, others still have records. A new id would delete them.
        """

        def stored_id(number: int) -> Awaitable[bytes | None]:
            state = PartitionKeys(self._settings.key_prefix, TopicPartition(name, number)).state
            return self._storage.call(state, "HGET", state, "id", fail_fast=True)

        ids: dict[int, bytes] = {}
        for first in range(0, self._settings.partitions_max, LOGS_ASKED):
            numbers = range(first, first + LOGS_ASKED)
            found = await asyncio.gather(*map(stored_id, numbers), return_exceptions=True)
            ids |= {each: id for each, id in zip(numbers, found, strict=True) if isinstance(id, bytes)}
            if max(ids, default=-1) < first:
                break
        if not ids:
            return None
        last = max(ids)
        for key, field in ((self._keys.topics, name), (self._keys.deleted, ids[last])):
            if await self._storage.call(key, "HEXISTS", key, field):
                return None
        if await stored_id(last) != ids[last]:  # a deletion has just ended
            return None
        log.warning("Topic %s was lost, but not all of its records. It is created with them.", name)
        return UUID(ids[last].decode()), last + 1

    async def ensure(
        self,
        name: str,
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue | None] | None = None,
        *,
        creating: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
    ) -> Topic:
        """The topic with this name. If there is none, create it. Several processes can call this at the same time.

        If it is lost later, for example with the data of Redis, calls with only its name create it in the same way.
        """
        if partitions is not None or configs is not None:
            self._wanted[name] = partitions, configs
        partitions, configs = self._wanted.get(name, (None, None))
        topic = self._topics.get(name)
        if topic is not None:
            return topic
        check_name(name)
        for _ in range(SWAP_ATTEMPTS):
            if topic := await self.find(name):
                return topic
            try:
                async with creating():
                    return await self.create(name, partitions, configs)
            except KafkaError as error:
                if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS:
                    raise
        raise KafkaError(
            ErrorCode.LEADER_NOT_AVAILABLE,
            f"Topic {name} is created and deleted too often. Retry later.",
        )

    async def delete(self, name: str) -> None:
        """Delete a topic and its logs. Raises UNKNOWN_TOPIC_OR_PARTITION.

        If a Redis master is unreachable, a worker deletes its logs later.
        """
        _, topic = await self._read(name)
        keys = self._keys
        version = await self._write(
            "delete_topic",
            (keys.topics, keys.deleted, keys.versions, keys.changes, keys.journal, keys.tier, keys.waste),
            (name, topic.hex),
            self._changes.note("delete topic", topic=name),
        )
        self._unread[name] = int(version)
        self._remove(topic)
        self._creators.forget(name)
        try:
            await self._deletions.drop(topic)
        except KafkaError as error:
            log.warning("Topic %s is deleted. Some of its records will be deleted later: %s", name, error)

    async def grow(self, name: str, count: int, *, validate_only: bool = False) -> Topic:
        """Add partitions to a topic, up to `count`. Raises INVALID_PARTITIONS if it has as many already."""

        def larger(topic: Topic) -> tuple[int, Mapping[str, str | None]]:
            if count <= topic.partitions:
                raise KafkaError(
                    ErrorCode.INVALID_PARTITIONS,
                    f"Topic {name} already has {topic.partitions} partitions. They can only be increased, not set to"
                    f" {count}.",
                )
            self._check_count(count)
            return count, {}

        note = self._changes.note("add partitions", topic=name, partitions=count)
        before, after = await self._swap(name, larger, validate_only, note)
        if not validate_only:
            await self._open(after, before.partitions)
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
        gone = frozenset(unset)

        def changed(topic: Topic) -> tuple[int, Mapping[str, str | None]]:
            kept = {key: value for key, value in topic.configs.items() if key not in gone}
            overrides = parse_configs({**kept, **set})
            self._check_configs(overrides, topic)
            return topic.partitions, dict.fromkeys(gone) | {key: overrides[key] for key in set}

        note = self._changes.note("change configs", topic=name, **assignments(dict.fromkeys(gone) | dict(set)))
        _, after = await self._swap(name, changed, validate_only, note)
        return after

    # --- reload --------------------------------------------------------------------------------------------

    async def stored_version(self) -> tuple[Address, int]:
        """Return the master that stores topics and configs, and the version that it has now."""
        key = self._keys.versions
        version = await self._storage.call(key, "HGET", key, "topics")
        return self._storage.master_of(key), int(version or 0)

    async def reload(self, *, check: bool = False) -> None:
        """Read the topics and configs that have changed.

        Raises KAFKA_STORAGE_ERROR if Redis has lost the list of topics. If the version is unchanged, this is noticed
        only with `check`. Raises UNSUPPORTED_VERSION, after it has read all others, if a topic has an unknown form. It
        must not seem to be deleted: its committed offsets would be deleted, too.
        """
        await self._catch_up(partial(self._reload, check), shared=not check)

    async def _reload(self, check: bool) -> None:
        # A failover may have lost what this process has written or found. Then the journal does not name it.
        unread = self._unread
        self._unread = {}
        try:
            await self._load(check, unread)
        except BaseException:
            self._unread = unread | self._unread
            raise

    async def _load(self, check: bool, names: Iterable[str]) -> None:
        keys = self._keys
        position, *reply = await self._ask(int(check), LEVEL, *names)
        version = int(position.partition(b" ")[0])
        emptied = bool(self._read_version and self._topics) and (version == 0 or await self._began_again(reply))
        self.losses += emptied and not self._lost
        self._lost = version == 0 and bool(self._tiered)  # also if the position is known: the data can be back
        if not reply:
            return
        if self._lost:
            call = partial(self._storage.call, keys.lost)
            lost_ms = LOST_REFRESHES * self._settings.metadata_refresh_ms
            _, (now_s, now_us) = await asyncio.gather(call("SET", keys.lost, "1", "PX", lost_ms), call("TIME"))
            await call("HSET", keys.versions, "lost_until", int(now_s) * 1000 + int(now_us) // 1000 + lost_ms)
        self.check_lost()
        if emptied:
            log.error(
                "Redis was emptied, by FLUSHALL, FLUSHDB (as in a cache.clear()) or a lost disk. All topics (%d) and"
                " groups are lost, with their jobs. fix: stop workers and apps, and restore a backup. Until then, new"
                " records go to new topics.",
                len(self._topics),
            )
        complete, changes, *others = reply
        with self._moving_to(position):
            topics = parse_changes(changes)
            deleted, *configs = map(parse_hash, others)
            if complete:
                topics = dict.fromkeys(self._topics.keys() - topics.keys()) | topics
            for name, written in self._unread.items():
                if written > version:  # this process has changed it after Redis has replied
                    topics.pop(name, None)
            if configs and self.configs.read(*configs):
                self._notify()  # groups read their configs when the topics have changed
            self._deletions.note(deleted)
            self._update(topics, self.configs.broker)
        self._read_version = version

    async def _began_again(self, reply: list[Any]) -> bool:
        """Whether the very first change in Redis is newer than the last read: a topic was created after the loss."""
        key = self._keys.journal
        is_complete = reply and reply[0]
        first = await self._storage.call(key, "ZRANGE", key, 0, 0) if is_complete else ()
        return any(before == b"0" and int(at) > self._read_version for at, before, *_ in map(bytes.split, first))

    async def _poll(self) -> bool:
        try:
            await self.reload(check=True)
            self._reported = False
            await self._deletions.finish_abandoned()
        except KafkaError as error:  # the connection logs an unreachable server
            level = logging.ERROR if error.code in SERIOUS and not self._reported else logging.DEBUG
            log.log(level, "The topics could not be reloaded: %s", error.message)
            self._reported |= level == logging.ERROR
            return False
        return True

    # --- private -------------------------------------------------------------------------------------------

    async def _store_configs(self, key: bytes, values: Mapping[str, str | None], noted: bool) -> None:
        if not values:
            return
        keys = self._keys
        note = self._changes.note("change configs", **assignments(values)) if noted else ((), ())
        changed = key, keys.versions, keys.changes, keys.journal
        await self._write("set_configs", changed, (orjson.dumps(values),), note)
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
        defaults = topic_defaults(broker_configs, self._static)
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

    def _check_count(self, count: int) -> None:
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
        if other := self._colliding(name):
            raise KafkaError(ErrorCode.INVALID_TOPIC_EXCEPTION, f"Topic {name} collides with existing topic {other}.")

    async def _read(self, name: str) -> tuple[bytes, Topic]:
        stored = await self._storage.call(self._keys.topics, "HGET", self._keys.topics, name)
        if stored is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"There is no topic {name[:NAME_LENGTH_MAX]!r}.")
        return stored, self._unpack(name, stored)

    async def _write(self, name: str, keys: tuple[bytes, ...], args: tuple[Any, ...], note: Note) -> Any:
        # Kafka's clients do not repeat a change that timed out. If the user does, it fails: the topic exists.
        return await self._durability.write(self._storage, name, (*keys, *note[0]), (*args, *note[1]), repeatable=False)

    async def _swap(
        self,
        name: str,
        change: Callable[[Topic], tuple[int, Mapping[str, str | None]]],
        validate_only: bool,
        note: Note,
    ) -> tuple[Topic, Topic]:
        """Read a topic, change it, and store it unless it was changed meanwhile. Returns it before and after."""
        keys = self._keys
        for _ in range(SWAP_ATTEMPTS):
            stored, before = await self._read(name)
            packed = repack_topic(stored, *change(before))
            if validate_only:
                return before, self._unpack(name, packed)
            version = int(
                await self._write(
                    "swap_topic", (keys.topics, keys.versions, keys.changes, keys.journal), (name, stored, packed), note
                )
            )
            if version:
                return before, self._wrote(version, name, packed)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"Topic {name} is changed too often at the moment. Retry later.")

    async def _open(self, topic: Topic, first: int) -> None:
        """Open the logs from partition `first` on. If this fails, the first append opens them."""
        try:
            await self._open_partitions(topic, first)
        except KafkaError as error:
            log.warning("Topic %s is created. Some of its partitions will be opened later: %s", topic.name, error)

    def _wrote(self, version: int, name: str, stored: bytes) -> Topic:
        """Cache a topic that this process has written, unless a newer version was read while it waited for replicas."""
        if version > self._read_version:
            self._unread[name] = version
            return self._put(name, stored)
        written = self._unpack(name, stored)
        newer = self._topics.get(name)
        return written if newer is None or newer.id != written.id else newer
