"""Finds out at the start of a service whether a group is new, and says how many old records it is about to handle."""

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from redbroker.admin.moments import format_time
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

LOOKUP_S = 5.0
"""The longest that the count may take. A later one would include many new records."""


async def is_group_new(engine: ClientEngine, topic_name: str, group: str) -> bool:
    """Return whether a group has no committed offset in a topic. Raises retriable errors."""
    topic = engine.topics.get(topic_name)
    if topic is None:
        return False
    try:
        commits = await engine.offsets.fetch(
            group, [TopicPartition(topic_name, index) for index in range(topic.partitions)]
        )
    except KafkaError as error:
        if error.retriable:
            raise
        return False  # the consumer gets the same error, and reports it
    return all(commit.offset < 0 for commit in commits.values())


async def log_old_records(engine: ClientEngine, topic_name: str, config: ConsumerConfig, now_ms: int) -> None:
    """Log how many stored records a new group will handle. Errors are ignored."""
    topic = engine.topics.get(topic_name)
    if topic is None or config.auto_offset_reset in ("latest", "none"):  # the consumer logs what `latest` skips
        return
    record_count = 0
    oldest_note = ""
    with suppress(KafkaError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            record_count = await _count_offsets(engine, topic, config.reset_duration_ms, now_ms)
            oldest_note = await _describe_oldest(engine, topic)
    if record_count:
        log.info(
            "Group %r is new in %s, and handles up to %s: auto_offset_reset is %s.%s To let a renamed group"
            ' continue instead, add formerly="ITS_LAST_NAME".',
            config.group_id,
            topic_name,
            format_count(record_count, "old record"),
            config.auto_offset_reset,
            oldest_note,
        )


async def _describe_oldest(engine: ClientEngine, topic: Topic) -> str:
    """If a topic has lost its beginning, return a space and a sentence with the time of its oldest record."""
    results = await engine.log.bounds([(topic, index) for index in range(topic.partitions)], fail_fast=True)
    if not any(value_or_raise(bounds).log_start_offset for bounds in results):
        return ""
    matches = await engine.log.find_time([(topic, index, 0) for index in range(topic.partitions)], fail_fast=True)
    times = [match[1] for match in map(value_or_raise, matches) if match]
    return f" The oldest record that the topic still has is from {format_time(min(times))}." if times else ""


async def _count_offsets(engine: ClientEngine, topic: Topic, age_ms_max: int | None, now_ms: int) -> int:
    """Count the offsets of a topic, or of its records up to an age. Some may be transaction markers, or compacted."""
    partitions = range(topic.partitions)
    results = await engine.log.bounds([(topic, index) for index in partitions], fail_fast=True)
    all_bounds = [value_or_raise(result) for result in results]
    starts = [bounds.log_start_offset for bounds in all_bounds]
    if age_ms_max is not None:
        since_ms = max(0, now_ms - age_ms_max)
        matches = await engine.log.find_time([(topic, index, since_ms) for index in partitions], fail_fast=True)
        for index, match in enumerate(map(value_or_raise, matches)):
            # A match begins with the offset of the first record since then. Without one, all records are too old.
            starts[index] = match[0] if match else all_bounds[index].high_watermark
    return sum(max(0, bounds.high_watermark - start) for bounds, start in zip(all_bounds, starts, strict=True))
