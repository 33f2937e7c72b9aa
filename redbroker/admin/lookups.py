"""Finds what a person has named, with a clear error if it does not exist. Every command imports this module."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.admin.reports import everything
from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


def topic_named(cluster: Cluster, name: str, visible: Callable[[str], bool] = everything) -> Topic:
    """The topic; raises UNKNOWN_TOPIC_OR_PARTITION with a similar `visible` name if it does not exist."""
    topic: Topic | None = cluster.topics.get(name)
    if topic is None:
        meant = did_you_mean(name, filter(visible, cluster.topics.all()), "; `redbroker topic list` shows all topics.")
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {quoted(name)}{meant}")
    return topic


async def find_topic(cluster: Cluster, name: str) -> Topic:
    """The same for a command. Through the Kafka port, it raises TOPIC_AUTHORIZATION_FAILED if the topic is hidden."""
    return await cluster.topics.find(name) or topic_named(cluster, name)


def quoted(name: str) -> str:
    """Return a name as errors show it. One with spaces has quotes, because a link could contain a whole sentence."""
    return f'"{name}"' if " " in name else name
