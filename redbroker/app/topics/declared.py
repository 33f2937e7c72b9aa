"""What runners and senders know of the topics that an app declares, and of those who read them."""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from redbroker.client.types import ConsumerRecord
from redbroker.settings.kafka_configs.values import ConfigValue


@runtime_checkable
class TopicOf[K, V](Protocol):
    """A `TypedTopic` that accepts such keys and values."""

    name: str
    app: Any

    def encode(self, key: K | None, value: V | None) -> tuple[bytes | None, bytes | None]: ...


def get_topic_name(topic: str | TopicOf[Any, Any], *apps: object) -> str:
    """Return the name of a topic that a user has passed by its name, or as a `TypedTopic`.

    Raises ValueError if it is of none of `apps`, if any are given: they would encode its records with other types.
    """
    if isinstance(topic, str) or not isinstance(topic, TopicOf):
        return topic  # the producer checks the name
    if apps and topic.app not in apps:
        raise ValueError(f"Topic {topic.name} belongs to another app. Fix: declare it in this app, with app.topic(…).")
    return topic.name


class DeclaredTopic(Protocol):
    """A topic as the app declares it: `TypedTopic`."""

    name: str
    partitions: int | None
    new_partitions: int | None
    value_type: Any
    has_schemas: bool
    _has_declared_configs: bool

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


class QueueReader(TopicReader, Protocol):
    """The options of a queue."""

    @property
    def name(self) -> str: ...
    @property
    def value_type(self) -> object: ...
    @property
    def topics(self) -> Sequence[str]: ...


class Subscriber(TopicReader, Protocol):
    """A subscription."""

    @property
    def fallback_retry_topics(self) -> Mapping[str, str]: ...
    @property
    def dead_letter_topics(self) -> Sequence[str]: ...
