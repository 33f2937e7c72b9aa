"""Job queues: their current state, and how to cancel, start and pause their jobs.

All functions for one queue raise GROUP_ID_NOT_FOUND, with a similar name if there is one. A `name` of a job is its
unique string, its id, its record (`mails:0:42`), or the name of a schedule.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.admin.lookups import quote_name
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, suggest_similar_name
from redbroker.engine.metadata.configs import DLQ, default_dlq_name, list_queue_topics
from redbroker.features.jobs.admin import queue_catalog
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.extensions import QueueChange
    from redbroker.features.jobs.admin.queue_reports import JobPage, QueueSnapshot
    from redbroker.features.jobs.admin.set_reports import SetPage

PERMISSIONS = {
    "cancel": (Permission.READ_GROUP, Permission.READ_TOPIC),
    "empty": (Permission.READ_GROUP, Permission.READ_TOPIC),
    "run": (Permission.READ_GROUP, Permission.READ_TOPIC, Permission.WRITE_TOPIC),
    "retry": (Permission.READ_GROUP, Permission.READ_TOPIC, Permission.WRITE_TOPIC),
    "pause": (Permission.ALTER_CONFIGS_GROUP,),
    "resume": (Permission.ALTER_CONFIGS_GROUP,),
}
"""What each change needs: the first permission on the group of the queue, and the others on each of its topics.

They are those that Kafka needs to finish a record, to append one (`run`), and to set a config (`pause`, `resume`).
"""
RETRIES_AT_ONCE = 1_000
"""The change `retry` names at most so many records."""


def list_required_permissions(change: str, queue: str, topics: Collection[str]) -> list[tuple[Permission, str]]:
    """Return each (permission, name of a group or topic) that a change of a queue needs.

    `topics` are the names of all existing topics. They show which priority topics the queue has.
    """
    group_permission, *topic_permissions = PERMISSIONS[change]
    required = [(group_permission, queue)]
    for permission in topic_permissions:
        required += [(permission, name) for name in list_queue_topics(topics, queue)]
    return required


async def list_queue_names(cluster: Cluster) -> list[str]:
    """Return the sorted names of the queues whose group and topic the caller sees."""
    await cluster.reload_topics()  # an app may have just created one
    share_groups = await cluster.list_groups(types=("share",))
    names = [group.name for group in share_groups if group.name in cluster.get_topics()]
    return sorted(name for name in names if cluster.caller.sees_group(name) and cluster.caller.sees_topic(name))


async def build_not_found_error(cluster: Cluster, queue: str) -> KafkaError:
    """Return GROUP_ID_NOT_FOUND for a queue. Its message suggests a similar name that the caller sees."""
    names = await list_queue_names(cluster)
    suggestion = suggest_similar_name(queue, names, "; `redbroker queue list` shows all queues.")
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no queue {quote_name(queue)}{suggestion}")


async def queue_snapshot(
    cluster: Cluster, queue: str, *, next_delayed: str = "none", sets: str = "none"
) -> QueueSnapshot:
    """Load the current state of a queue. Raises GROUP_ID_NOT_FOUND.

    `next_delayed` says how much of the next delayed jobs is loaded: "none", "short" or "whole". `sets` says which
    job sets are listed: "none" or "first".
    """
    snapshot = await cluster.load_report(queue_catalog.QUEUE_SNAPSHOT, queue, next_delayed=next_delayed, sets=sets)
    if snapshot is None:
        raise await build_not_found_error(cluster, queue)
    return snapshot


async def find_dead_letter_topic(cluster: Cluster, queue: str) -> str:
    """Return the name of a queue's dead-letter topic: `QUEUE.dlq`, unless the caller sees a config with another one."""
    try:
        snapshot = await cluster.load_report(queue_catalog.QUEUE_SNAPSHOT, queue, schedules="none", next_delayed="none")
    except KafkaError as error:
        if error.code not in (ErrorCode.GROUP_AUTHORIZATION_FAILED, ErrorCode.TOPIC_AUTHORIZATION_FAILED):
            raise
        snapshot = None
    if snapshot is None or snapshot["configs"] is None:
        return default_dlq_name(queue)
    return snapshot["configs"].get(DLQ) or default_dlq_name(queue)


async def load_jobs(cluster: Cluster, queue: str, state: str, after: str = "", limit: int = 50) -> JobPage:
    """Return a page of a queue's jobs in one state. To get the next page, pass this page's `next` as `after`."""
    page = await cluster.load_report(queue_catalog.QUEUE_JOBS, queue, state=state, after=after, limit=str(limit))
    if page is None:
        raise await build_not_found_error(cluster, queue)
    return page


async def load_set(cluster: Cluster, queue: str, id: str, after: str = "") -> SetPage:
    """Return a job set with a page of its members that have not succeeded. Raises `UsageError` if there is none."""
    page = await cluster.load_report(queue_catalog.QUEUE_SET, queue, id=id, after=after)
    if page is not None:
        return page
    if queue not in await list_queue_names(cluster):
        raise await build_not_found_error(cluster, queue)
    raise UsageError(
        f"queue {queue} has no job set {quote_name(id)}; it may have expired. The id of a set begins with the queue of"
        f" its final job, and `redbroker queue describe {queue}` lists those of this one"
    )


# --- changes ------------------------------------------------------------------------------------------------------


async def cancel_job(cluster: Cluster, queue: str, name: str) -> None:
    """Cancel a job or a set, or delete a schedule. Raises `UsageError` if there is none, or it cannot be stopped."""
    if await change_queue(cluster, queue, "cancel", name) == "running":
        raise UsageError(
            f"job {quote_name(name)} runs, and cannot be stopped, because it was sent without result=; fix: wait for"
            " its end, or pause the queue, stop its process, and cancel the job then"
        )


async def run_job(cluster: Cluster, queue: str, name: str) -> None:
    """Make a job due now, by ending its delay or its backoff before a retry.

    If `name` is that of a schedule, the schedule sends one extra job. Raises `UsageError` if no job with this name
    waits.
    """
    if await change_queue(cluster, queue, "run", name) == "running":
        raise UsageError(f"job {quote_name(name)} runs already")


async def pause_queue(cluster: Cluster, queue: str) -> bool:
    """Let no process begin a job of this queue. Return False if it was paused already."""
    return await change_queue(cluster, queue, "pause") == "done"


async def resume_queue(cluster: Cluster, queue: str) -> bool:
    """End the pause of a queue. Return False if it was not paused."""
    return await change_queue(cluster, queue, "resume") == "done"


async def require_change_permissions(cluster: Cluster, queue: str, change: QueueChange) -> None:
    """Raise an error unless the caller may make this change. Through the port, the worker checks that later."""
    await cluster.reload_topics()
    for permission, resource in list_required_permissions(change, queue, cluster.get_topics()):
        cluster.caller.require_change(permission, resource)


async def change_queue(cluster: Cluster, queue: str, change: QueueChange, name: str = "") -> str:
    """Check the permissions, change a queue or its job `name`, and return the outcome of `Cluster.change_queue`.

    Raises `UsageError` if there is no such job. If there is no such queue, `cancel` raises `UsageError`, and the other
    changes raise GROUP_ID_NOT_FOUND.
    """
    await require_change_permissions(cluster, queue, change)
    outcome = await cluster.change_queue(queue, change, name)
    if outcome == "no queue":
        error = await build_not_found_error(cluster, queue)
        if change == "cancel":
            raise UsageError(error.message)  # scripts of users depend on this exit code
        raise error
    if outcome == "unknown":
        from redbroker.features.jobs.rules.set_ids import SetId

        if change == "cancel" and SetId.parse(name):
            raise UsageError(
                f"queue {queue} has no unfinished job set {name}; it may have ended."
                f" `redbroker queue describe {queue}` lists the job sets"
            )
        raise UsageError(
            f"queue {queue} has no schedule and no waiting job {quote_name(name) or repr(name)}; it may have ended."
            f" `redbroker queue jobs {queue}` lists the jobs, and `redbroker queue describe {queue}` the schedules"
            " and job sets"
        )
    return outcome
