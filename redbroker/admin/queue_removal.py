"""Empties or deletes a job queue as a whole."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin import groups, topics
from redbroker.admin.effects import effects, work_in
from redbroker.admin.queues import change_queue, not_found, queue_snapshot
from redbroker.admin.reports.queues import topic_names
from redbroker.base.units import counted
from redbroker.engine.metadata.configs import dlq_of
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster


class Deletion(NamedTuple):
    """What is left of a queue, and what is lost with it."""

    topics: list[str]
    has_group: bool
    effects: list[str]


async def plan_deletion(cluster: Cluster, queue: str) -> Deletion:
    """Changes nothing. Raises NON_EMPTY_GROUP while workers run. It also finds the rest of a half deleted queue."""
    await cluster.reload_topics()
    found = await cluster.report("group.offsets", queue)
    known = cluster.topics()
    names = [name for name in (dlq_of(queue), *reversed(topic_names(known, queue))) if name in known]
    names = [
        name for name in names if {("jobs", queue), ("letters", queue)} & {*await work_in(cluster, known[name], {})}
    ]
    has_group = bool(found and found["share"] and (names or not found["offsets"]))
    if not (names or has_group):
        raise await not_found(cluster, queue)
    await groups.require_deletable(cluster, queue)
    for name in names:
        cluster.caller.require_change(Permission.DELETE_TOPIC, name)
    return Deletion(names, has_group, [each for name in names for each in await effects(cluster, "delete topic", name)])


async def delete_queue(cluster: Cluster, queue: str) -> Deletion:
    """Delete all that `plan_deletion` finds. The group is last: without it, finished jobs would run again."""
    plan = await plan_deletion(cluster, queue)
    for name in plan.topics:
        await topics.delete_topic(cluster, name)
    await groups.delete_groups(cluster, [queue] * plan.has_group)
    return plan


async def plan_emptying(cluster: Cluster, queue: str) -> str:
    """What `empty_queue` would do now."""
    seen = await queue_snapshot(cluster, queue)
    lost = {state: seen[state] for state in ("waiting", "delayed", "retrying")}
    running = counted(seen["running"], "running job")
    schedules = counted(len(seen["schedules"]), "schedule")
    return (
        f"Queue {queue} loses {counted(sum(lost.values()), 'unfinished job')}:"
        f" {', '.join(f'{count:,} {state}' for state, count in lost.items())}. It keeps"
        f" {running}, {schedules} and its dead letters."
    )


async def empty_queue(cluster: Cluster, queue: str) -> int:
    """Remove the jobs that do not run, also while workers run. Returns their number."""
    return int(await change_queue(cluster, queue, "empty"))
