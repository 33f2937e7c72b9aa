"""The topics that a process may see, with their configs and leaders.

Kafka's protocol has no notifications. So the topics that the process has asked for are read every
`metadata_refresh_ms`, and after an error. The list of all others is read rarely.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.base.types import split_into_chunks
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS, Topic, check_name
from redbroker.remote.outage import Outage
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.settings.kafka_configs.values import parse_configs, topic_defaults

if TYPE_CHECKING:
    from redbroker.engine.interface import Configs
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.target import Address
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

TOPIC = 2
"""The type of resource in the APIs for configs."""
LIST_S = 60.0
REFUSED_S = 10.0
GAP_S = 0.12
GAP_S_MAX = 0.5
"""The least time between two reads in the background. It grows while errors continue."""
SPREAD_S = 2.0
"""Within this time, all brokers know of a new topic."""
QUOTA_S = 300.0
DESCRIBED_AT_ONCE = 200
MISSING_MAX = 1_000
"""For so many topics that do not exist, the process keeps asking."""
MISSING = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.INVALID_TOPIC_EXCEPTION})


class Known(NamedTuple):
    """A topic, the node id and epoch of each leader, and when the process saw the topic first."""

    topic: Topic
    leaders: Mapping[int, tuple[int, int]]
    since_s: float


class RemoteTopics:
    """See `ClientTopics`."""

    losses = 0

    def __init__(self, brokers: Brokers, settings: Settings) -> None:
        self._brokers = brokers
        self._settings = settings
        self.refused: dict[str, KafkaError] = {}
        self.forbids_creation = "" if settings.auto_create_topics else "auto_create_topics"
        self._topics: dict[str, Topic] = {}
        self._known: dict[UUID, Known] = {}
        self._used: set[str] = set()
        self._refused_s = 0.0  # when the refused topics were asked for
        self._watchers: set[Callable[[], None]] = set()
        self._changed = asyncio.Event()
        self._turn = asyncio.Lock()
        self._listed_s = self._read_s = -LIST_S  # when the last read of all topics began, and of the used ones

    def get(self, name: str) -> Topic | None:
        if name not in self._used and (name in self._topics or len(self._used) < len(self._topics) + MISSING_MAX):
            with contextlib.suppress(KafkaError, TypeError):
                check_name(name)
                self._used.add(name)
                self.changed()
        return self._topics.get(name)

    def by_id(self, topic_id: UUID) -> Topic | None:
        known = self._known.get(topic_id)
        return None if known is None else self.get(known.topic.name)

    def all(self) -> Mapping[str, Topic]:
        return self._topics

    def watch(self, callback: Callable[[], None]) -> Callable[[], None]:
        self._watchers.add(callback)
        return lambda: self._watchers.discard(callback)

    def changed(self) -> None:
        self._changed.set()

    def leader(self, topic: Topic, partition: int) -> Address | KafkaError:
        """The broker for a partition."""
        if (known := self._known.get(topic.id)) is None:
            return KafkaError(ErrorCode.UNKNOWN_TOPIC_ID, f"The topic {topic.name} was deleted.")
        if partition not in known.leaders:
            return KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, known.topic.partition_error(partition))
        address = self._brokers.nodes.get(known.leaders[partition][0])
        return address or KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, f"{topic.name}:{partition} has no leader now.")

    def leader_epoch(self, topic: Topic, partition: int) -> int:
        """The epoch of that broker, or -1."""
        known = self._known.get(topic.id)
        return known.leaders[partition][1] if known and partition in known.leaders else -1

    # --- reading ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Follow changes until cancelled."""
        outage = Outage("No broker has responded")
        gaps = Backoff(GAP_S, GAP_S_MAX)
        while True:
            gaps.failures *= self._changed.is_set()
            with contextlib.suppress(TimeoutError):
                async with timeout(self._settings.metadata_refresh_ms / 1000):
                    await self._changed.wait()
            self._changed.clear()
            try:
                await (self.reload() if time.monotonic() - self._listed_s > LIST_S else self.refresh())
            except KafkaError as error:
                outage.note(error)
            else:
                outage.end()
            await gaps.pause()

    async def reload(self) -> None:
        called_s = time.monotonic()
        async with self._turn:
            if self._listed_s <= called_s:  # otherwise another task has just done it
                began_s = time.monotonic()
                found = await self._metadata(None)
                names = {each.name for each in found}
                for name in self._topics.keys() - names - self._used:
                    self._remove(name)
                found += await self._metadata(self._wanted() - names)  # a topic that the list omits may only be hidden
                await self._update(found)
                self._listed_s = began_s
                self._read_s = began_s

    async def refresh(self) -> None:
        """Read the topics in use."""
        called_s = time.monotonic()
        async with self._turn:
            if self._read_s <= called_s:
                began_s = time.monotonic()
                await self._update(await self._metadata(self._wanted()))
                self._read_s = began_s

    def _wanted(self) -> set[str]:
        """A refused topic is asked for rarely: brokers log each refusal, and slow the client down."""
        if time.monotonic() - self._refused_s < REFUSED_S:
            return self._used - self.refused.keys()
        self._refused_s = time.monotonic()
        return self._used

    async def catch_up(self, names: Collection[str]) -> None:
        for name in names:
            self.get(name)
            self.refused.pop(name, None)
        with contextlib.suppress(KafkaError):  # a consumer can also begin during an outage
            await (self.refresh() if names else self.reload())
        for name in self.refused.keys() & names:
            raise self._brokers.refusal(Permission.READ_TOPIC, name)

    async def find(self, name: str) -> Topic | None:
        return self.get(name) or await self._look_up(name)

    async def _look_up(self, name: str, *, create: bool = False) -> Topic | None:
        check_name(name)
        async with self._turn:
            [found] = await self._metadata([name], create=create)
            if found.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise self._brokers.refusal(Permission.CREATE_TOPIC if create else Permission.DESCRIBE_TOPIC, name)
            await self._update([found])
        if found.error_code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            self._brokers.check(found)
        return self.get(name)

    async def _metadata(self, names: Collection[str] | None, *, create: bool = False) -> list[Any]:
        topics = None if names is None else [{"name": name} for name in names]
        response = await self._brokers.metadata(topics=topics, allow_auto_topic_creation=create)
        return [each for each in response.topics if names or not each.is_internal]

    async def _update(self, found: Sequence[Any]) -> None:
        """Store what Metadata has returned. A topic whose error may pass stays as it is."""
        due = [each for each in found if not each.error_code]
        configs = await self._configs(
            [each.name for each in due if each.name in self._used or each.topic_id not in self._known]
        )
        for each in found:
            self.refused.pop(each.name, None)
            if not each.error_code:
                self._put(each, configs.get(each.name))
            elif each.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                self.refused[each.name] = self._brokers.refusal(Permission.DESCRIBE_TOPIC, each.name)
            elif each.error_code in MISSING:
                self._remove(each.name)

    async def _configs(self, names: Sequence[str]) -> dict[str, tuple[Mapping[str, str], Mapping[str, str]]]:
        """The configs that are set on each topic, and the values of the others."""
        found: dict[str, tuple[Mapping[str, str], Mapping[str, str]]] = {}
        for some in split_into_chunks(names, DESCRIBED_AT_ONCE):
            wanted = [{"resource_type": TOPIC, "resource_name": name, "configuration_keys": None} for name in some]
            for result in (await self._brokers.ask("describe_configs", resources=wanted)).results:
                if result.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                    found[result.resource_name] = {}, HIDDEN_CONFIGS
                elif not result.error_code:
                    values = {each.name: each.value for each in result.configs if each.value is not None}
                    names_of_own = [each.name for each in result.configs if each.config_source == ConfigSource.TOPIC]
                    own = {name: values.pop(name) for name in names_of_own if name in values}
                    found[result.resource_name] = own, {**topic_defaults({}, {}), **values}
        return found

    def _put(self, found: Any, configs: tuple[Mapping[str, str], Mapping[str, str]] | None) -> None:
        before = self._topics.get(found.name)
        known = self._known.get(found.topic_id)
        own, defaults = configs or ((known.topic.configs, known.topic.defaults) if known else ({}, HIDDEN_CONFIGS))
        leaders = {each.partition_index: (each.leader_id, each.leader_epoch) for each in found.partitions}
        leaders = {**(known.leaders if known else {}), **leaders}  # a broker may not know of new partitions yet
        topic = Topic(found.name, found.topic_id, len(leaders), own, defaults=defaults)
        if before is not None:
            if before.id != topic.id:
                self._warn_of_loss(before.name)
            topic = before if (before, before.defaults) == (topic, defaults) else topic
            del self._known[before.id]
        self._topics[topic.name] = topic
        self._known[topic.id] = Known(topic, leaders, known.since_s if known else time.monotonic())
        if topic is not before:
            self._notify()

    def _remove(self, name: str) -> None:
        if (topic := self._topics.get(name)) is None:
            return
        if len(self._brokers.nodes) == 1 or time.monotonic() - self._known[topic.id].since_s > SPREAD_S:
            del self._topics[name], self._known[topic.id]
            self._warn_of_loss(name)
            self._notify()

    def _warn_of_loss(self, name: str) -> None:
        if name in self._used and not self._brokers.only_one:
            log.warning("Topic %s was deleted, or the cluster has lost it.", name)

    def _notify(self) -> None:
        for callback in tuple(self._watchers):
            callback()

    # --- changing --------------------------------------------------------------------------------------------------

    async def may_write(self, name: str) -> bool:
        fields = {"allow_auto_topic_creation": False, "include_topic_authorized_operations": True}
        [found] = (await self._brokers.metadata(topics=[{"name": name}], **fields)).topics
        if not found.error_code:
            return bool(found.topic_authorized_operations >> Permission.WRITE_TOPIC.operation & 1)
        if found.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            wanted = {"name": name, "num_partitions": 1, "replication_factor": -1}
            [found] = (await self._brokers.ask("create_topics", topics=[wanted], validate_only=True)).topics
        return bool(found.error_code != ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    async def auto_create(self, name: str) -> Topic | None:
        try:
            topic = await self.find(name)
        except KafkaError as error:
            hidden = error.code is ErrorCode.TOPIC_AUTHORIZATION_FAILED
            raise self._brokers.refusal(Permission.WRITE_TOPIC, name) if hidden else error from None
        if topic is not None or self.forbids_creation:
            return topic
        topic = await self._look_up(name, create=True)
        return topic if topic or self._brokers.are_workers else await self._arrival(name, {})

    async def ensure(self, name: str, partitions: int | None = None, configs: Configs | None = None) -> Topic:
        if topic := await self.find(name):
            return topic
        wanted = {
            "name": name,
            "num_partitions": -1 if partitions is None else min(partitions, 2**31 - 1),
            "replication_factor": -1,
            "configs": [{"name": key, "value": value} for key, value in parse_configs(configs or {}).items()],
        }

        async def create() -> None:
            [result] = (await self._brokers.ask("create_topics", topics=[wanted])).topics
            if result.error_code != ErrorCode.TOPIC_ALREADY_EXISTS:
                self._brokers.check(result, (Permission.CREATE_TOPIC, name))

        await Backoff(0.25, 2.0).retry(
            create, lambda error: error.code is ErrorCode.THROTTLING_QUOTA_EXCEEDED, within_s=QUOTA_S
        )
        return _arrived(name, await self._arrival(name, {}))

    async def configure(self, name: str, set: Configs) -> Topic:
        parsed = parse_configs(set)
        configs = [{"name": key, "value": value} for key, value in parsed.items()]
        resources = [{"resource_type": TOPIC, "resource_name": name, "configs": configs}]
        [result] = (await self._brokers.ask("incremental_alter_configs", resources=resources)).responses
        self._brokers.check(result, (Permission.ALTER_CONFIGS_TOPIC, name))
        return _arrived(name, await self._arrival(name, parsed))

    async def _arrival(self, name: str, configs: Collection[str]) -> Topic | None:
        """Wait until the topic is there, with these configs. Kafka's brokers learn of a change after its response."""
        end_s = time.monotonic() + self._settings.storage_timeout_ms / 1000
        backoff = Backoff(0.02, 0.25)
        while True:
            topic = await self._look_up(name)
            if time.monotonic() > end_s or (topic and all(each in topic.configs for each in configs)):
                return topic
            await backoff.pause()


def _arrived(name: str, topic: Topic | None) -> Topic:
    if topic is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The brokers do not know the topic {name} yet.")
    return topic
