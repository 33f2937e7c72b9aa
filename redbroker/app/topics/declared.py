"""What runners and senders know of the topics that an app declares, and of those who read them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from redbroker.client.types import ConsumerRecord
from redbroker.settings.kafka_configs.values import ConfigValue


class DeclaredTopic(Protocol):
    """A topic as the app declares it: `TypedTopic`."""

    name: str
    partitions: int | None
    new_partitions: int | None
    value_type: Any
    has_schemas: bool

    @property
    def configs(self) -> Mapping[str, ConfigValue]: ...
    async def load_schemas(self, records: Sequence[ConsumerRecord]) -> None: ...
    def decode(self, record: ConsumerRecord) -> ConsumerRecord: ...


class TopicReader(Protocol):
    """A subscription, or the options of a queue."""

    @property
    def topic(self) -> DeclaredTopic: ...
    @property
    def dlq(self) -> str | None: ...
    @property
    def retry_topics(self) -> Sequence[str]: ...
    def has_work_in(self, name: str) -> bool: ...


class Subscriber(TopicReader, Protocol):
    """A subscription."""

    @property
    def fallback_retry_topics(self) -> Mapping[str, str]: ...
