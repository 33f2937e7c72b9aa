"""The cluster of the SDK's admin client with `kafka://`. It shares an engine with producers and consumers."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import RETRY_S, PortConnection
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.admin.topics import require_deletable_records
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Committed
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.remote.topics import SPREAD_S, TOPIC
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.metadata.topic import Topic
    from redbroker.remote.engine import RemoteEngine
    from redbroker.settings.kafka_configs.values import ConfigValue


class ThroughEngine(ThroughPort):
    """A change of a topic returns when the engine knows of it."""

    def __init__(self, engine: RemoteEngine) -> None:
        super().__init__(engine.settings, PortConnection(engine.brokers))
        self.engine = engine

    async def described_configs(self, name: str) -> list[Any]:
        """All configs of a topic, as DescribeConfigs has them."""
        wanted = [{"resource_type": TOPIC, "resource_name": name, "configuration_keys": None}]
        [found] = (await self.connection.ask("describe_configs", resources=wanted)).results
        return list(self.engine.brokers.check(found, (Permission.DESCRIBE_CONFIGS_TOPIC, name)).configs)

    async def committed(self, name: str) -> Mapping[TopicPartition, Committed]:
        """Where a group of any type continues."""
        found = await self.report("group.offsets", name)
        if found and found["share"]:
            return {TopicPartition(topic, number): Committed(at, -1, "") for topic, number, at in found["offsets"]}
        return await self.engine.offsets.fetch(name)

    async def groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        return list(await Backoff(0.05, 1.0).retry(lambda: self.engine.groups.list(types), within_s=RETRY_S))

    async def require_trimmable(self, name: str) -> None:
        """Raise if the brokers would refuse DeleteRecords. `force` cannot change that."""
        try:
            require_deletable_records(await self._existing(name))
        except UsageError as error:
            raise KafkaError(ErrorCode.POLICY_VIOLATION, f"{error}. With kafka://, force=True does not help.") from None

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        topic = await super().create_topic(name, partitions, configs, validate_only=validate_only)
        if not validate_only:
            await self._known(name, lambda now: now and now.id == topic.id)
        return topic

    async def delete_topic(self, name: str) -> None:
        topic = await self._existing(name)
        await super().delete_topic(name)
        await self._known(name, lambda now: not now or now.id != topic.id)

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        topic = await super().add_partitions(name, to, validate_only=validate_only)
        if not validate_only:
            await self._known(name, lambda now: now and now.partitions >= to)
        return topic

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        topic = await super().alter_configs(name, put, unset, validate_only=validate_only)
        if not validate_only:
            self.engine.topics.get(name)  # only the configs of topics in use are read again
            await self._known(
                name, lambda now: now and (now.configs == topic.configs or now.defaults is HIDDEN_CONFIGS)
            )
        return topic

    async def _known(self, name: str, has_change: Callable[[Topic | None], object]) -> None:
        """Wait for a stored change. It raises nothing: another client may have changed the topic again."""
        end_s = time.monotonic() + 2 * SPREAD_S
        backoff = Backoff(0.02, 0.25)
        while time.monotonic() < end_s:
            with suppress(KafkaError):
                await self.engine.topics.reload()
                if has_change(self.engine.topics.all().get(name)):
                    return
            await backoff.pause()
