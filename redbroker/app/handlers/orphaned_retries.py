"""Finds records that wait for a retry and that no service reads.

That happens when its group was renamed, or when it has a login without a right on the retry topics.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.retry_topics import may_be_stem, retry_stems
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.lag import first_unread
from redbroker.engine.log.log import Bounds

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(logger_name(__name__))


async def warn_of_orphaned_retries(engine: ClientEngine, subscriptions: Collection[tuple[str, str]]) -> None:
    """Log a warning per group without members that has unread records in retry topics.

    `subscriptions` are pairs of topic and group; only retry topics of these topics are checked.
    """
    for source, group in subscriptions:
        for sentence in await engine.hidden_retries(source, group):
            log.error("Group %r: %s", group, sentence)
    by_stem: defaultdict[str, list[Topic]] = defaultdict(list)
    for name, topic in engine.topics.all().items():
        stem, found, _ = name.rpartition(".retry-")
        if found:
            by_stem[stem].append(topic)
    own = {stem for each in subscriptions for stem in retry_stems(*each)}
    others = tuple(by_stem.keys() - own)
    sources = sorted({name for name, _ in subscriptions if any(may_be_stem(stem, name) for stem in others)})
    if not sources:
        return
    empty = [each.name for each in await engine.groups.list(states=["Empty"])]
    for source in sources:
        for group in empty:
            topics = [topic for stem in retry_stems(source, group) - own for topic in by_stem.get(stem, ())]
            if waiting := sum([await _unread(engine, group, topic) for topic in topics]):
                log.warning(
                    "Group %r has no members, and %d records of %s wait for a retry in it. If the group was renamed,"
                    " no service handles them. Fix: run the service with group=%r until they are handled.",
                    group,
                    waiting,
                    source,
                    group,
                )


async def _unread(engine: ClientEngine, group: str, topic: Topic) -> int:
    """Records of a topic after the group's committed offsets."""
    partitions = [TopicPartition(topic.name, number) for number in range(topic.partitions)]
    committed = await engine.offsets.fetch(group, partitions)
    logs = await engine.log.bounds([(topic, each.partition) for each in partitions], fail_fast=True)
    return sum(
        each.high_watermark - first_unread(committed[partition], each)
        for partition, each in zip(partitions, logs, strict=True)
        if isinstance(each, Bounds)
    )
