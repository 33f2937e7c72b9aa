"""Empties or deletes a job queue as a whole."""

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin import groups, topics
from redbroker.admin.effects import describe_effects, load_work
from redbroker.admin.reports import catalog
from redbroker.base.errors import KafkaError
from redbroker.base.units import format_count
from redbroker.engine.metadata.configs import default_dlq_name, list_queue_topics
from redbroker.features.jobs.admin.queues import build_not_found_error, change_queue, queue_snapshot

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.features.jobs.admin.queue_reports import QueueSnapshot


class Deletion(NamedTuple):
    """What still exists of a queue, and is deleted with it."""

    topics: list[str]
    """In the order of their deletion: the dead letters first, and the main topic last."""
    has_group: bool
    effects: list[str]
    """Sentences about the work that is lost."""


async def plan_deletion(cluster: Cluster, queue: str) -> Deletion:
    """Return what `delete_queue` would delete, also the rest of a half deleted queue. This changes nothing.

    Raises GROUP_ID_NOT_FOUND if nothing of the queue exists, and NON_EMPTY_GROUP while its workers run. It also raises
    if the caller may not delete the group or one of the topics.
    """
    await cluster.reload_topics()
    group_offsets = await cluster.load_report(catalog.GROUP_OFFSETS, queue)
    names = await _find_topics_of_queue(cluster, queue)
    has_group = False
    if group_offsets and group_offsets["share"]:
        # The share group belongs to the queue if a topic of the queue exists, or if the group has no offsets left.
        # Otherwise it is an ordinary share group that reads other topics, and must not be deleted.
        has_group = bool(names) or not group_offsets["offsets"]
    if not (names or has_group):
        raise await build_not_found_error(cluster, queue)
    await groups.require_deletable(cluster, queue)
    await topics.require_deletable(cluster, names)
    sentences = []
    for name in names:
        sentences += await describe_effects(cluster, "delete topic", name, all_readers=True)
    with suppress(KafkaError):  # a half deleted queue has no snapshot
        if sets := _describe_unfinished_sets(await queue_snapshot(cluster, queue, sets="first")):
            sentences.append(f"Queue {queue} loses {sets}: no final job runs, but members in other queues still do.")
    return Deletion(names, has_group, sentences)


def _describe_unfinished_sets(snapshot: QueueSnapshot) -> str:
    """Return `2 unfinished job sets`, or an empty string if the snapshot of a queue lists none."""
    sets = snapshot["sets"] or []
    count = sum(row["state"] != "finished" for row in sets)
    if not count:
        return ""
    description = format_count(count, "unfinished job set")
    return f"at least {description}" if snapshot["has_more_sets"] else description


async def _find_topics_of_queue(cluster: Cluster, queue: str) -> list[str]:
    """Return the topics with the dead letters and the jobs of a queue, in the order in which to delete them.

    A name like `QUEUE.high` is not enough, because that topic could be a queue of its own. So each topic is checked for
    whose jobs or dead letters it has.
    """
    all_topics = cluster.get_topics()
    possible_names = [default_dlq_name(queue), *reversed(list_queue_topics(all_topics, queue))]
    existing_names = [name for name in possible_names if name in all_topics]
    names = []
    for name in existing_names:
        work = await load_work(cluster, all_topics[name], ranges={})  # only the owners matter, so nothing is counted
        if ("jobs", queue) in work or ("letters", queue) in work:
            names.append(name)
    return names


async def delete_queue(cluster: Cluster, queue: str) -> Deletion:
    """Delete the topics and the group of a queue, and return what was deleted.

    The group is deleted last, because it knows which jobs are finished. If an interrupted call left a topic without the
    group, those jobs would run again.
    """
    plan = await plan_deletion(cluster, queue)
    for name in plan.topics:
        await topics.delete_topic(cluster, name)
    await groups.delete_groups(cluster, [queue] if plan.has_group else [])
    return plan


async def plan_emptying(cluster: Cluster, queue: str) -> str:
    """Return sentences about what `empty_queue` would remove now, and what it would keep."""
    snapshot = await queue_snapshot(cluster, queue, sets="first")
    waiting = snapshot["waiting"] or 0
    delayed = snapshot["delayed"] or 0
    retrying = snapshot["retrying"] or 0
    lost_jobs = format_count(waiting + delayed + retrying, "unfinished job")
    running_jobs = format_count(snapshot["running"] or 0, "running job")
    schedules = format_count(len(snapshot["schedules"]), "schedule")
    sentences = (
        f"Queue {queue} loses {lost_jobs}: {waiting:,} waiting, {delayed:,} delayed, {retrying:,} retrying."
        f" It keeps {running_jobs}, {schedules} and its dead letters."
    )
    if sets := _describe_unfinished_sets(snapshot):
        sentences += f" It also keeps {sets}: removed members count as cancelled, and the final jobs still run."
    return sentences


async def empty_queue(cluster: Cluster, queue: str) -> int:
    """Remove the jobs of a queue that are not running, and return their number. Its workers may go on meanwhile."""
    return int(await change_queue(cluster, queue, "empty"))
