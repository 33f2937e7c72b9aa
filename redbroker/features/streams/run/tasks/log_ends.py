"""Asks where the partitions of topics end now. What a consumer knows of that is as old as its last fetch."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


async def load_end_offsets(
    engine: Engine, logs: Iterable[tuple[str, int]], *, with_open_transactions: bool = False
) -> dict[tuple[str, int], int]:
    """Return the end offset of each (topic, partition); 0 if the topic does not have this partition.

    Raises KafkaError if one cannot be read.
    """
    ends = dict.fromkeys(logs, 0)
    existing_logs = []
    for name, partition in ends:
        topic = get_topic(engine, name)
        if partition < topic.partitions:
            existing_logs.append((topic, partition))
    all_bounds = await engine.log.bounds(existing_logs)
    for (topic, partition), bounds in zip(existing_logs, all_bounds, strict=True):
        if isinstance(bounds, KafkaError):
            raise bounds
        ends[topic.name, partition] = bounds.log_end_offset if with_open_transactions else bounds.last_stable_offset
    return ends


def get_topic(engine: Engine, name: str) -> Topic:
    """Return a topic from the metadata in memory. Raises UNKNOWN_TOPIC_OR_PARTITION if it does not exist."""
    topic = engine.topics.get(name)
    if topic is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic {name} does not exist.")
    return topic
