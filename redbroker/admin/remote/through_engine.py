"""The cluster of the SDK's admin client with `kafka://`. It shares an engine with producers and consumers."""

import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import RETRY_S, PortConnection
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.admin.reports import catalog
from redbroker.admin.topics import require_deletable_records
from redbroker.base.backoff import Backoff
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.client.remote.topics import SPREAD_S, TOPIC_RESOURCE_TYPE
from redbroker.engine.groups.offsets import Committed
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.client.remote.engine import RemoteEngine
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.kafka_configs.values import ConfigValue


NO_LEADER_EPOCH = -1


class ThroughEngine(ThroughPort):
    """A cluster that is reached with the connections of an SDK engine.

    Methods that change a topic wait until the engine's cached metadata shows the change. So producers and consumers
    that share the engine see it as soon as the method returns.
    """

    def __init__(self, engine: RemoteEngine, extensions: AdminExtensions) -> None:
        super().__init__(engine.settings, extensions, PortConnection(engine.brokers))
        self.engine = engine

    async def describe_configs(self, name: str) -> list[Any]:
        """Load all configs of a topic, as the structs of a DescribeConfigs response."""
        resources = [{"resource_type": TOPIC_RESOURCE_TYPE, "resource_name": name, "configuration_keys": None}]
        response = await self.connection.ask("describe_configs", resources=resources)
        [result] = response.results
        self.engine.brokers.check(result, (Permission.DESCRIBE_CONFIGS_TOPIC, name))
        return list(result.configs)

    async def load_committed_offsets(self, name: str) -> Mapping[TopicPartition, Committed]:
        """Load the offset at which a group of any type continues in each partition.

        A share group commits no offsets, so its start offsets are returned, without a leader epoch or metadata.
        """
        report = await self.load_report(catalog.GROUP_OFFSETS, name)
        if report and report["share"]:
            return {
                TopicPartition(topic, partition): Committed(offset, leader_epoch=NO_LEADER_EPOCH, metadata="")
                for topic, partition, offset in report["offsets"]
            }
        return await self.engine.offsets.fetch(name)

    async def list_groups(self, types: Collection[str] = ()) -> list[ListedGroup]:
        groups = await Backoff(0.05, 1.0).retry(lambda: self.engine.groups.list(types), within_s=RETRY_S)
        return list(groups)

    async def require_trimmable(self, name: str) -> None:
        """Raise POLICY_VIOLATION if the brokers would refuse DeleteRecords for a topic. `force` cannot change that."""
        try:
            require_deletable_records(await self._require_topic(name))
        except UsageError as error:
            message = continue_message(str(error), ". With kafka://, force=True does not help.")
            raise KafkaError(ErrorCode.POLICY_VIOLATION, message) from None

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        topic = await super().create_topic(name, partitions, configs, validate_only=validate_only)
        if not validate_only:
            await self._wait_for_change(name, lambda current: current is not None and current.id == topic.id)
        return topic

    async def delete_topic(self, name: str) -> None:
        topic = await self._require_topic(name)
        await super().delete_topic(name)
        await self._wait_for_change(name, lambda current: current is None or current.id != topic.id)

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        topic = await super().add_partitions(name, to, validate_only=validate_only)
        if not validate_only:
            await self._wait_for_change(name, lambda current: current is not None and current.partitions >= to)
        return topic

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        topic = await super().alter_configs(name, put, unset, validate_only=validate_only)

        def has_new_configs(current: Topic | None) -> bool:
            if current is None:
                return False
            # If the user may not see the configs, the engine never gets the new ones, so there is nothing to wait for.
            are_configs_hidden = current.defaults is HIDDEN_CONFIGS
            return current.configs == topic.configs or are_configs_hidden

        if not validate_only:
            # The engine reloads the configs only of topics that are in use. `get` marks this one as in use.
            self.engine.topics.get(name)
            await self._wait_for_change(name, has_new_configs)
        return topic

    async def _wait_for_change(self, name: str, has_change: Callable[[Topic | None], bool]) -> None:
        """Reload the engine's topics until `has_change` accepts the topic `name`, which is None if it does not exist.

        After a while this gives up without an error, because another client may have changed the topic again.
        """
        deadline_s = time.monotonic() + 2 * SPREAD_S
        backoff = Backoff(0.02, 0.25)
        while time.monotonic() < deadline_s:
            with suppress(KafkaError):
                await self.engine.topics.reload()
                if has_change(self.engine.topics.all().get(name)):
                    return
            await backoff.sleep()
