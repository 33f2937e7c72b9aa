"""What operators ask about topics, and their changes. Each change first checks the permission and its guards."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.cluster import RefusedError
from redbroker.admin.counts import count_records_between
from redbroker.admin.lookups import find_topic, get_topic
from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.types import ConfigDescription, ConfigSource
from redbroker.settings.kafka_configs.values import (
    ConfigValue,
    build_static_configs,
    check_topic_config,
    describe_topic,
    without_units,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.delayed_events import DelayedEventsRow
    from redbroker.admin.reports.topics import TopicReader
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

DAMAGE_ERRORS = {ErrorCode.CORRUPT_MESSAGE, ErrorCode.UNKNOWN_SERVER_ERROR}
"""The errors of a partition of which Redis has lost something, or whose keys hold something else."""


async def load_all_bounds(cluster: Cluster, topic: Topic) -> list[Bounds]:
    """Load the bounds of every partition of a topic. If some cannot be read, the first error is raised."""
    results = await cluster.load_bounds(topic, range(topic.partitions))
    return [value_or_raise(result) for result in results]


async def load_bucket_bytes(cluster: Cluster, topic: Topic) -> list[int]:
    """Return the bytes that each partition has in the bucket. Redis can have the newest of these records, too."""
    bucket_bytes = await cluster.load_report(catalog.TOPIC_BUCKET_BYTES, topic.name)
    return bucket_bytes or [0] * topic.partitions


async def count_readable_records(cluster: Cluster, topic: Topic, bounds: Sequence[Bounds]) -> list[int]:
    """Count the records that consumers can read in each partition. `bounds` are those of all partitions."""
    starts = {partition: log.log_start_offset for partition, log in enumerate(bounds)}
    ends = {partition: log.high_watermark for partition, log in enumerate(bounds)}
    counts = await count_records_between(cluster, topic, starts, ends)
    return list(counts.values())


async def count_all_records(cluster: Cluster, topic: Topic) -> int:
    """Count the records of a topic up to the log end offsets, also those that consumers cannot read yet.

    A damaged partition counts as empty, because consumers cannot read it any more.
    """
    results = await cluster.load_bounds(topic, range(topic.partitions))
    starts = {}
    ends = {}
    for partition, result in enumerate(results):
        if isinstance(result, KafkaError) and result.code in DAMAGE_ERRORS:
            continue
        log = value_or_raise(result)
        starts[partition] = log.log_start_offset
        ends[partition] = log.log_end_offset
    counts = await count_records_between(cluster, topic, starts, ends)
    return sum(counts.values())


async def load_configs(cluster: Cluster, topic: Topic, *, readable: bool) -> list[ConfigDescription]:
    """Load all configs of a topic, with the values in effect.

    With `readable`, the result is meant for people: if min.insync.replicas is not set, its value is a phrase that says
    which copies acks=all waits for.
    """
    report = await cluster.load_report(catalog.TOPIC_CONFIGS, topic.name)
    configs = describe_topic(topic.configs, report["dynamic"], report["static"])
    return _replace_default_copies(configs, report["copies"]) if readable else configs


def describe_configs_for_people(engine: Engine, topic: Topic) -> list[ConfigDescription]:
    """Return all configs of a topic with the values in effect, and the default of min.insync.replicas in words.

    Kafka's default is 1, which would mislead: here, acks=all waits for all copies.
    """
    from redbroker.admin.reports.topics import describe_default_copies

    configs = describe_topic(topic.configs, engine.topics.configs.broker, build_static_configs(engine.settings))
    return _replace_default_copies(configs, describe_default_copies(engine))


def _replace_default_copies(configs: Iterable[ConfigDescription], copies_description: str) -> list[ConfigDescription]:
    """Return the configs with this description as the value of min.insync.replicas, if that has its default."""
    replaced = []
    for config in configs:
        if config.name == "min.insync.replicas" and config.source == ConfigSource.DEFAULT:
            config = config._replace(value=copies_description)
        replaced.append(config)
    return replaced


async def load_delayed_events(cluster: Cluster, name: str) -> list[DelayedEventsRow]:
    """Return what waits for its time in each partition of a topic. On Apache Kafka, nothing does."""
    try:
        return await cluster.load_report(catalog.TOPIC_DELAYED_EVENTS, name)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:
            raise
        return []


async def describe_delayed_events(cluster: Cluster, name: str, fate: str) -> list[str]:
    """Return a sentence with the number of a topic's delayed events, followed by `fate`; nothing if none waits."""
    count = sum(row["count"] for row in await load_delayed_events(cluster, name))
    return [f"{name} has {format_count(count, 'delayed event')}. {fate}"] if count else []


async def load_deletion_warnings(cluster: Cluster, name: str) -> list[str]:
    """Return a sentence for each stream application that reads a topic, and one for all that the caller may not see."""
    reader_ids = [reader["id"] for reader in await load_readers(cluster, name)]
    warnings = [
        f"The stream application {reader_id} reads {name}." for reader_id in reader_ids if reader_id is not None
    ]
    if None in reader_ids:
        warnings.append(f"A stream application that you may not see reads {name}.")
    return warnings


async def load_readers(cluster: Cluster, name: str) -> list[TopicReader]:
    """Return the stream applications that read a topic. Those that the caller may not see have the id None."""
    readers = await cluster.load_report(catalog.TOPIC_APPLICATIONS, name)
    for reader in readers:
        if not (reader["id"] and cluster.caller.sees_group(reader["id"])):
            reader["id"] = None
    return readers


# --- changes ------------------------------------------------------------------------------------------------------


async def require_creatable(cluster: Cluster, names: Iterable[str]) -> None:
    """Raise unless the caller may create all of these topics."""
    for name in names:
        await cluster.require_permission(Permission.CREATE_TOPIC, name, or_on_cluster=Permission.CREATE_CLUSTER)


async def require_deletable(cluster: Cluster, names: Iterable[str]) -> None:
    """Raise unless the caller may delete all of these topics."""
    for name in names:
        await cluster.require_permission(Permission.DELETE_TOPIC, name, or_on_cluster=Permission.DELETE_CLUSTER)


async def create_topic(
    cluster: Cluster,
    name: str,
    partitions: int | None,
    configs: Mapping[str, ConfigValue],
    *,
    if_not_exists: bool = False,
    dry_run: bool = False,
) -> Topic | None:
    """Create a topic, and return it. Times and sizes in `configs` can have units.

    If it exists, raise TOPIC_ALREADY_EXISTS, or with `if_not_exists`, return None.
    """
    try:
        return await cluster.create_topic(name, partitions, without_units(configs), validate_only=dry_run)
    except KafkaError as error:
        if if_not_exists and error.code is ErrorCode.TOPIC_ALREADY_EXISTS:
            return None
        raise


async def delete_topic(cluster: Cluster, name: str) -> None:
    """Delete a topic with its records. Callers first show what that does to jobs and streams (effects.py)."""
    cluster.caller.require_change(Permission.DELETE_TOPIC, name)
    await find_topic(cluster, name)  # raises a helpful error if it does not exist
    await cluster.delete_topic(name)


async def alter_configs(
    cluster: Cluster, name: str, put: Mapping[str, ConfigValue], unset: Collection[str], *, dry_run: bool = False
) -> Topic:
    """Use the defaults of the configs in `unset` again, then set those in `put`. Times and sizes can have units."""
    cluster.caller.require_change(Permission.ALTER_CONFIGS_TOPIC, name)
    topic = await find_topic(cluster, name)
    for config in unset:
        # Check the name only if the config is not set. One that a newer release has set is unknown to this one, but
        # must still be removable.
        if config not in topic.configs:
            check_topic_config(config)
    return await cluster.alter_configs(name, without_units(put), unset, validate_only=dry_run)


def require_deletable_records(topic: Topic) -> None:
    """Raise `RefusedError` if cleanup.policy is `compact` without `delete`, as Kafka's DeleteRecords does."""
    if topic.compacted and not topic.deleting:
        raise RefusedError(
            f"{topic.name} is compacted: it keeps the newest record of each key; fix: set its config cleanup.policy to"
            " compact,delete"
        )


async def trim(
    cluster: Cluster,
    before: Mapping[TopicPartition, int],
    *,
    force: bool = False,
    emptied: Collection[TopicPartition] = (),
) -> dict[TopicPartition, int]:
    """Delete the records before these offsets, and return the new log start offsets.

    The partitions in `emptied` also lose their delayed jobs. `force` allows topics whose cleanup.policy is only
    `compact`.

    All topics are checked first, so a refused call deletes nothing. If a partition fails, its error is raised after all
    topics were trimmed.
    """
    offsets_by_topic = defaultdict[str, dict[int, int]](dict)
    for (name, partition), offset in before.items():
        offsets_by_topic[name][partition] = offset
    for name in offsets_by_topic:
        await cluster.require_permission(Permission.DELETE_TOPIC, name)
        topic = await find_topic(cluster, name)
        if not force:
            require_deletable_records(topic)
    await cluster.remove_delayed(before.keys() & emptied)
    results = {}
    for name, offsets in offsets_by_topic.items():
        topic_results = await cluster.delete_records(get_topic(cluster, name), offsets)
        for partition, result in zip(offsets, topic_results, strict=True):
            results[TopicPartition(name, partition)] = result
    return {topic_partition: value_or_raise(results[topic_partition]) for topic_partition in before}
