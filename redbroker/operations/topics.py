"""What operators do with topics: count records, find who needs them, and delete old ones with a preview."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.engine.cluster.changes import record_trim
from redbroker.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.kafka_configs.types import ConfigSource, Described
from redbroker.kafka_configs.values import describe_topic, static_configs
from redbroker.operations.applications import applications_with
from redbroker.operations.counts import records_between
from redbroker.operations.lookups import everything, topic_named
from redbroker.operations.moments import is_future, moment_text
from redbroker.operations.positions import Position, resolve
from redbroker.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.cluster.topic import Topic
    from redbroker.engine.log.log import Bounds

DAMAGED = {ErrorCode.CORRUPT_MESSAGE, ErrorCode.UNKNOWN_SERVER_ERROR}
"""The errors for partitions of which Redis has lost something, or something else under their keys."""


async def bounds_of(engine: Engine, topic: Topic) -> list[Bounds]:
    """The bounds of every partition of a topic; the first error is raised."""
    return [raised(bound) for bound in await engine.log.bounds([(topic, index) for index in range(topic.partitions)])]


async def bucket_bytes(engine: Engine, topic: Topic) -> list[int]:
    """The bytes of each partition in the bucket. Redis can have the newest of these records, too."""
    if not topic.tiered:
        return [0] * topic.partitions
    states = await engine.status.partitions([(topic, index) for index in range(topic.partitions)])
    return [each.bucket_bytes if each else 0 for each in states]


async def record_counts(engine: Engine, topic: Topic, bounds: Sequence[Bounds]) -> list[int]:
    """How many records of each partition consumers can read."""
    starts = {number: each.log_start_offset for number, each in enumerate(bounds)}
    ends = {number: each.high_watermark for number, each in enumerate(bounds)}
    return [*(await records_between(engine, topic, starts, ends)).values()]


async def records_in(engine: Engine, topic: Topic) -> int:
    """All records up to the log end offset, also those that consumers cannot read yet.

    A damaged partition has none, because consumers cannot read them any more.
    """
    found = await engine.log.bounds([(topic, number) for number in range(topic.partitions)])
    bounds = {
        number: raised(each)
        for number, each in enumerate(found)
        if not (isinstance(each, KafkaError) and each.code in DAMAGED)
    }
    hidden = sum(each.log_end_offset - each.high_watermark for each in bounds.values())
    starts = {number: each.log_start_offset for number, each in bounds.items()}
    ends = {number: each.high_watermark for number, each in bounds.items()}
    return hidden + sum((await records_between(engine, topic, starts, ends)).values())


def configs_of(engine: Engine, topic: Topic) -> list[Described]:
    """All configs of a topic, with the values in effect."""
    return describe_topic(topic.configs, engine.topics.configs.broker, static_configs(engine.settings))


def readable_configs(engine: Engine, topic: Topic) -> list[Described]:
    """The same for people. Kafka's default of min.insync.replicas is 1, but acks=all waits for all copies."""
    durability = engine.durability
    copies = f"all copies (now {durability.replication_factor})" if durability.waits_for_all else str(durability)
    return [
        each._replace(value=copies)
        if each.name == "min.insync.replicas" and each.source == ConfigSource.DEFAULT
        else each
        for each in configs_of(engine, topic)
    ]


async def deletion_warnings(engine: Engine, name: str, visible: Callable[[str], bool] = everything) -> list[str]:
    """Who still needs a topic, as sentences. They name only `visible` applications."""
    readers = [each.id for each in await applications_with(engine, name)]
    hidden = [f"A stream application that you may not see reads {name}."] * (not all(map(visible, readers)))
    return [f"The stream application {each} reads {name}." for each in filter(visible, readers)] + hidden


async def grow(
    engine: Engine, name: str, to: int, *, dry_run: bool = False, visible: Callable[[str], bool] = everything
) -> tuple[int, int]:
    """Add partitions to a topic. Returns the number before and after.

    Raises `UsageError` if a stream application has state for its partitions, because keys would move to others. The
    error names only a `visible` application.
    """
    before = topic_named(engine, name).partitions
    for each in await applications_with(engine, name):
        if any(name in part.topics and part.stores for part in each.parts):
            if not visible(each.id):
                raise UsageError(f"a stream application that you may not see has state for the partitions of {name}")
            raise UsageError(
                f"the stream application {each.id} has state for the partitions of {name}, and keys would move to"
                f" others; fix: redbroker streams reset {each.id}, or streams delete {each.id}"
            )
    topic = await engine.topics.grow(name, to, validate_only=dry_run)
    return before, topic.partitions


def require_deletable_records(topic: Topic) -> None:
    """Raise if the records of a topic must not be deleted, as DeleteRecords does in Kafka."""
    if topic.compacted and not topic.deleting:
        raise UsageError(
            f"{topic.name} is compacted: it keeps the newest record of each key; fix: set its config cleanup.policy to"
            " compact,delete"
        )


async def plan_trim(
    engine: Engine, topic: Topic, before: Position, partitions: Iterable[int]
) -> tuple[dict[int, int], dict[int, int]]:
    """The first offset to keep, and the number of records that are deleted, of each partition. Changes nothing."""
    if before.kind == "last":
        raise UsageError("--before takes an offset, @TIME or end")
    if before.kind == "time" and is_future(before.value):
        raise UsageError(f"{moment_text(before.value)} is in the future; fix: to delete all records, use end")
    require_deletable_records(topic)
    targets = await resolve(engine, topic, before, partitions)
    bounds = await bounds_of(engine, topic)
    starts = {index: bounds[index].log_start_offset for index in targets}
    ends = {index: min(target, bounds[index].high_watermark) for index, target in targets.items()}
    return targets, await records_between(engine, topic, starts, ends)


async def trim(engine: Engine, topic: Topic, targets: Mapping[int, int]) -> dict[int, int]:
    """Delete the records before these offsets. Returns the new log start offset of each partition."""
    require_deletable_records(topic)
    starts = await engine.log.trim([(topic, index, target) for index, target in targets.items()])
    partitions = [TopicPartition(topic.name, index) for index in targets]
    await record_trim(engine.changes, dict(zip(partitions, starts, strict=True)))
    return dict(zip(targets, map(raised, starts), strict=True))
