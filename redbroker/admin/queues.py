"""Job queues: their current state, and how to cancel, start and pause their jobs.

All functions for one queue raise GROUP_ID_NOT_FOUND, with a similar name if there is one. A `name` of a job is its
unique text, its id, its record (`mails:0:42`), or the name of a schedule.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from redbroker.admin.lookups import quoted
from redbroker.admin.reports.queues import topic_names
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, did_you_mean
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster, QueueChange

PERMISSIONS = {
    "cancel": (Permission.READ_GROUP, Permission.READ_TOPIC),
    "empty": (Permission.READ_GROUP, Permission.READ_TOPIC),
    "run": (Permission.READ_GROUP, Permission.READ_TOPIC, Permission.WRITE_TOPIC),
    "pause": (Permission.ALTER_CONFIGS_GROUP,),
    "resume": (Permission.ALTER_CONFIGS_GROUP,),
}
"""On the group, and on its topics. As in Kafka: to finish a record, also to append one, and to set a config."""


def permissions_for(change: str, queue: str, topics: Collection[str]) -> list[tuple[Permission, str]]:
    """What a change of a queue needs. `topics` are all that exist."""
    of_group, *of_topics = PERMISSIONS[change]
    return [(of_group, queue), *((permission, name) for permission in of_topics for name in topic_names(topics, queue))]


async def queue_names(cluster: Cluster) -> list[str]:
    """The names of the queues that the caller sees."""
    await cluster.reload_topics()  # an app may have just created one
    names = [each.name for each in await cluster.groups(types=("share",)) if each.name in cluster.topics()]
    return sorted(filter(cluster.caller.sees_topic, filter(cluster.caller.sees_group, names)))


async def not_found(cluster: Cluster, queue: str) -> KafkaError:
    """GROUP_ID_NOT_FOUND, with a similar name that the caller sees."""
    meant = did_you_mean(queue, await queue_names(cluster), "; `redbroker queue list` shows all queues.")
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no queue {quoted(queue)}{meant}")


async def queue_snapshot(cluster: Cluster, queue: str) -> dict[str, Any]:
    """The current state of a queue (`reports/queues.py`)."""
    seen: dict[str, Any] | None = await cluster.report("queue", queue)
    if seen is None:
        raise await not_found(cluster, queue)
    return seen


async def queue_jobs(cluster: Cluster, queue: str, state: str, after: str = "", limit: int = 50) -> dict[str, Any]:
    """A page of the jobs in one state (`redbroker/jobs/listing.py`)."""
    page: dict[str, Any] | None = await cluster.report("queue.jobs", queue, state=state, after=after, limit=str(limit))
    if page is None:
        raise await not_found(cluster, queue)
    return page


# --- changes ------------------------------------------------------------------------------------------------------


async def cancel_job(cluster: Cluster, queue: str, name: str) -> None:
    """Cancel a job, or delete a schedule. Raises `UsageError` if there is none, or if the job cannot be stopped."""
    if await change_queue(cluster, queue, "cancel", name) == "running":
        raise UsageError(
            f"job {quoted(name)} runs, and cannot be stopped, because it was sent without result=; fix: wait for its"
            " end, or pause the queue, stop its process, and cancel the job then"
        )


async def run_job(cluster: Cluster, queue: str, name: str) -> None:
    """End the delay or the pause of a job; a schedule sends one more. Raises `UsageError` if none waits."""
    if await change_queue(cluster, queue, "run", name) == "running":
        raise UsageError(f"job {quoted(name)} runs already")


async def pause_queue(cluster: Cluster, queue: str) -> bool:
    """Let no process begin a job. False if the queue was paused already."""
    return await change_queue(cluster, queue, "pause") == "done"


async def resume_queue(cluster: Cluster, queue: str) -> bool:
    """End a pause. False if there was none."""
    return await change_queue(cluster, queue, "resume") == "done"


async def change_queue(cluster: Cluster, queue: str, change: QueueChange, name: str = "") -> str:
    """Check the permissions, and make a change. Returns its outcome."""
    await cluster.reload_topics()
    for permission, resource in permissions_for(change, queue, cluster.topics()):
        cluster.caller.require_change(permission, resource)
    outcome = await cluster.change_queue(queue, change, name)
    if outcome == "no queue":
        error = await not_found(cluster, queue)
        raise UsageError(error.message) if change == "cancel" else error  # scripts know its exit code
    if outcome == "unknown":
        raise UsageError(
            f"queue {queue} has no schedule and no waiting job {quoted(name) or repr(name)}; it may have ended."
            f" `redbroker queue jobs {queue}` lists the jobs, and `redbroker queue describe {queue}` the schedules"
        )
    return outcome
