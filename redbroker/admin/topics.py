"""What operators do with topics: count records, find who needs them, and delete old ones with a preview."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.cluster import is_port, report
from redbroker.admin.counts import records_between
from redbroker.admin.lookups import topic_named
from redbroker.admin.moments import is_future, moment_text
from redbroker.admin.positions import Position, resolve
from redbroker.admin.reports import everything
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.base.types import TopicPartition
from redbroker.engine.audit.changes import record_trim
from redbroker.settings.kafka_configs.types import ConfigSource, Described
from redbroker.settings.kafka_configs.values import describe_topic, static_configs

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

DAMAGED = {ErrorCode.CORRUPT_MESSAGE, ErrorCode.UNKNOWN_SERVER_ERROR}
"""The errors for partitions of which Redis has lost something, or something else under their keys."""


async def bounds_of(cluster: Cluster, topic: Topic) -> list[Bounds]:
    """The bounds of every partition of a topic; the first error is raised."""
    return [raised(bound) for bound in await cluster.log.bounds([(topic, index) for index in range(topic.partitions)])]


async def bucket_bytes(cluster: Cluster, topic: Topic) -> list[int]:
    """The bytes of each partition in the bucket. Redis can have the newest of these records, too."""
    return await report(cluster, "topic.bucket_bytes", topic.name) or [0] * topic.partitions


async def record_counts(cluster: Cluster, topic: Topic, bounds: Sequence[Bounds]) -> list[int]:
    """How many records of each partition consumers can read."""
    starts = {number: each.log_start_offset for number, each in enumerate(bounds)}
    ends = {number: each.high_watermark for number, each in enumerate(bounds)}
    return [*(await records_between(cluster, topic, starts, ends)).values()]


async def records_in(cluster: Cluster, topic: Topic) -> int:
    """All records up to the log end offset, also those that consumers cannot read yet.

    A damaged partition has none, because consumers cannot read them any more.
    """
    found = await cluster.log.bounds([(topic, number) for number in range(topic.partitions)])
    bounds = {
        number: raised(each)
        for number, each in enumerate(found)
        if not (isinstance(each, KafkaError) and each.code in DAMAGED)
    }
    hidden = sum(each.log_end_offset - each.high_watermark for each in bounds.values())
    starts = {number: each.log_start_offset for number, each in bounds.items()}
    ends = {number: each.high_watermark for number, each in bounds.items()}
    return hidden + sum((await records_between(cluster, topic, starts, ends)).values())


async def configs_of(cluster: Cluster, topic: Topic, *, readable: bool) -> list[Described]:
    """All configs of a topic, with the values in effect. `readable`: as `readable_configs`."""
    found = await report(cluster, "topic.configs", topic.name)
    described = describe_topic(topic.configs, found["dynamic"], found["static"])
    return _with_copies(described, found["copies"]) if readable else described


def readable_configs(engine: Engine, topic: Topic) -> list[Described]:
    """The same for people. Kafka's default of min.insync.replicas is 1, but acks=all waits for all copies."""
    from redbroker.admin.reports.topics import default_copies

    described = describe_topic(topic.configs, engine.topics.configs.broker, static_configs(engine.settings))
    return _with_copies(described, default_copies(engine))


def _with_copies(described: Iterable[Described], copies: str) -> list[Described]:
    return [
        each._replace(value=copies)
        if each.name == "min.insync.replicas" and each.source == ConfigSource.DEFAULT
        else each
        for each in described
    ]


async def deletion_warnings(cluster: Cluster, name: str, visible: Callable[[str], bool] = everything) -> list[str]:
    """Who still needs a topic, as sentences. They name only `visible` applications."""
    readers = [each["id"] for each in await report(cluster, "topic.applications", name)]
    shown = [each for each in readers if each is not None and visible(each)]
    hidden = [f"A stream application that you may not see reads {name}."] * (len(shown) < len(readers))
    return [f"The stream application {each} reads {name}." for each in shown] + hidden


async def grow(
    cluster: Cluster, name: str, to: int, *, dry_run: bool = False, visible: Callable[[str], bool] = everything
) -> tuple[int, int]:
    """Add partitions to a topic. Returns the number before and after.

    Raises `UsageError` if a stream application has state for its partitions, because keys would move to others. The
    error names only a `visible` application.
    """
    before = topic_named(cluster, name).partitions
    for reader in [each["id"] for each in await report(cluster, "topic.applications", name) if each["has_state"]]:
        if reader is None or not visible(reader):
            raise UsageError(f"a stream application that you may not see has state for the partitions of {name}")
        raise UsageError(
            f"the stream application {reader} has state for the partitions of {name}, and keys would move to others;"
            f" fix: redbroker streams reset {reader}, or streams delete {reader}"
        )
    topic = await cluster.topics.grow(name, to, validate_only=dry_run)
    return before, topic.partitions


def require_deletable_records(topic: Topic) -> None:
    """Raise if the records of a topic must not be deleted, as DeleteRecords does in Kafka."""
    if topic.compacted and not topic.deleting:
        raise UsageError(
            f"{topic.name} is compacted: it keeps the newest record of each key; fix: set its config cleanup.policy to"
            " compact,delete"
        )


async def plan_trim(
    cluster: Cluster, topic: Topic, before: Position, partitions: Iterable[int]
) -> tuple[dict[int, int], dict[int, int]]:
    """The first offset to keep, and the number of records that are deleted, of each partition. Changes nothing."""
    if before.kind == "last":
        raise UsageError("--before takes an offset, @TIME or end")
    if before.kind == "time" and is_future(before.value):
        raise UsageError(f"{moment_text(before.value)} is in the future; fix: to delete all records, use end")
    require_deletable_records(topic)
    targets = await resolve(cluster, topic, before, partitions)
    bounds = await bounds_of(cluster, topic)
    starts = {index: bounds[index].log_start_offset for index in targets}
    ends = {index: min(target, bounds[index].high_watermark) for index, target in targets.items()}
    return targets, await records_between(cluster, topic, starts, ends)


async def trim(cluster: Cluster, topic: Topic, targets: Mapping[int, int]) -> dict[int, int]:
    """Delete the records before these offsets. Returns the new log start offset of each partition."""
    require_deletable_records(topic)
    starts = await cluster.log.trim([(topic, index, target) for index, target in targets.items()])
    partitions = [TopicPartition(topic.name, index) for index in targets]
    if not is_port(cluster):
        await record_trim(cluster.changes, dict(zip(partitions, starts, strict=True)))
    return dict(zip(targets, map(raised, starts), strict=True))
