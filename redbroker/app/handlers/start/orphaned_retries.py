"""Finds records that wait for a retry and that no service reads.

That happens when its group was renamed, or when it has a login without a permission on the retry topics.
"""

import logging
from collections import defaultdict
from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.app.handlers.start.renamed_group import list_linked_names
from redbroker.base.command_lines import format_command
from redbroker.base.retry_topics import list_retry_stems, may_be_stem
from redbroker.base.types import TopicPartition
from redbroker.base.units import AtMost, format_count
from redbroker.engine.groups.lag import find_first_unread_offset
from redbroker.engine.log.log import Bounds

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)


async def log_orphaned_retries(engine: ClientEngine, subscriptions: Collection[tuple[str, str]]) -> None:
    """Log each group without members that has unread records in retry topics.

    That is a warning only for a group of this service. Another one may be stopped for a moment, and if its retries stay
    unread, it is on the list of problems.

    Also log an error for retry topics that this login may not read. `subscriptions` are pairs of topic and group; only
    retry topics of these topics are checked. A stem is the name of a retry topic without `.retry-N`.
    """
    for source, group in subscriptions:
        for problem in await engine.hidden_retries(source, group):
            log.error("Group %r: %s", group, problem)
    topics_by_stem = _group_retry_topics(engine)
    own_stems: set[str] = set()
    for source, group in subscriptions:
        own_stems.update(list_retry_stems(source, group))
    # The subscribed topics that may have retry topics of other groups.
    sources = _find_sources({source for source, _ in subscriptions}, stems=topics_by_stem.keys() - own_stems)
    if not sources:  # the usual case, which needs no further request
        return
    renames = await engine.load_renames()
    for source, group in subscriptions:
        # The group takes over the retries of the names that `formerly=` has linked to it.
        for name in list_linked_names(renames, source, group):
            own_stems.update(list_retry_stems(source, name))
    # The groups of this service are among these until their members have joined. The retry topics that they are about
    # to read are in `own_stems`, so they are reported only for a topic that they no longer read.
    empty_groups = await engine.groups.list(states=["Empty"])
    own_groups = {group for _, group in subscriptions}
    for source in sources:
        for empty_group in empty_groups:
            group = empty_group.name
            unread_count = 0
            for stem in list_retry_stems(source, group) - own_stems:
                for topic in topics_by_stem.get(stem, ()):
                    unread_count += await _count_unread(engine, group, topic)
            if unread_count:
                _log_unread(source, group, unread_count, is_own=group in own_groups)


def _find_sources(topics: Collection[str], stems: Collection[str]) -> list[str]:
    """Return those of the `topics` to which a retry topic may belong whose name is one of `stems` and `.retry-N`."""
    return [topic for topic in sorted(topics) if any(may_be_stem(stem, topic) for stem in stems)]


def _log_unread(source: str, group: str, unread_count: int, *, is_own: bool) -> None:
    """Log that no member reads a group's retries of the topic `source`. For this service's group, it is a warning."""
    log.log(
        logging.WARNING if is_own else logging.INFO,
        "Group %r has %s of %s, and no member reads that topic. If the group was renamed, no service"
        " handles its retries. Fix: add formerly=%r beside its new name, or move them with `%s`.",
        group,
        format_count(unread_count, "waiting retry record"),
        source,
        group,
        format_command("group rename", group, "NEW_NAME", options=["--retries-only"]),
    )


def _group_retry_topics(engine: ClientEngine) -> dict[str, list[Topic]]:
    """Return all retry topics of the cluster, by the part of their name before `.retry-N`."""
    topics_by_stem: defaultdict[str, list[Topic]] = defaultdict(list)
    for name, topic in engine.topics.all().items():
        stem, separator, _ = name.rpartition(".retry-")
        if separator:
            topics_by_stem[stem].append(topic)
    return topics_by_stem


async def _count_unread(engine: ClientEngine, group: str, topic: Topic) -> int:
    """Return a limit for the records after the group's committed offsets. Unavailable partitions count as 0."""
    partitions = [TopicPartition(topic.name, index) for index in range(topic.partitions)]
    committed = await engine.offsets.fetch(group, partitions)
    all_bounds = await engine.log.bounds([(topic, index) for _, index in partitions], fail_fast=True)
    unread_count = 0
    for partition, bounds in zip(partitions, all_bounds, strict=True):
        if isinstance(bounds, Bounds):
            unread_count += AtMost(bounds.high_watermark - find_first_unread_offset(committed[partition], bounds))
    return unread_count
