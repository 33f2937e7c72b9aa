"""The settings of an app: those of its producer, its consumers and the storage.

RedBroker("redis://localhost:6379", compression_type="zstd", session_timeout_ms=10_000, key_prefix="shop")
"""

from collections.abc import Mapping
from typing import Any, ClassVar

from pydantic import Field

from redbroker.client.config import ClientConfig
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig
from redbroker.engine.rules.member_label import NAME_CHARACTERS_MAX


class SubscriptionConfig(ConsumerConfig):
    """Settings that `topic.subscribe` accepts in addition to its arguments."""

    unavailable: ClassVar[Mapping[str, str]] = {
        "auto_commit_interval_ms": "a subscription commits finished records within 0.2 s",
        "enable_auto_commit": "a subscription commits finished records itself",
        "group_id": "the group is the argument `group`",
        "key_deserializer": "the topic's types decode keys",
        "retries": "use retry, as in subscribe(retry=Retry(attempts=5))",
        "undecodable": "it is an argument of `subscribe`",
        "value_deserializer": "the topic's types decode values",
    }


class ServiceConfig(ClientConfig):
    """Settings of an app as a whole."""

    service_name: str | None = Field(
        None,
        min_length=1,
        max_length=NAME_CHARACTERS_MAX,
        description="Name of the service in the console and in `redbroker group describe`. Default: `application_id`,"
        " or else the name of the app's module.",
    )


class StreamsConfig(ClientConfig):
    """Settings of the streams of an app."""

    application_id: str | None = Field(
        None,
        pattern=r"^[A-Za-z0-9._-]{1,100}$",
        description="Name of the stream application: of its group and its state, and the first part of the names of its"
        " internal topics. Processes with the same name share the work.",
    )
    state_cache_bytes: int = Field(
        268_435_456,
        ge=0,
        description="Memory for state that this process has read or changed. All its stores share it. Redis has the"
        " state, too.",
    )
    timestamp_after_max_ms: int = Field(
        3_600_000,
        ge=0,
        description="A record of a stream fails if its timestamp is further in the future. It would make all later"
        " records late.",
    )
    strict_order: bool = Field(
        False,
        description="Live records and delayed results wait for all partitions, so that they reach `process`, `to_table`"
        " and `ttl` in order. Delayed results also do so for joined tables. A silent partition is awaited for `idle`,"
        " or else for 10 seconds.",
    )


class AppConfig(ProducerConfig, ConsumerConfig, StreamsConfig, ServiceConfig):
    """Settings of `RedBroker`."""

    kafka_names: ClassVar[Mapping[str, str]] = {**ConsumerConfig.kafka_names, **ProducerConfig.kafka_names}
    unavailable: ClassVar[Mapping[str, str]] = {
        **SubscriptionConfig.unavailable,
        "group_id": "each subscription has its own, as in subscribe(group='billing')",
        "key_serializer": "the topic's types encode keys",
        "transactional_id": "subscribe(exactly_once=True) makes one for each member",
        "retries": "for handlers, use subscribe(retry=Retry(attempts=5)); for records it sends, delivery_timeout_ms",
        "value_serializer": "the topic's types encode values",
    }

    @property
    def has_own_limit(self) -> bool:
        """Whether the user has set a time limit for sends."""
        return not self.model_fields_set.isdisjoint({"delivery_timeout_ms", "max_block_ms"})

    def explicit_settings_for(self, model: type[ClientConfig]) -> dict[str, Any]:
        """Return the settings that the user has set, as far as the config class `model` has them."""
        names = sorted(self.model_fields_set & model.model_fields.keys())
        return {name: getattr(self, name) for name in names}
