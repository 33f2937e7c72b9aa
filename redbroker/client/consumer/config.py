"""The settings of a consumer, with Kafka's names, and its rebalance listener."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, ClassVar, Literal

from pydantic import Field, field_validator
from pydantic_core import PydanticCustomError

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.base.units import parse_iso_duration_ms, parse_time_ms
from redbroker.client.config import ClientConfig
from redbroker.engine.metadata.topic import check_name

__all__ = ["ConsumerConfig", "RebalanceListener", "validate_topics"]


class ConsumerConfig(ClientConfig):
    """Settings of `Consumer`. `group_id` and `"group.id"` are the same setting."""

    kafka_names: ClassVar[Mapping[str, str]] = {
        **ClientConfig.kafka_names,
        "fetch_max_bytes": "prefetch_bytes",
        "fetch_message_max_bytes": "max_partition_fetch_bytes",
        "max_poll_interval_ms": "rebalance_timeout_ms",
    }

    group_id: str | None = Field(
        None, description="Consumer group, whose members share partitions and committed offsets."
    )
    group_instance_id: str | None = Field(
        None,
        min_length=1,
        description="ID of a static member. It can restart within its session timeout without a rebalance.",
    )
    group_remote_assignor: Literal["uniform", "range"] | None = Field(
        None, description="Assignor that the member prefers."
    )
    client_rack: str | None = Field(
        None, min_length=1, description="Rack of this client. The group stores it with the member."
    )
    auto_offset_reset: str = Field(
        default_factory=lambda settings: "earliest" if settings.get("group_id") else "latest",
        description="Where to start without a committed offset, or if its record was deleted: earliest, latest,"
        " by_duration:1h or by_duration:PT1H (records of the last hour) or none (an error). Default: earliest;"
        " without a group, latest.",
    )
    enable_auto_commit: bool = Field(True, description="Commit finished records automatically.")
    auto_commit_interval_ms: int = Field(5_000, ge=10, description="Time between automatic commits.")
    prefetch_bytes: int = Field(
        16_777_216, ge=1, description="Size of the fetch buffer for all partitions. It may exceed this by one batch."
    )
    max_poll_records: int = Field(
        500, ge=1, description="Most records that `getmany` returns if the call has no `max_records`."
    )
    max_partition_fetch_bytes: int = Field(1_048_576, ge=1, description="Most bytes of one partition per read.")
    batch_bytes_max: int = Field(134_217_728, ge=1, description="Largest size of a decompressed batch.")
    session_timeout_ms: int | None = Field(
        None,
        ge=100,
        description="After this time without a heartbeat, the group removes the member and reassigns its partitions."
        " Unset: group_consumer_session_timeout_ms.",
    )
    heartbeat_interval_ms: int | None = Field(
        None,
        ge=10,
        description="Time between heartbeats of a member, at most a third of its session timeout."
        " Unset: group_consumer_heartbeat_interval_ms.",
    )
    rebalance_timeout_ms: int = Field(
        60_000, ge=1, description="Time to finish polled records of a revoked partition. The consumer waits half of it."
    )
    default_api_timeout_ms: int = Field(
        60_000, ge=1, description="Time limit for commits and for finding positions, including retries."
    )
    close_timeout_ms: int = Field(5_000, ge=0, description="Time limit for closing.")
    stuck_after_ms: int = Field(
        60_000, ge=1, description="A partition with lag and without progress for this time is stuck."
    )
    undecodable: Literal["raise", "skip"] = Field(
        "raise",
        description="What to do with a record that cannot be decoded: raise CORRUPT_MESSAGE, or log and skip it.",
    )
    isolation_level: Literal["read_uncommitted", "read_committed"] = Field(
        "read_committed",
        description="read_committed: return the records of a transaction when it is committed, and never those of an"
        " aborted one. read_uncommitted: return all records at once.",
    )
    key_deserializer: Callable[[bytes], Any] | None = Field(None, description="Function that decodes keys.")
    value_deserializer: Callable[[bytes], Any] | None = Field(None, description="Function that decodes values.")

    @field_validator("auto_offset_reset")
    @classmethod
    def _check_reset_policy(cls, policy: str) -> str:
        if policy not in ("earliest", "latest", "none") and _parse_duration_ms(policy) is None:
            raise PydanticCustomError("reset", "it is earliest, latest, none, or a duration as in by_duration:PT1H")
        return policy

    @property
    def reads_committed(self) -> bool:
        """Whether only committed transactions are read."""
        return self.isolation_level == "read_committed"

    @property
    def _reset_skips_records(self) -> bool:
        """Whether `auto_offset_reset` can begin after existing records: `latest` and `by_duration` do."""
        return self.auto_offset_reset not in ("earliest", "none")

    @property
    def reset_duration_ms(self) -> int | None:
        """The duration of `auto_offset_reset` in ms; None if it is not a duration."""
        return _parse_duration_ms(self.auto_offset_reset)


def _parse_duration_ms(policy: str) -> int | None:
    """Return the ms of `by_duration:PT1H` (KIP-1106) or `by_duration:1h`; None for other values and negative ones."""
    prefix, _, duration = policy.partition(":")
    if prefix != "by_duration":
        return None
    if duration.startswith("P"):
        return parse_iso_duration_ms(duration)
    return parse_time_ms(duration)


def validate_topics(topics: Collection[str]) -> tuple[str, ...]:
    """Return the names without duplicates.

    Raises INVALID_TOPIC_EXCEPTION for an invalid name, and TypeError unless `topics` is a collection of strings.
    """
    if isinstance(topics, str):
        raise TypeError(f"Topics must be a list. Fix: subscribe([{topics!r}]).")
    for name in topics:
        if not isinstance(name, str):
            raise TypeError(f"{name!r} is not the name of a topic. Fix: pass a connection or URL as storage=….")
        if "://" in name:
            raise KafkaError(
                ErrorCode.INVALID_TOPIC_EXCEPTION,
                "A URL is not the name of a topic. Fix: Consumer('orders', storage='redis://localhost:6379').",
            )
        check_name(name)
    return tuple(dict.fromkeys(topics))


class RebalanceListener:
    """Methods that a consumer awaits when its partitions change. Override those that you need.

    If one of them raises during a rebalance, the exception is logged and the rebalance continues.

        class Flushing(RebalanceListener):
            async def on_revoked(self, partitions):
                await cache.flush(partitions)

        consumer.subscribe(["orders"], listener=Flushing())
    """

    async def on_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Called before the consumer gives up these partitions. Their offsets can still be committed."""

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Called when the consumer gets these partitions, before it reads any of their records. It may seek."""

    async def on_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Called after the consumer has lost these partitions.

        Other members may own them, so it cannot commit their offsets.
        """
