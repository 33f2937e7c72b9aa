"""Finds what a person has named, with a clear error if it does not exist. Every command imports this module."""

from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError, suggest_similar_name

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic


def get_topic(cluster: Cluster, name: str) -> Topic:
    """Return a topic as it was last read, without a request.

    Raises UNKNOWN_TOPIC_OR_PARTITION, whose message suggests a similar name that the caller sees.
    """
    topics = cluster.get_topics()
    if name not in topics:
        visible_names = filter(cluster.caller.sees_topic, topics)
        suggestion = suggest_similar_name(name, visible_names, "; `redbroker topic list` shows all topics.")
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {quote_name(name)}{suggestion}")
    return topics[name]


async def find_topic(cluster: Cluster, name: str) -> Topic:
    """Return a topic, also one that was just created. Raises UNKNOWN_TOPIC_OR_PARTITION, with a similar name.

    Through the Kafka port, a topic that the caller may not see raises TOPIC_AUTHORIZATION_FAILED.
    """
    if topic := await cluster.find_topic(name):
        return topic
    return get_topic(cluster, name)  # raises the error that suggests a similar name


def quote_name(name: str) -> str:
    """Return a name for an error message: in quotes if it has spaces.

    A name can come from a crafted link to the console. Without quotes, a name with spaces could pass for a sentence of
    the message.
    """
    return f'"{name}"' if " " in f"{name}" else name
