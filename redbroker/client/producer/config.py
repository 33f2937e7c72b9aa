"""A producer's settings."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Literal

from pydantic import Field, field_validator

from redbroker.client.config import ClientConfig
from redbroker.client.types import Partitioner

ACKS: dict[Any, int] = {"all": -1, "-1": -1, -1: -1, "1": 1, 1: 1, "0": 0, 0: 0}


class ProducerConfig(ClientConfig):
    """Settings of `Producer`. Kafka's names (`linger.ms`) work, too."""

    kafka_names: ClassVar[Mapping[str, str]] = {
        **ClientConfig.kafka_names,
        "batch_size": "batch_bytes",
        "buffer_memory": "buffer_bytes",
        "compression_codec": "compression",
        "compression_type": "compression",
        "max_batch_size": "batch_bytes",
        "max_in_flight_requests_per_connection": "max_in_flight",
        "message_timeout_ms": "delivery_timeout_ms",
        "queue_buffering_max_ms": "linger_ms",
        "request_required_acks": "acks",
    }

    acks: int = Field(
        -1,
        description="When a record counts as stored. all: the copies in sync have it, and at least min.insync.replicas;"
        " 1: the master has it; 0: at once, without waiting for Redis.",
    )
    enable_idempotence: bool = Field(
        True,
        description="Store each record once and in order, even if it is retried. Without it, or with acks=0, a retried"
        " record may be stored twice, or after later ones.",
    )
    compression: Literal["auto", "none", "gzip", "snappy", "lz4", "zstd"] = Field(
        "auto", description="Codec of the batches. auto: gzip, which every client can read, if it makes them smaller."
    )
    linger_ms: float = Field(
        0,
        ge=0,
        le=60_000,
        description="How long a batch waits for more records. While another batch is in flight, it waits anyway.",
    )
    batch_bytes: int = Field(
        262_144, ge=0, description="Maximum size of a batch. The topic's max.message.bytes limits it, too."
    )
    buffer_bytes: int = Field(
        33_554_432,
        ge=1024,
        description="Maximum size of all records that are neither stored nor failed. An eighth of it, at least 4 MiB,"
        " can be in flight for each topic and server. So raise it if the server is far away.",
    )
    max_in_flight: int = Field(5, ge=1, le=5, description="Maximum number of batches in flight per partition.")
    delivery_timeout_ms: int = Field(120_000, ge=1, description="A record fails if it is not stored within this time.")
    max_block_ms: int = Field(
        60_000,
        ge=0,
        description="How long `send` waits while the buffer is full, and how long an unknown topic is looked up (at"
        " least 1 s).",
    )
    preload_topics: bool = Field(
        True,
        description="With kafka://, read all topics and their configs at the start, so that `send_nowait` can raise at"
        " once for an invalid record. False: read only the topics that are used, which is quicker if there are many.",
    )
    request_timeout_ms: int = Field(
        30_000, ge=1, description="How long one attempt waits for the replicas with acks=all."
    )
    retry_backoff_ms: int = Field(
        100, ge=1, description="Delay before the first retry of a batch. It doubles with each retry."
    )
    retry_backoff_max_ms: int = Field(1_000, ge=1, description="Maximum delay between two retries.")
    transactional_id: str | None = Field(
        None,
        min_length=1,
        description="Name of the producer's transactions. A restarted process with the same name aborts the open"
        " transaction of its predecessor at once. Unset: a random name.",
    )
    transaction_timeout_ms: int = Field(
        60_000,
        ge=1,
        description="A transaction that is open for longer is aborted. Consumers wait for open ones. The default is at"
        " most the cluster's transaction.max.timeout.ms.",
    )
    partitioner: Literal["murmur2"] | Partitioner = Field(
        "murmur2", description="murmur2, as in Java clients, or a function (topic, key, partitions) -> partition."
    )
    key_serializer: Callable[[Any], bytes | None] | None = Field(None, description="Function that encodes keys.")
    value_serializer: Callable[[Any], bytes | None] | None = Field(None, description="Function that encodes values.")

    @field_validator("acks", mode="before")
    @classmethod
    def _parse_acks(cls, value: Any) -> int:
        if isinstance(value, bool) or value not in ACKS:
            raise ValueError("acks must be all, 1 or 0")
        return ACKS[value]
