"""The topics that a user may see, and their changes."""

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import raise_if_error
from redbroker.client.remote.log import TIMEOUT_MS
from redbroker.client.remote.topics import MISSING_TOPIC_ERRORS, TOPIC_RESOURCE_TYPE
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS, Topic, check_name
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.values import format_config_value, parse_topic_configs, resolve_topic_defaults

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection
    from redbroker.settings.kafka_configs.values import ConfigValue

log = logging.getLogger(__name__)

THROTTLED_ATTEMPTS_MAX = 10
INT32_MAX = 2**31 - 1
USE_DEFAULT = -1
"""Kafka's number of partitions, and replication factor, for the default of the cluster."""

# The operations of IncrementalAlterConfigs:
SET = 0
DELETE = 1


class TopicRequests:
    """The methods of `ThroughPort` that read and change topics with Kafka requests, and its cache of topics."""

    def __init__(self, connection: PortConnection) -> None:
        self.connection = connection
        self._topics: dict[str, Topic] = {}
        self._allowed_operations: dict[str, int] = {}  # what the user may do with each topic, one bit per operation
        self._topics_with_configs: set[str] = set()  # those whose configs are loaded

    def get_topics(self) -> Mapping[str, Topic]:
        return self._topics

    def get_default_config(self, name: str) -> str:
        """Return a value of this config that limits nothing, because the defaults of the cluster are not known here."""
        return HIDDEN_CONFIGS[name]

    def _has_permission(self, permission: Permission, name: str) -> bool:
        """Return whether the user had a permission on a topic when its metadata was read."""
        operation_bit = 1 << permission.operation
        return bool(self._allowed_operations.get(name, 0) & operation_bit)

    def is_readable(self, name: str) -> bool:
        return self._has_permission(Permission.READ_TOPIC, name)

    async def require_readable(self, name: str) -> None:
        if not self.is_readable(name):
            raise self.connection.build_permission_error(Permission.READ_TOPIC, name)

    async def reload_topics(self) -> None:
        self._topics = {}
        self._topics_with_configs = set()
        for metadata in await self._load_metadata(topics=None):
            self._remember_topic(raise_if_error(metadata))

    async def find_topic(self, name: str) -> Topic | None:
        """Return a topic, with its configs if the user may see them, or None if it does not exist.

        Its metadata and its configs are only requested if they are not cached yet.
        """
        if not (isinstance(name, str) and name.isascii()):
            return None
        if name not in self._topics:
            [metadata] = await self._load_metadata([{"name": name}])
            if metadata.error_code in MISSING_TOPIC_ERRORS:
                return None
            if error := self.connection.parse_error(metadata, Permission.DESCRIBE_TOPIC, name):
                raise error
            self._remember_topic(metadata)
        if name not in self._topics_with_configs and self._has_permission(Permission.DESCRIBE_CONFIGS_TOPIC, name):
            own_configs, defaults = await self._load_configs(name)
            self._topics[name] = replace(self._topics[name], configs=own_configs, defaults=defaults)
            self._topics_with_configs.add(name)
        return self._topics[name]

    async def _load_configs(self, name: str) -> tuple[Mapping[str, str], Mapping[str, str]]:
        """Return the configs that are set on a topic, and the defaults."""
        report = await self.connection.load_report(catalog.TOPIC_CONFIGS, name)
        return report["own"], resolve_topic_defaults(report["dynamic"], report["static"])

    async def _load_metadata(self, topics: list[dict[str, str]] | None) -> list[Any]:
        """Return the structs of these topics in a Metadata response. None asks for all topics.

        The list of all topics omits the internal ones of Apache Kafka, such as `__consumer_offsets`.
        """
        response = await self.connection.ask(
            "metadata", topics=topics, allow_auto_topic_creation=False, include_topic_authorized_operations=True
        )
        # Keep internal topics if they were asked for by name, or if the brokers are RedBroker's workers.
        includes_internal = bool(topics) or self.connection.brokers.are_workers
        return [topic for topic in raise_if_error(response).topics if includes_internal or not topic.is_internal]

    def _remember_topic(self, metadata: Any) -> None:
        """Keep a topic of a Metadata response, still without its configs, and what the user may do with it."""
        name = metadata.name
        self._topics[name] = Topic(name, metadata.topic_id, len(metadata.partitions), defaults=HIDDEN_CONFIGS)
        self._allowed_operations[name] = metadata.topic_authorized_operations

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        """Create a topic, and return it. With `partitions=None`, it gets the cluster's default number of partitions.

        If that number cannot be found out, the returned `Topic` has `partitions == 0`.
        """
        check_name(name)
        parsed_configs = parse_topic_configs(configs)
        struct = {
            "name": name,
            "num_partitions": USE_DEFAULT if partitions is None else min(partitions, INT32_MAX),
            "replication_factor": USE_DEFAULT,
            "configs": [{"name": key, "value": value} for key, value in parsed_configs.items()],
        }
        result = await self._change_topic(
            "create_topics", results_field="topics", topics=[struct], validate_only=validate_only
        )
        count = result.num_partitions
        if count < 0:  # as in Kafka, the response hides the number from users who may not see the topic's configs
            count = partitions or 0
            if not partitions and not validate_only:
                await self.reload_topics()
                if created_topic := self._topics.get(name):
                    count = created_topic.partitions
        return Topic(name, result.topic_id, count, parsed_configs)

    async def _change_topic(self, api: str, /, *, results_field: str, **fields: Any) -> Any:
        """Send a request that changes one topic. Return its result, from `results_field` of the response, or raise.

        If the quota for topic changes is used up, wait as long as the worker says, and repeat the request.
        """
        for _ in range(THROTTLED_ATTEMPTS_MAX):
            response = await self.connection.ask_once(api, timeout_ms=TIMEOUT_MS, **fields)
            [result] = getattr(response, results_field)
            if result.error_code != ErrorCode.THROTTLING_QUOTA_EXCEEDED:
                break
            delay_s = response.throttle_time_ms / 1_000
            log.warning("The quota for topic changes is used up: waiting for %.0f s.", delay_s)
            await asyncio.sleep(delay_s)
        return raise_if_error(result)

    async def ensure_topic(self, name: str) -> Topic:
        check_name(name)
        try:
            await self.create_topic(name, partitions=None, configs={})
        except KafkaError as error:
            if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS:
                raise
        return await self._require_topic(name)

    async def _require_topic(self, name: str) -> Topic:
        """Return a topic, or raise UNKNOWN_TOPIC_OR_PARTITION."""
        topic = await self.find_topic(name)
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {name}")
        return topic

    async def delete_topic(self, name: str) -> None:
        await self._change_topic("delete_topics", results_field="responses", topics=[{"name": name}])

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        topic = await self._require_topic(name)
        struct = {"name": name, "count": min(to, INT32_MAX), "assignments": None}
        await self._change_topic(
            "create_partitions", results_field="results", topics=[struct], validate_only=validate_only
        )
        return replace(topic, partitions=to)

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        topic = await self._require_topic(name)
        new_values = dict.fromkeys(unset) | {key: format_config_value(value) for key, value in put.items()}
        operations = [
            {"name": key, "config_operation": DELETE if value is None else SET, "value": value}
            for key, value in new_values.items()
        ]
        resources = [{"resource_type": TOPIC_RESOURCE_TYPE, "resource_name": name, "configs": operations}]
        response = await self.connection.ask(
            "incremental_alter_configs", resources=resources, validate_only=validate_only
        )
        raise_if_error(response.responses[0])
        unchanged_configs = {key: value for key, value in topic.configs.items() if key not in new_values}
        return replace(topic, configs=unchanged_configs | parse_topic_configs(put))
