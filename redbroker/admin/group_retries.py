"""The retry topics of a group: which they are, and which can be deleted with it."""

import re
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin import topics
from redbroker.admin.effects import load_work
from redbroker.admin.groups import delete_groups, load_offsets, require_deletable
from redbroker.admin.lookups import find_topic
from redbroker.admin.reports import catalog
from redbroker.base.errors import UsageError
from redbroker.base.retry_topics import list_retry_stems, read_retry_source
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster


class RetryTopic(NamedTuple):
    """A topic in which records of the topic `source` wait after their attempt number `attempt`."""

    name: str
    source: str
    attempt: int


def list_retry_topics(cluster: Cluster, group: str) -> list[RetryTopic]:
    """Return the existing topics whose names are those of a group's retry topics, sorted by name.

    Their source may be deleted. The records that wait in them are still handled when the service starts.
    """
    topic_names = sorted(cluster.get_topics())
    sources_by_stem = {stem: source for source in topic_names for stem in list_retry_stems(source, group)}
    retry_topics = []
    for name in topic_names:
        match = re.fullmatch(r"(?P<stem>.+)\.retry-(?P<attempt>[0-9]+)", name)
        if match is None:
            continue
        source = sources_by_stem.get(match["stem"]) or read_retry_source(match["stem"], group)
        if source:
            retry_topics.append(RetryTopic(name, source, int(match["attempt"])))
    return retry_topics


async def count_own_retries(cluster: Cluster, groups: Collection[str]) -> dict[str, int]:
    """Return the retry topics that only these groups use, each with the number of records that wait in it.

    A name can fit two groups: `a.b.c.retry-1` fits the group `c` of the topic `a.b`, and `b.c` of `a`. Such a topic is
    left out, and so are those that the caller may not see.
    """
    names = {retry_topic.name for group in groups for retry_topic in list_retry_topics(cluster, group)}
    waiting_counts = {}
    for name in sorted(filter(cluster.caller.sees_topic, names)):
        all_work = await load_work(cluster, await find_topic(cluster, name))
        if all(kind == "retries" and owner in groups for kind, owner in all_work):
            waiting_counts[name] = max((work["open"] for work in all_work.values()), default=0)
    return waiting_counts


async def describe_hidden_retries(cluster: Cluster, group: str) -> list[str]:
    """Return a warning for each topic of a group whose retries wait where the caller cannot see or delete them."""
    sources = {partition.topic for partition in await load_offsets(cluster, group)}
    visible_names = set(filter(cluster.caller.sees_topic, cluster.get_topics()))
    warnings = []
    for source in sorted(sources & visible_names):
        counts = await cluster.load_report(catalog.GROUP_HIDDEN_RETRIES, group, topic=source)
        if hidden_count := sum(count for name, count in counts.items() if name not in visible_names):
            warnings.append(
                f"Group {group} has {format_count(hidden_count, 'waiting retry record')} of {source} in retry topics"
                " that you may not see. These topics stay. Fix: let an administrator rename or delete the group."
            )
    return warnings


async def delete_groups_with_retry_topics(cluster: Cluster, groups: Sequence[str], *, lost_max: int = 0) -> list[str]:
    """Delete groups, and the retry topics that only they use. Return these topics. All is checked first.

    `lost_max` is the number of waiting records whose loss the user has confirmed. If more wait, this raises
    `UsageError`. The groups are deleted last, so that an interrupted call can be repeated.
    """
    for group in groups:
        await require_deletable(cluster, group)
        await load_offsets(cluster, group)  # raises if it does not exist
    await cluster.reload_topics()
    waiting_counts = await count_own_retries(cluster, groups)
    topic_names = list(waiting_counts)
    await topics.require_deletable(cluster, topic_names)
    new_count = sum(waiting_counts.values()) - lost_max
    if new_count > 0:
        raise UsageError(
            f"Nothing is deleted, because the retry topics have got {format_count(new_count, 'new record')} since the"
            " preview; fix: repeat this, to see what would be lost."
        )
    for name in topic_names:
        await topics.delete_topic(cluster, name)
    await delete_groups(cluster, groups)
    return topic_names
