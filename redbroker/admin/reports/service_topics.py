"""Decides which topics the map of services shows as a part of another one."""

import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from redbroker.base.retry_topics import Reader, find_retry_topics, list_own_dead_letter_topics
from redbroker.engine.metadata.configs import default_dlq_name

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.service_facts import ServiceFacts

KAFKA_STREAMS_TOPIC = re.compile(r".+-(repartition|changelog|subscription-(registration|response)-topic)")
"""The internal topics of Kafka Streams, after the name of its group."""


def find_owner_topics(facts: ServiceFacts, dead_letters: Sequence[DeadLetterRow]) -> dict[str, str]:
    """Return for each retry, priority, internal and dead-letter topic the topic that it is folded into.

    A dead-letter topic that a group reads is not folded, because that is a step of its own.

    Folded means that the map of services shows it as a part of that topic. The first pair for a topic wins.
    """
    readers = [Reader(name, topic) for name, group in sorted(facts.groups.items()) for topic in group.lags]
    retry_topics = {topic: reader.topic for topic, reader in find_retry_topics(facts.topics, readers).items()}
    pairs = [*retry_topics.items(), *facts.priorities.items(), *_pair_internal_topics(facts)]
    read_topics = {reader.topic for reader in readers}
    for topic, source in _pair_dead_letter_topics(facts, dead_letters):
        if topic not in read_topics:
            pairs.append((topic, source))

    owner_topics: dict[str, str] = {}
    owners = set()
    for topic, owner in pairs:
        owner = owner_topics.get(owner, owner)
        is_free = topic not in owner_topics and topic not in owners  # so that no topic is in one that is not shown
        if is_free and topic != owner and {topic, owner} <= facts.topics:
            owner_topics[topic] = owner
            owners.add(owner)
    return owner_topics


def _pair_internal_topics(facts: ServiceFacts) -> Iterator[tuple[str, str]]:
    """Yield each internal topic of a stream application with the first topic that the application reads."""
    kafka_topics = [topic for topic in facts.topics if KAFKA_STREAMS_TOPIC.fullmatch(topic)]
    for name, group in sorted(facts.groups.items()):
        internal = group.internal | {topic for topic in kafka_topics if topic.startswith(f"{name}-")}
        sources = group.lags.keys() - internal
        if sources:
            for topic in sorted(internal):
                yield topic, min(sources)


def _pair_dead_letter_topics(facts: ServiceFacts, dead_letters: Sequence[DeadLetterRow]) -> Iterator[tuple[str, str]]:
    """Yield each dead-letter topic with a topic whose records it gets. The surest pairs come first."""
    declared = {(topic, queue) for queue, topic in facts.queues.items()}
    for seen in facts.list_reports():
        declared |= {(flow.dead_letter_topic, flow.topic) for flow in seen.report.rates if flow.group in facts.groups}
    for topic in sorted(facts.topics):
        yield default_dlq_name(topic), topic
    yield from sorted(declared)
    for name in sorted(facts.groups):
        for topic in sorted(facts.groups[name].lags):
            for own_topic in list_own_dead_letter_topics(topic, name):
                yield own_topic, topic
    for letters in dead_letters:
        group = facts.groups.get(letters["group"] or "")
        if group is not None and group.lags:
            yield letters["topic"], min(group.lags)
