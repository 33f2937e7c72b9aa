"""What operators ask about topics, and their changes. Each change first checks the right and its guards."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.cluster import RefusedError
from redbroker.admin.counts import records_between
from redbroker.admin.lookups import find_topic, topic_named
from redbroker.admin.moments import is_future, moment_text
from redbroker.admin.positions import Position, resolve
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.base.types import TopicPartition
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigSource, Described
from redbroker.settings.kafka_configs.values import (
    ConfigValue,
    check_topic_config,
    describe_topic,
    static_configs,
    without_units,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

DAMAGED = {ErrorCode.CORRUPT_MESSAGE, ErrorCode.UNKNOWN_SERVER_ERROR}
"""The errors for partitions of which Redis has lost something, or something else under their keys."""


async def bounds_of(cluster: Cluster, topic: Topic) -> list[Bounds]:
    """The bounds of every partition of a topic; the first error is raised."""
    return [raised(bound) for bound in await cluster.bounds(topic, range(topic.partitions))]


async def bucket_bytes(cluster: Cluster, topic: Topic) -> list[int]:
    """The bytes of each partition in the bucket. Redis can have the newest of these records, too."""
    return await cluster.report("topic.bucket_bytes", topic.name) or [0] * topic.partitions


async def record_counts(cluster: Cluster, topic: Topic, bounds: Sequence[Bounds]) -> list[int]:
    """How many records of each partition consumers can read."""
    starts = {number: each.log_start_offset for number, each in enumerate(bounds)}
    ends = {number: each.high_watermark for number, each in enumerate(bounds)}
    return [*(await records_between(cluster, topic, starts, ends)).values()]


async def records_in(cluster: Cluster, topic: Topic) -> int:
    """All records up to the log end offset, also those that consumers cannot read yet.

    A damaged partition has none, because consumers cannot read them any more.
    """
    found = await cluster.bounds(topic, range(topic.partitions))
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
    found = await cluster.report("topic.configs", topic.name)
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


async def deletion_warnings(cluster: Cluster, name: str) -> list[str]:
    """Who still needs a topic, as sentences."""
    readers = [each for each, _ in await _applications(cluster, name)]
    hidden = [f"A stream application that you may not see reads {name}."] * (None in readers)
    return [f"The stream application {each} reads {name}." for each in readers if each is not None] + hidden


async def _applications(cluster: Cluster, name: str) -> list[tuple[str | None, bool]]:
    """The stream applications that read a topic, and whether they have state for it. A hidden one has no id."""
    found = await cluster.report("topic.applications", name)
    sees = cluster.caller.sees_group
    return [(each["id"] if each["id"] and sees(each["id"]) else None, each["has_state"]) for each in found]


# --- changes ------------------------------------------------------------------------------------------------------


async def create_topic(
    cluster: Cluster,
    name: str,
    partitions: int | None,
    configs: Mapping[str, ConfigValue],
    *,
    if_not_exists: bool = False,
    dry_run: bool = False,
) -> Topic | None:
    """Create a topic. Times and sizes in `configs` can have units. With `if_not_exists`, None if it exists."""
    try:
        return await cluster.create_topic(name, partitions, without_units(configs), validate_only=dry_run)
    except KafkaError as error:
        if if_not_exists and error.code is ErrorCode.TOPIC_ALREADY_EXISTS:
            return None
        raise


async def delete_topic(cluster: Cluster, name: str) -> None:
    """Delete a topic with its records. Show its `effects` first."""
    cluster.caller.require_change(Permission.DELETE_TOPIC, name)
    await find_topic(cluster, name)
    await cluster.delete_topic(name)


async def alter_configs(
    cluster: Cluster, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, dry_run: bool = False
) -> Topic:
    """Use the defaults of the configs in `unset` again, then set those in `put`. Times and sizes can have units."""
    cluster.caller.require_change(Permission.ALTER_CONFIGS_TOPIC, name)
    topic = await find_topic(cluster, name)
    for each in unset:
        if each not in topic.configs:  # a later version may have set it
            check_topic_config(each)
    return await cluster.alter_configs(name, without_units(put), unset, validate_only=dry_run)


async def add_partitions(cluster: Cluster, name: str, to: int, *, dry_run: bool = False, force: bool = False) -> int:
    """Raise the number of partitions of a topic. Returns the number before.

    Raises `RefusedError` if a stream application has state for its partitions, because keys would move to others.
    """
    cluster.caller.require_change(Permission.ALTER_TOPIC, name)
    before = (await find_topic(cluster, name)).partitions
    for reader, has_state in () if force or to <= before else await _applications(cluster, name):
        if has_state and reader is None:
            raise RefusedError(f"a stream application that you may not see has state for the partitions of {name}")
        if has_state:
            raise RefusedError(
                f"the stream application {reader} has state for the partitions of {name}, and keys would move to"
                f" others; fix: redbroker streams reset {reader}, or streams delete {reader}. Old records stay where"
                " they are, so an app that reads them again needs .repartition()"
            )
    await cluster.add_partitions(name, to, validate_only=dry_run)
    return before


def require_deletable_records(topic: Topic) -> None:
    """Raise `RefusedError` if the records of a topic must not be deleted, as DeleteRecords does in Kafka."""
    if topic.compacted and not topic.deleting:
        raise RefusedError(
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


async def trim(
    cluster: Cluster,
    before: Mapping[TopicPartition, int],
    *,
    force: bool = False,
    emptied: Collection[TopicPartition] = (),
) -> dict[TopicPartition, int]:
    """Delete the records before these offsets. Returns the new log start offsets. A refused call deletes nothing.

    Those of the partitions that are `emptied` also lose their delayed jobs.
    """
    targets = defaultdict[str, dict[int, int]](dict)
    for at, offset in before.items():
        targets[at.topic][at.partition] = offset
    for name in targets:
        cluster.caller.require_change(Permission.DELETE_TOPIC, name)
        topic = await find_topic(cluster, name)
        if not force:
            require_deletable_records(topic)
    await cluster.remove_delayed(before.keys() & emptied)
    starts = {
        TopicPartition(name, number): start
        for name, offsets in targets.items()
        for number, start in zip(
            offsets, await cluster.delete_records(topic_named(cluster, name), offsets), strict=True
        )
    }
    return {at: raised(starts[at]) for at in before}
