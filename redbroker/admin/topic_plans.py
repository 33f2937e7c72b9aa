"""Plans a trim, a change of configs or the deletion of topics. The commands and the console display these plans."""

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin import topics
from redbroker.admin.config_effects import describe_config_change
from redbroker.admin.counts import count_records_between
from redbroker.admin.effects import describe_effects
from redbroker.admin.lookups import find_topic
from redbroker.admin.moments import format_zoned_time, is_future
from redbroker.admin.positions import Position, resolve_position
from redbroker.base.errors import UsageError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.kafka_configs.values import ConfigValue


class TrimPlan(NamedTuple):
    """Which records would be deleted. `topics.trim` takes `offsets` and `emptied`."""

    offsets: dict[TopicPartition, int]
    """The first offset to keep."""
    emptied: list[TopicPartition]
    """The partitions for which the user has asked for "end". A queue also loses their delayed jobs."""
    deleted_counts: dict[int, int]
    """The number of records by partition."""
    warnings: list[str]


async def plan_trim(cluster: Cluster, topic: Topic, before: Position, partitions: Iterable[int]) -> TrimPlan:
    """Return what the deletion of the records before a position would lose. This changes nothing."""
    if before.kind == "last":
        raise UsageError("the position cannot be counted from the end; fix: use an offset, @TIME or end")
    if before.kind == "time" and is_future(before.value):
        raise UsageError(f"{format_zoned_time(before.value)} is in the future; fix: to delete all records, use end")
    topics.require_deletable_records(topic)
    new_starts = await resolve_position(cluster, topic, before, partitions)
    bounds = await topics.load_all_bounds(cluster, topic)
    starts = {partition: bounds[partition].log_start_offset for partition in new_starts}
    ends = {partition: min(offset, bounds[partition].high_watermark) for partition, offset in new_starts.items()}
    deleted_counts = await count_records_between(cluster, topic, starts, ends)
    offsets = {TopicPartition(topic.name, partition): offset for partition, offset in new_starts.items()}
    emptied = list(offsets) if before.kind == "end" else []
    warnings = await describe_effects(cluster, "trim", topic.name, offsets, emptied=emptied, all_readers=True)
    if emptied:
        warnings += await topics.describe_delayed_events(cluster, topic.name, "Delayed events stay, and still arrive.")
    return TrimPlan(offsets, emptied, deleted_counts, warnings)


class TopicDeletionPlan(NamedTuple):
    """What is lost with some topics."""

    record_count: int
    warnings: list[str]


async def plan_topic_deletion(cluster: Cluster, deleted_topics: Iterable[Topic]) -> TopicDeletionPlan:
    """Return what the deletion of topics would lose, whether or not the caller may delete them."""
    record_count = 0
    warnings = []
    for topic in deleted_topics:
        record_count += await topics.count_all_records(cluster, topic)
        warnings += await describe_effects(cluster, "delete topic", topic.name, all_readers=True)
    return TopicDeletionPlan(record_count, warnings)


class ConfigPlan(NamedTuple):
    """A topic with the configs that it would have, and the unhandled records that these delete."""

    topic: Topic
    warnings: list[str]


async def plan_config_change(
    cluster: Cluster, name: str, put: Mapping[str, ConfigValue], unset: Collection[str]
) -> ConfigPlan:
    """Return what `topics.alter_configs` would do with the same arguments. Raises if it would be refused."""
    after = await topics.alter_configs(cluster, name, put, unset, dry_run=True)
    return ConfigPlan(after, await describe_config_change(cluster, await find_topic(cluster, name), after))
