"""Gives retry and dead-letter topics as many copies as the topics whose records they store.

When a record has moved to such a topic, its offset in the source is committed. So it must be as safe as it was there.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.app.topics.own_topics import add_missing_configs
from redbroker.engine.metadata.durability import MIN_INSYNC

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientTopics
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.kafka_configs.values import ConfigValue


log = logging.getLogger(__name__)


async def ensure_as_durable(
    topics: ClientTopics, name: str, partitions: int, configs: Mapping[str, ConfigValue], *, sources: Sequence[Topic]
) -> Topic:
    """Return a topic, and create it if it is missing, with at least the replication factor of each source.

    Raise its min.insync.replicas to that of the sources, unless a user has set it. Warn if it has too few replicas.
    """
    source = max(sources, key=topics.get_replication_factor)
    needed_replicas = topics.get_replication_factor(source)
    topic = await topics.ensure(name, partitions, configs, replicas_min=needed_replicas)
    replicas = topics.get_replication_factor(topic)
    if replicas < needed_replicas:
        log.warning(
            "Topic %s has the replication factor %d, but it stores failed records of %s, which has %d. They are lost"
            " sooner if brokers fail. Fix: add replicas with Kafka's kafka-reassign-partitions.sh.",
            name,
            replicas,
            source.name,
            needed_replicas,
        )
        return topic
    needed_in_sync = max(source.min_insync_replicas or 0 for source in sources)
    # None means that acks=all waits for all copies.
    if topic.min_insync_replicas is not None and topic.min_insync_replicas < needed_in_sync:
        topic = await add_missing_configs(topics, topic, {MIN_INSYNC: needed_in_sync})
    return topic
