"""The topics that a user may see, and their changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS, Topic, check_name
from redbroker.remote.brokers import checked
from redbroker.remote.log import TIMEOUT_MS
from redbroker.remote.topics import MISSING, TOPIC
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.values import as_text, parse_configs, topic_defaults

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection
    from redbroker.settings.kafka_configs.values import ConfigValue

log = logging.getLogger(logger_name(__name__))

THROTTLED_MAX = 10
# in IncrementalAlterConfigs
SET = 0
DELETE = 1


class TopicRequests:
    """The calls of `Cluster` for topics."""

    def __init__(self, connection: PortConnection) -> None:
        self.connection = connection
        self._topics: dict[str, Topic] = {}
        self._operations: dict[str, int] = {}  # what the user may do, as bits
        self._found: set[str] = set()

    def topics(self) -> Mapping[str, Topic]:
        return self._topics

    def default_config(self, name: str) -> str:
        return HIDDEN_CONFIGS[name]

    def _allows(self, permission: Permission, name: str) -> bool:
        """Whether the user had a right on a topic when it was read."""
        return bool(self._operations.get(name, 0) >> permission.operation & 1)

    def is_readable(self, name: str) -> bool:
        return self._allows(Permission.READ_TOPIC, name)

    async def require_readable(self, name: str) -> None:
        if not self.is_readable(name):
            raise await self.connection.refusal(Permission.READ_TOPIC, name)

    async def reload_topics(self) -> None:
        self._topics = {}
        self._found = set()
        for each in await self._metadata(None):
            self._put(checked(each))

    async def find_topic(self, name: str) -> Topic | None:
        if not (isinstance(name, str) and name.isascii()):
            return None
        if name not in self._topics:
            [result] = await self._metadata([{"name": name}])
            if result.error_code in MISSING:
                return None
            if error := await self.connection.error(result, Permission.DESCRIBE_TOPIC, name):
                raise error
            self._put(result)
        if name not in self._found and self._allows(Permission.DESCRIBE_CONFIGS_TOPIC, name):
            own, defaults = await self._configs(name)
            self._topics[name] = replace(self._topics[name], configs=own, defaults=defaults)
            self._found.add(name)
        return self._topics[name]

    async def _configs(self, name: str) -> tuple[Mapping[str, str], Mapping[str, str]]:
        """The configs that are set on a topic, and the defaults."""
        found = await self.connection.report("topic.configs", name)
        return found["own"], topic_defaults(found["dynamic"], found["static"])

    async def _metadata(self, topics: list[dict[str, str]] | None) -> list[Any]:
        response = await self.connection.ask(
            "metadata", topics=topics, allow_auto_topic_creation=False, include_topic_authorized_operations=True
        )
        has_all = topics or self.connection.brokers.are_workers  # a list omits the own topics of Apache Kafka
        return [each for each in checked(response).topics if has_all or not each.is_internal]

    def _put(self, result: Any) -> None:
        self._topics[result.name] = Topic(result.name, result.topic_id, len(result.partitions), defaults=HIDDEN_CONFIGS)
        self._operations[result.name] = result.topic_authorized_operations

    async def create_topic(
        self, name: str, partitions: int | None, configs: Mapping[str, ConfigValue], *, validate_only: bool = False
    ) -> Topic:
        check_name(name)
        parsed = parse_configs(configs)
        count = -1 if partitions is None else partitions
        topic = {
            "name": name,
            "num_partitions": min(count, 2**31 - 1),
            "replication_factor": -1,
            "configs": [{"name": key, "value": value} for key, value in parsed.items()],
        }
        result = await self._change("create_topics", "topics", topics=[topic], validate_only=validate_only)
        count = result.num_partitions
        if count < 0:  # as in Kafka, only those who may see configs get the number
            found = None if validate_only or partitions else await self._visible(name)
            count = found.partitions if found else partitions or 0
        return Topic(name, result.topic_id, count, parsed)

    async def _change(self, api: str, results: str, /, **fields: Any) -> Any:
        """Return the one result of a request. Above the quota for topic changes, pause and repeat it."""
        for _ in range(THROTTLED_MAX):
            response = await self.connection.ask_once(api, timeout_ms=TIMEOUT_MS, **fields)
            [result] = getattr(response, results)
            if result.error_code != ErrorCode.THROTTLING_QUOTA_EXCEEDED:
                break
            log.warning(
                "The quota for topic changes is used up: waiting for %.0f s.", response.throttle_time_ms / 1_000
            )
            await asyncio.sleep(response.throttle_time_ms / 1_000)
        return checked(result)

    async def _visible(self, name: str) -> Topic | None:
        await self.reload_topics()
        return self._topics.get(name)

    async def ensure_topic(self, name: str) -> Topic:
        check_name(name)
        try:
            await self.create_topic(name, None, {})
        except KafkaError as error:
            if error.code is not ErrorCode.TOPIC_ALREADY_EXISTS:
                raise
        return await self._existing(name)

    async def _existing(self, name: str) -> Topic:
        if (topic := await self.find_topic(name)) is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {name}")
        return topic

    async def delete_topic(self, name: str) -> None:
        await self._change("delete_topics", "responses", topics=[{"name": name}])

    async def add_partitions(self, name: str, to: int, *, validate_only: bool = False) -> Topic:
        topic = await self._existing(name)
        wanted = {"name": name, "count": min(to, 2**31 - 1), "assignments": None}
        await self._change("create_partitions", "results", topics=[wanted], validate_only=validate_only)
        return replace(topic, partitions=to)

    async def alter_configs(
        self, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, validate_only: bool = False
    ) -> Topic:
        topic = await self._existing(name)
        changes = dict.fromkeys(unset) | {key: as_text(value) for key, value in put.items()}
        configs = [
            {"name": key, "config_operation": DELETE if value is None else SET, "value": value}
            for key, value in changes.items()
        ]
        resources = [{"resource_type": TOPIC, "resource_name": name, "configs": configs}]
        response = await self.connection.ask(
            "incremental_alter_configs", resources=resources, validate_only=validate_only
        )
        checked(response.responses[0])
        kept = {key: value for key, value in topic.configs.items() if key not in changes}
        return replace(topic, configs=kept | parse_configs(put))
