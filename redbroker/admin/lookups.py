"""Finds what a person has named, with a clear error if it does not exist. Every command imports this module."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


def topic_named(cluster: Cluster, name: str) -> Topic:
    """The topic as it was last read. Raises UNKNOWN_TOPIC_OR_PARTITION, with a similar name that the caller sees."""
    topics = cluster.topics()
    if name not in topics:
        visible = filter(cluster.caller.sees_topic, topics)
        meant = did_you_mean(name, visible, "; `redbroker topic list` shows all topics.")
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {quoted(name)}{meant}")
    return topics[name]


async def find_topic(cluster: Cluster, name: str) -> Topic:
    """The same, also for a new one. Through the Kafka port, a hidden one raises TOPIC_AUTHORIZATION_FAILED."""
    return await cluster.find_topic(name) or topic_named(cluster, name)


def quoted(name: str) -> str:
    """Return a name as errors show it. One with spaces has quotes, because a link could contain a whole sentence."""
    return f'"{name}"' if " " in f"{name}" else name
