"""Reports about one topic. All but `load_readers` raise UNKNOWN_TOPIC_OR_PARTITION if it does not exist."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, TypedDict, final

from redbroker.admin.applications import StreamApplication, load_descriptions
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.janitor.thinning import load_thinned
from redbroker.engine.log.dead_letter_states import load_partition_letter_states
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.values import build_static_configs

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange, ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

COUNT_CALLS_MAX = 200
"""Calls to Redis that count the records of one partition with transactions.

So about 100,000 batches are counted exactly, and the count of more is an `AtMost`.
"""


@final
class BoundsRow(TypedDict):
    """Where the log of a partition starts and ends: the fields of `Bounds`."""

    log_start_offset: int
    high_watermark: int
    leader_epoch: int
    nbytes: int
    max_timestamp: int
    log_end_offset: int
    last_stable_offset: int


@final
class BoundsErrorRow(TypedDict):
    """Why the bounds of a partition cannot be read."""

    error_code: int
    error_message: str


class PartitionState(TypedDict):
    """Which worker leads a partition, and how much memory it needs."""

    leader: int | None
    """The node id of the worker, or None if no worker runs."""
    memory: int | None
    """The bytes in Redis, or None if Redis refuses to measure them."""


class TopicConfigs(TypedDict):
    """The configs of a topic, and the broker configs that are their defaults. `describe_topic` combines them."""

    own: dict[str, str]
    """The configs that are set on the topic."""
    dynamic: dict[str, str]
    """The broker configs that are stored in the cluster."""
    static: dict[str, str]
    """The broker configs that come from the settings."""
    copies: str
    """What acks=all waits for without min.insync.replicas, in words."""


class TopicReader(TypedDict):
    """A stream application that reads a topic."""

    id: str | None
    """None if the reader of the report may not see the application."""
    has_state: bool
    """Whether it has stores for the partitions of this topic."""
    is_in_topology: bool
    """False if only an earlier topology has read this topic."""


async def load_bounds(engine: Engine, request: ReportRequest) -> list[BoundsRow | BoundsErrorRow]:
    """Return the bounds of each partition of the requested topic, or the error that reading them has caused."""
    topic = await require_topic(engine, request)
    results = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
    rows: list[BoundsRow | BoundsErrorRow] = []
    for result in results:
        if isinstance(result, KafkaError):
            rows.append(BoundsErrorRow(error_code=result.code, error_message=request.redact_error(result.message)))
        else:
            rows.append(
                BoundsRow(
                    log_start_offset=result.log_start_offset,
                    high_watermark=result.high_watermark,
                    leader_epoch=result.leader_epoch,
                    nbytes=result.nbytes,
                    max_timestamp=result.max_timestamp,
                    log_end_offset=result.log_end_offset,
                    last_stable_offset=result.last_stable_offset,
                )
            )
    return rows


async def count_requested_records(engine: Engine, request: ReportRequest) -> list[int]:
    """Count the records in each range of the request. Raises INVALID_REQUEST if two are in the same partition."""
    topic = await require_topic(engine, request)
    require_valid_ranges(topic, request.ranges)
    return await count_records_in_ranges(engine, topic, request.ranges)


def require_valid_ranges(topic: Topic, ranges: Sequence[PartitionRange]) -> None:
    """Raise INVALID_REQUEST unless the ranges are in distinct, existing partitions, and start at 0 or later."""
    valid_partitions = {partition for partition, start, _ in ranges if 0 <= partition < topic.partitions and start >= 0}
    if len(valid_partitions) != len(ranges):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"Each range must be in another partition of {topic.name}.")


async def count_records_in_ranges(
    engine: Engine, topic: Topic, ranges: Sequence[PartitionRange], calls_max: int = COUNT_CALLS_MAX
) -> list[int]:
    """Count the records in each (partition, start, end) of one topic, as `ClusterStatus.count_records` does."""
    return await engine.status.count_or_bound_records([(topic, *offsets) for offsets in ranges], calls_max)


async def load_bucket_bytes(engine: Engine, request: ReportRequest) -> list[int] | None:
    """Return the bytes that each partition has in the bucket, or None if the topic is not tiered.

    Redis can have the newest of these records, too.
    """
    topic = await require_topic(engine, request)
    if not topic.tiered:
        return None
    states = await engine.status.load_partitions([(topic, partition) for partition in range(topic.partitions)])
    return [state.bucket_bytes if state else 0 for state in states]


async def load_partition_states(engine: Engine, request: ReportRequest) -> list[PartitionState]:
    """Return the leader and the memory of each partition of the requested topic."""
    topic = await require_topic(engine, request)
    try:
        sizes: Sequence[int | None] = await engine.log.measure_memory(topic)
    except KafkaError as error:
        if error.retriable:
            raise
        sizes = [None] * topic.partitions  # some providers refuse MEMORY USAGE
    states: list[PartitionState] = []
    for partition, memory_bytes in enumerate(sizes):
        leader_id = None
        if engine.workers.live():
            leader_id = engine.workers.leader(topic.name, partition, request.listener).node_id
        states.append({"leader": leader_id, "memory": memory_bytes})
    return states


async def list_thinned(engine: Engine, request: ReportRequest) -> list[tuple[int, int, int]]:
    """Return (partition, end offset, timestamp) for each partition that has lost records behind an owed one."""
    topic = await require_topic(engine, request)
    partitions = [engine.log.partitions.get(topic, partition) for partition in range(topic.partitions)]
    results = await asyncio.gather(*(load_thinned(engine.storage, partition) for partition in partitions))
    return [(partition, thinned.end, thinned.time_ms) for partition, thinned in enumerate(results) if thinned.end]


async def load_letter_states(engine: Engine, request: ReportRequest) -> list[list[str]]:
    """Return for each partition the offsets of the closed and of the dismissed dead letters, as formatted ranges."""
    topic = await require_topic(engine, request)
    partitions = [engine.log.partitions.get(topic, partition) for partition in range(topic.partitions)]
    all_states = await asyncio.gather(
        *(load_partition_letter_states(engine.storage, partition) for partition in partitions)
    )
    return [[str(letter_states.closed), str(letter_states.dismissed)] for letter_states in all_states]


async def load_closed_offsets(engine: Engine, request: ReportRequest) -> list[str]:
    """Return for each partition the offsets of the dead letters that were resent or dismissed, as formatted ranges."""
    return [closed for closed, _ in await load_letter_states(engine, request)]


async def load_configs(engine: Engine, request: ReportRequest) -> TopicConfigs:
    """Return the configs that are set on the requested topic, and the broker configs that are their defaults."""
    topic = await require_topic(engine, request)
    return {
        "own": dict(topic.configs),
        "dynamic": _select_topic_defaults(engine.topics.configs.broker),
        "static": _select_topic_defaults(build_static_configs(engine.settings)),
        "copies": describe_default_copies(engine),
    }


def _select_topic_defaults(broker_configs: Mapping[str, str]) -> dict[str, str]:
    """Return those broker configs that are the default of a topic config. Kafka calls them its synonyms."""
    synonyms = {synonym.name for config in TOPIC_CONFIGS.values() for synonym in config.synonyms}
    return {name: value for name, value in broker_configs.items() if name in synonyms}


def describe_default_copies(engine: Engine) -> str:
    """Say in words which copies acks=all waits for if a topic does not set min.insync.replicas.

    Kafka's default for that config is 1, but RedBroker waits for all copies by default.
    """
    durability = engine.durability
    if durability.waits_for_all:
        return f"all copies (now {durability.replication_factor})"
    return str(durability)


async def load_erased_ms(engine: Engine, request: ReportRequest) -> int:
    """Return when a key was last erased from the requested topic, or 0. It reads only the cache of the topics."""
    topic = engine.topics.get(request.name)
    return 0 if topic is None else topic.erased_ms


async def load_readers(engine: Engine, extensions: ReportExtensions, request: ReportRequest) -> list[TopicReader]:
    """Return a row for each stream application that reads the requested topic."""
    topic = request.name
    applications = await load_reading_applications(engine, extensions, topic)
    return [
        TopicReader(
            id=application.name if request.sees_group(application.name) else None,
            has_state=topic in application.topics_with_state,
            is_in_topology=topic in application.topics_in_topology,
        )
        for application in applications
    ]


async def load_reading_applications(
    engine: Engine, extensions: ReportExtensions, topic: str
) -> list[StreamApplication]:
    """Return the stream applications that read a topic."""
    quoted_topic = f'"{topic}"'.encode()
    readers = []
    for name, description in (await load_descriptions(engine)).items():
        # Parse only descriptions that mention the topic. Otherwise, the unreadable description of an unrelated
        # application would raise here.
        if quoted_topic not in description:
            continue
        application = extensions.parse_application(engine, name, description)
        if topic in application.read_topics:
            readers.append(application)
    return readers


async def require_topic(engine: Engine, request: ReportRequest) -> Topic:
    """Return the topic that a request names, or raise UNKNOWN_TOPIC_OR_PARTITION."""
    topic = await engine.topics.find(request.name)
    if topic is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {request.name}")
    return topic
