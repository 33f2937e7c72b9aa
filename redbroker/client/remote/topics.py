"""The topics that a process may see, with their configs and leaders.

Kafka's protocol has no notifications. So the topics that the process has asked for are read every
`metadata_refresh_ms`, and after an error. The list of all others is read rarely, and only if the process has asked for
it. A producer with `preload_topics=False` never does, so its cost does not depend on the number of topics.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.background import wait_for_event
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.types import split_into_chunks
from redbroker.base.units import format_count
from redbroker.client.remote.brokers import INT32_MAX, parse_error
from redbroker.client.remote.outage import OutageLog
from redbroker.client.remote.remedies import is_temporary
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS, Topic, check_name
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.settings.kafka_configs.values import parse_topic_configs, resolve_topic_defaults

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.target import Address
    from redbroker.engine.interface import Configs
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

TOPIC_RESOURCE_TYPE = 2
"""The type of resource in the APIs for configs."""
LIST_INTERVAL_S = 60.0
"""The list of all topics is read again after this time."""
FORGET_S = 60.0
"""A topic that does not exist is no longer requested if the process has not asked for it for this long."""
REFUSED_RETRY_S = 10.0
"""Topics that this login may not see are requested again after this time."""
GAP_S = 0.12
"""The least time between two reads in the background."""
GAP_S_MAX = 0.5
"""While errors continue, the time between two reads grows up to this."""
SPREAD_S = 2.0
"""Within this time, all brokers know of a new topic."""
QUOTA_RETRY_S = 300.0
"""For this long, the creation of a topic is retried while a quota rejects it."""
DESCRIBED_AT_ONCE = 200
BROKER_DEFAULT = -1
"""In CreateTopics, Kafka's value for the default number of partitions or of replicas."""
MISSING_MAX = 1_000
"""For so many topics that do not exist, the process keeps asking."""
MISSING_TOPIC_ERRORS = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.INVALID_TOPIC_EXCEPTION})


class Leader(NamedTuple):
    """The leader of a partition."""

    node_id: int
    epoch: int


class TopicConfigs(NamedTuple):
    """The configs that are set on a topic, and the values of the others."""

    overrides: Mapping[str, str]
    defaults: Mapping[str, str] | None


class CachedTopic(NamedTuple):
    """A topic, the leader of each partition, and when the process saw the topic first.

    `replication_factor` is the number of replicas of the partition that has the fewest.
    """

    topic: Topic
    leaders: Mapping[int, Leader]
    replication_factor: int
    since_s: float


class RemoteTopics:
    """Caches the topics of the brokers, and creates and configures topics. It implements `ClientTopics`.

    A topic is "in use" after the process has asked for it by name or id. `refused` has the error of each one that this
    login may not see. `is_listed` is False until the first `reload` has succeeded: `all` has only the topics in use.
    """

    losses = 0  # how often the storage has lost its data: a client of the Kafka port cannot detect that

    def __init__(self, brokers: Brokers, settings: Settings) -> None:
        self._brokers = brokers
        self._settings = settings
        self.refused: dict[str, KafkaError] = {}
        self.forbids_creation = "" if settings.auto_create_topics else "auto_create_topics"
        self.is_listed = False
        self._needs_list = False
        self._topics: dict[str, Topic] = {}
        self._cached_by_id: dict[UUID, CachedTopic] = {}
        self._names_in_use: set[str] = set()
        self._missing_since_s: dict[str, float] = {}  # names in use without a topic, until they are asked for again
        self._refused_s = 0.0  # when the refused topics were asked for
        self._watchers: set[Callable[[], None]] = set()
        self._changed = asyncio.Event()
        self._read_lock = asyncio.Lock()
        self._auto_create_lock = asyncio.Lock()
        self._listed_s = -LIST_INTERVAL_S  # when the last read of all topics began
        self._refreshed_s = -LIST_INTERVAL_S  # when the last read of the topics in use began

    def get(self, name: str) -> Topic | None:
        """Return a topic from the cache, or None.

        This also marks a valid name as in use: from then on, the topic's metadata is refreshed in the background. To
        bound that work, only about `MISSING_MAX` names of topics that do not exist are marked.
        """
        may_follow = name in self._topics or len(self._names_in_use) < len(self._topics) + MISSING_MAX
        if name not in self._names_in_use and may_follow:
            with contextlib.suppress(KafkaError, TypeError):
                check_name(name)
                self._names_in_use.add(name)
                self.changed()
        topic = self._topics.get(name)
        if topic is None:
            self._missing_since_s.pop(name, None)  # it is still wanted, so `_forget_if_unused` counts from the start
        return topic

    def by_id(self, topic_id: UUID) -> Topic | None:
        """Return the topic with this id from the cache, or None. From then on, it is refreshed in the background."""
        cached = self._cached_by_id.get(topic_id)
        return None if cached is None else self.get(cached.topic.name)

    def all(self) -> Mapping[str, Topic]:
        return self._topics

    def watch(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever a topic is added, changed or removed. Return the function that ends this.

        A watcher that waits for a missing topic must call `get` after each callback, or the topic is forgotten.
        """
        self._watchers.add(callback)
        return lambda: self._watchers.discard(callback)

    def changed(self) -> None:
        """Have the topics read again soon, in the background."""
        self._changed.set()

    def get_leader(self, topic: Topic, partition: int) -> Address | KafkaError:
        """Return the address of the partition's leader from the cache, or the error that says why there is none."""
        cached = self._cached_by_id.get(topic.id)
        if cached is None:
            return KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, f"The topic {topic.name} was deleted.")
        if partition not in cached.leaders:
            return KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, cached.topic.partition_error(partition))
        address = self._brokers.nodes.get(cached.leaders[partition].node_id)
        return address or KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, f"{topic.name}:{partition} has no leader now.")

    def get_leader_epoch(self, topic: Topic, partition: int) -> int:
        """Return the leader epoch of a partition from the cache; -1 if it is unknown."""
        cached = self._cached_by_id.get(topic.id)
        return cached.leaders[partition].epoch if cached and partition in cached.leaders else -1

    def get_replication_factor(self, topic: Topic) -> int:
        """Return the replication factor of a topic from the cache.

        It is 1 if it is unknown, and with workers, where Redis decides the copies of all topics.
        """
        cached = self._cached_by_id.get(topic.id)
        if cached is None or self._brokers.are_workers:
            return 1
        return cached.replication_factor

    # --- reading ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read the topics every `metadata_refresh_ms` and after `changed`, until cancelled. Logs an outage.

        Usually it reads only the topics that this process has asked for. If the list of all topics was ever needed,
        that is read every `LIST_INTERVAL_S`. The pause between two reads grows while errors keep asking for more.
        """
        outage = OutageLog("No broker has responded")
        backoff = Backoff(GAP_S, GAP_S_MAX)

        async def wait() -> None:
            if not self._changed.is_set():  # no error has asked for another read meanwhile
                backoff.failures = 0
            await wait_for_event(self._changed, self._settings.metadata_refresh_ms / 1000)
            self._changed.clear()

        async def read() -> None:
            try:
                if self._needs_list and time.monotonic() - self._listed_s > LIST_INTERVAL_S:
                    await self.reload()
                else:
                    await self.refresh()
            except KafkaError as error:
                outage.note(error)
            else:
                outage.end()
            await backoff.sleep()

        await repeat_after("The refresh of the topics", read, wait)

    async def reload(self) -> None:
        """Read the list of all topics into the cache, unless another task began to do so after this call.

        From then on, the list is also read in the background.
        """
        self._needs_list = True
        called_s = time.monotonic()
        async with self._read_lock:
            if self._listed_s <= called_s:  # otherwise another task has just done it
                began_s = time.monotonic()
                entries = await self._read_metadata(names=None)
                listed_names = {entry.name for entry in entries}
                for name in self._topics.keys() - listed_names - self._names_in_use:
                    self._remove(name)
                # The list omits topics that this login may not see, and does not say whose configs it may read. So ask
                # again by name for the topics that this process uses, and for new ones.
                names = self._choose_names_to_read() | {entry.name for entry in entries if self._needs_configs(entry)}
                other_entries = [entry for entry in entries if entry.name not in names]
                await self._update(other_entries + await self._read_metadata(names))
                self.is_listed = True
                self._listed_s = began_s
                self._refreshed_s = began_s

    async def refresh(self) -> None:
        """Read the topics in use into the cache, unless another task began to do so after this call."""
        called_s = time.monotonic()
        async with self._read_lock:
            if self._refreshed_s <= called_s:
                began_s = time.monotonic()
                entries = await self._read_metadata(self._choose_names_to_read())
                await self._update(entries)
                self._refreshed_s = began_s

    def _choose_names_to_read(self) -> set[str]:
        """Return the names of the topics to refresh: those that this process has asked for.

        Topics that this login may not see are included only once in `REFUSED_RETRY_S`, because brokers log each
        refusal, and slow the client down.
        """
        if time.monotonic() - self._refused_s < REFUSED_RETRY_S:
            return self._names_in_use - self.refused.keys()
        self._refused_s = time.monotonic()
        return self._names_in_use

    async def catch_up(self, names: Collection[str]) -> None:
        """Read these topics into the cache now, and keep them refreshed. Without names, read all topics.

        A failed read is ignored. Raises TOPIC_AUTHORIZATION_FAILED if this login may not see one of the topics.
        """
        for name in names:
            self.get(name)  # this marks it as in use, so that `refresh` reads it
            self.refused.pop(name, None)
        with contextlib.suppress(KafkaError):  # a consumer can also begin during an outage
            if names:
                await self.refresh()
            else:
                await self.reload()
        if refused_names := self.refused.keys() & names:
            raise self._brokers.make_permission_error(Permission.READ_TOPIC, refused_names.pop())

    async def find(self, name: str) -> Topic | None:
        """Return a topic from the cache, or else from a broker; None if it does not exist."""
        return self.get(name) or await self._look_up(name)

    async def _look_up(self, name: str, *, create: bool = False) -> Topic | None:
        """Read one topic from a broker into the cache, and return it; None if it does not exist. Raises other errors.

        With `create`, the broker creates it if the cluster allows that.
        """
        check_name(name)
        async with self._read_lock:
            [entry] = await self._read_metadata([name], create=create)
            if entry.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise self._brokers.make_permission_error(
                    Permission.CREATE_TOPIC if create else Permission.DESCRIBE_TOPIC, name
                )
            await self._update([entry])
        if entry.error_code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            self._brokers.check(entry)
        return self.get(name)

    async def _read_metadata(self, names: Collection[str] | None, *, create: bool = False) -> list[Any]:
        """Return the entries of these topics in a Metadata response.

        With None, return all but Kafka's internal topics, and without the permissions of this login, which cost the
        broker time for each topic.
        """
        topics = None if names is None else [{"name": name} for name in names]
        response = await self._brokers.load_metadata(
            topics=topics, allow_auto_topic_creation=create, include_topic_authorized_operations=bool(names)
        )
        return [entry for entry in response.topics if names or not entry.is_internal]

    async def _update(self, entries: Sequence[Any]) -> None:
        """Update the cache from the topic entries of a Metadata response, and read the configs of new or used topics.

        A topic that does not exist is removed, and one that this login may not see is noted in `refused`. After any
        other error, which may be temporary, the cached topic stays as it is.
        """
        configs = await self._read_configs([entry for entry in entries if self._needs_configs(entry)])
        for entry in entries:
            self.refused.pop(entry.name, None)
            if not entry.error_code:
                self._store_topic(entry, configs.get(entry.name))
            elif entry.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                self.refused[entry.name] = self._brokers.make_permission_error(Permission.DESCRIBE_TOPIC, entry.name)
            elif entry.error_code in MISSING_TOPIC_ERRORS:
                self._remove(entry.name)
                self._forget_if_unused(entry.name)

    def _needs_configs(self, entry: Any) -> bool:
        """Return whether the topic of a Metadata response exists, and is new or in use."""
        return not entry.error_code and (entry.name in self._names_in_use or entry.topic_id not in self._cached_by_id)

    async def _read_configs(self, entries: Sequence[Any]) -> dict[str, TopicConfigs]:
        """Read the configs of these topics of a Metadata response from a broker, and return them by topic name.

        If this login may not read a topic's configs, it gets the placeholder `HIDDEN_CONFIGS` as its defaults. A topic
        with any other error is left out.
        """
        configs: dict[str, TopicConfigs] = {}
        names = []
        for entry in entries:
            if _hides_configs(entry):  # do not ask: brokers log each denied request, and an alert counts them
                configs[entry.name] = TopicConfigs(overrides={}, defaults=HIDDEN_CONFIGS)
            else:
                names.append(entry.name)
        for chunk in split_into_chunks(names, DESCRIBED_AT_ONCE):
            resources = [
                {"resource_type": TOPIC_RESOURCE_TYPE, "resource_name": name, "configuration_keys": None}
                for name in chunk
            ]
            response = await self._brokers.ask("describe_configs", resources=resources)
            for result in response.results:
                if result.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                    configs[result.resource_name] = TopicConfigs(overrides={}, defaults=HIDDEN_CONFIGS)
                elif not result.error_code:
                    configs[result.resource_name] = _split_configs(result.configs)
        return configs

    def _store_topic(self, entry: Any, configs: TopicConfigs | None) -> None:
        """Store one topic of a Metadata response, and notify the watchers if more than its leaders has changed.

        Without `configs`, it keeps those that it had. A new one then gets `HIDDEN_CONFIGS`, which limit nothing.
        """
        previous = self._topics.get(entry.name)
        cached = self._cached_by_id.get(entry.topic_id)
        if configs is None:
            if cached is None:
                configs = TopicConfigs(overrides={}, defaults=HIDDEN_CONFIGS)
            else:
                configs = TopicConfigs(cached.topic.configs, cached.topic.defaults)
        leaders = dict(cached.leaders) if cached else {}  # a broker may not know of new partitions yet
        for partition in entry.partitions:
            known = leaders.get(partition.partition_index)
            # A Kafka broker may not know of the last election yet. Workers have the epoch of Redis, which can go back.
            is_outdated = known is not None and 0 <= partition.leader_epoch < known.epoch
            if not is_outdated or self._brokers.are_workers:
                leaders[partition.partition_index] = Leader(partition.leader_id, partition.leader_epoch)
        topic = Topic(entry.name, entry.topic_id, len(leaders), configs.overrides, defaults=configs.defaults)
        if previous is not None:
            if previous.id != topic.id:
                self._warn_of_loss(previous.name)
            if previous == topic and previous.defaults == configs.defaults:
                topic = previous  # callers detect a change by the identity of the object
            del self._cached_by_id[previous.id]
        self._topics[topic.name] = topic
        self._missing_since_s.pop(topic.name, None)
        replication_factor = min((len(partition.replica_nodes) for partition in entry.partitions), default=1)
        since_s = cached.since_s if cached else time.monotonic()
        self._cached_by_id[topic.id] = CachedTopic(topic, leaders, replication_factor, since_s)
        if topic is not previous:
            self._notify_watchers()

    def _remove(self, name: str) -> None:
        """Remove a topic that a broker does not know from the cache, and notify the watchers.

        With several brokers, a topic that was first seen within `SPREAD_S` stays: that broker may not know of it yet.
        """
        topic = self._topics.get(name)
        if topic is None:
            return
        if len(self._brokers.nodes) == 1 or time.monotonic() - self._cached_by_id[topic.id].since_s > SPREAD_S:
            del self._topics[name], self._cached_by_id[topic.id]
            self._warn_of_loss(name)
            self._notify_watchers()

    def _forget_if_unused(self, name: str) -> None:
        """Stop requesting a missing topic if the process has not asked for it for `FORGET_S`.

        The watchers are notified, so that one that still waits for the topic asks for it again.
        """
        if name in self._topics or name not in self._names_in_use:
            return
        now_s = time.monotonic()
        missing_since_s = self._missing_since_s.setdefault(name, now_s)
        if now_s - missing_since_s > FORGET_S:
            del self._missing_since_s[name]
            self._names_in_use.remove(name)
            self._notify_watchers()

    def _warn_of_loss(self, name: str) -> None:
        """Warn that a topic in use is gone. Commands, which use one broker, do not warn."""
        if name in self._names_in_use and not self._brokers.uses_one_broker:
            log.warning("Topic %s was deleted, or the cluster has lost it.", name)

    def _notify_watchers(self) -> None:
        for callback in tuple(self._watchers):
            callback()

    # --- changing --------------------------------------------------------------------------------------------------

    async def may_write(self, name: str) -> bool:
        """Return whether this login may write to a topic or, if it does not exist, create it. Nothing is created."""
        response = await self._brokers.load_metadata(
            topics=[{"name": name}], allow_auto_topic_creation=False, include_topic_authorized_operations=True
        )
        [result] = response.topics
        if not result.error_code:
            write_bit = 1 << Permission.WRITE_TOPIC.operation
            return bool(result.topic_authorized_operations & write_bit)
        if result.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            new_topic = {"name": name, "num_partitions": 1, "replication_factor": BROKER_DEFAULT}
            result = await self._validate(new_topic)  # a dry run of CreateTopics
        error = parse_error(result)
        if error is not None and is_temporary(error):
            raise error
        return bool(result.error_code != ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    async def auto_create(self, name: str) -> Topic | None:
        """Return a topic for a producer, and create it if it is missing.

        Returns None if it is missing, and this client or the cluster forbids its creation.
        """
        if topic := self.get(name):
            return topic
        # A batch sends all its results at once. Only the first asks a broker, and the others find the cached topic.
        async with self._auto_create_lock:
            try:
                topic = await self.find(name)
            except KafkaError as error:
                if error.code is ErrorCode.TOPIC_AUTHORIZATION_FAILED:  # name the permission that a producer needs
                    raise self._brokers.make_permission_error(Permission.WRITE_TOPIC, name) from None
                raise error from None
            if topic is not None or self.forbids_creation:
                return topic
            topic = await self._look_up(name, create=True)
        if topic is None and not self._brokers.are_workers:
            topic = await self._wait_for_topic(name)  # Apache Kafka creates the topic only after its response
        if topic is not None:
            _log_creation(topic)
        return topic

    async def ensure(
        self, name: str, partitions: int | None = None, configs: Configs | None = None, *, replicas_min: int = 1
    ) -> Topic:
        """Return a topic.

        If it does not exist, create it with these partitions and configs, and wait until it is visible. It gets the
        default replication factor, or `replicas_min` if that is higher and the brokers accept it.
        """
        if topic := await self.find(name):
            return topic
        new_topic = {
            "name": name,
            "num_partitions": BROKER_DEFAULT if partitions is None else min(partitions, INT32_MAX),
            "replication_factor": BROKER_DEFAULT,
            "configs": [{"name": key, "value": value} for key, value in parse_topic_configs(configs or {}).items()],
        }
        if replicas_min > 1:
            new_topic["replication_factor"] = await self._choose_replication_factor(new_topic, replicas_min)

        async def create() -> bool:
            """Return False if another process has created the topic meanwhile."""
            response = await self._brokers.ask("create_topics", topics=[new_topic])
            [result] = response.topics
            if result.error_code == ErrorCode.TOPIC_ALREADY_EXISTS:
                return False
            self._brokers.check(result, (Permission.CREATE_TOPIC, name))
            return True

        has_created = await Backoff(0.25, 2.0).retry(
            create, lambda error: error.code is ErrorCode.THROTTLING_QUOTA_EXCEEDED, within_s=QUOTA_RETRY_S
        )
        topic = _require_topic(name, await self._wait_for_topic(name))
        if has_created:
            _log_creation(topic)
        return topic

    async def _choose_replication_factor(self, new_topic: Mapping[str, Any], replicas_min: int) -> int:
        """Return `replicas_min` if the brokers' default is lower, and they accept it. Otherwise `BROKER_DEFAULT`."""
        with_default = await self._validate(new_topic)
        if not with_default.error_code and with_default.replication_factor >= replicas_min:
            return BROKER_DEFAULT
        with_minimum = await self._validate({**new_topic, "replication_factor": replicas_min})
        is_rejected = with_minimum.error_code in (ErrorCode.INVALID_REPLICATION_FACTOR, ErrorCode.POLICY_VIOLATION)
        return BROKER_DEFAULT if is_rejected else replicas_min

    async def _validate(self, new_topic: Mapping[str, Any]) -> Any:
        """Return the result that CreateTopics would have for this topic, without creating it."""
        response = await self._brokers.ask("create_topics", topics=[new_topic], validate_only=True)
        [result] = response.topics
        return result

    async def configure(self, name: str, set: Configs) -> Topic:
        """Set these configs of a topic, wait until a broker reports them, and return the topic."""
        parsed = parse_topic_configs(set)
        configs = [{"name": key, "value": value} for key, value in parsed.items()]
        resources = [{"resource_type": TOPIC_RESOURCE_TYPE, "resource_name": name, "configs": configs}]
        response = await self._brokers.ask("incremental_alter_configs", resources=resources)
        [result] = response.responses
        self._brokers.check(result, (Permission.ALTER_CONFIGS_TOPIC, name))
        return _require_topic(name, await self._wait_for_topic(name, parsed))

    async def _wait_for_topic(self, name: str, config_names: Collection[str] = ()) -> Topic | None:
        """Wait until the topic exists and has configs with these names, and return it.

        This is needed after a change, because Kafka confirms it before all brokers know of it. After
        `storage_timeout_ms`, the topic is returned as it is, or None if it is still missing.
        """
        deadline_s = time.monotonic() + self._settings.storage_timeout_ms / 1000
        backoff = Backoff(0.02, 0.25)
        while True:
            topic = await self._look_up(name)
            is_ready = topic and all(config_name in topic.configs for config_name in config_names)
            if is_ready or time.monotonic() > deadline_s:
                return topic
            await backoff.sleep()


def _hides_configs(entry: Any) -> bool:
    """Return whether the entry of a topic in a Metadata response says that this login may not read its configs."""
    operations: int = entry.topic_authorized_operations
    is_known = operations > 0  # a broker that reports them names at least Describe
    return is_known and not operations & (1 << Permission.DESCRIBE_CONFIGS_TOPIC.operation)


def _log_creation(topic: Topic) -> None:
    log.info("Created topic %s with %s.", topic.name, format_count(topic.partitions, "partition"))


def _require_topic(name: str, topic: Topic | None) -> Topic:
    """Return the topic. Raises UNKNOWN_TOPIC_OR_PARTITION if it is None."""
    if topic is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The brokers do not know the topic {name} yet.")
    return topic


def _split_configs(configs: Sequence[Any]) -> TopicConfigs:
    """Split the configs in a DescribeConfigs result into those that are set on the topic, and the defaults."""
    values = {config.name: config.value for config in configs if config.value is not None}
    overrides = {}
    for config in configs:
        if config.config_source == ConfigSource.TOPIC and config.name in values:
            overrides[config.name] = values.pop(config.name)
    return TopicConfigs(overrides, defaults={**resolve_topic_defaults({}, {}), **values})
