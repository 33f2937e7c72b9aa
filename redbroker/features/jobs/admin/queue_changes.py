"""Changes queues and their jobs for `OverRedis`, and writes the audit lines. `queues.py` checks the permissions."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.admin.reports.work import find_queue_of_topic
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.metadata.configs import PAUSED, list_queue_topics
from redbroker.features.jobs.admin.queue_reports import is_queue
from redbroker.features.jobs.admin.queues import RETRIES_AT_ONCE
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.emptying import skip_waiting
from redbroker.features.jobs.storage.removed import end_results, load_unfinished_ids

if TYPE_CHECKING:
    from redbroker.admin.cluster import QueueChange
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine.metadata.topic import Topic

__all__ = ["change_queue", "end_results", "load_unfinished_ids", "remove_delayed"]

JOB_CHANGE_S = 10.0
"""For so long, a call to Redis that changes a job is repeated. A command waits twice as long for a worker."""


async def change_queue(cluster: OverRedis, queue: str, change: QueueChange, job: str = "") -> str:
    """Change a queue or one of its jobs, write the audit line, and return the outcome: see `Cluster.change_queue`."""
    exists = await is_queue(cluster.engine, queue)
    if change == "empty":
        return str(await _empty_queue(cluster, queue)) if exists else "no queue"
    if change == "retry":
        return str(await _end_backoffs(cluster, queue, job.split())) if exists else "no queue"
    is_job_change = change in ("cancel", "run")
    if is_job_change:
        audit = cluster.caller.audit_block(f"{change} job", queue=queue, job=job)
    else:
        audit = cluster.caller.audit_block(f"{change} queue", queue=queue)
    async with audit as audit_fields:
        if is_job_change:
            outcome = await _change_job(cluster, queue, change, job, queue_exists=exists)
        elif exists:
            outcome = await _set_paused(cluster, queue, paused=change == "pause")
        else:
            outcome = "no queue"
        if outcome != "done":
            audit_fields.clear()  # nothing has changed, so write no audit line
    return outcome


async def _change_job(cluster: OverRedis, queue: str, change: QueueChange, job: str, *, queue_exists: bool) -> str:
    """Cancel a job, or run it now, and return the outcome.

    The outcome is `done`, `no queue`, `running` (the job has begun), or `unknown` (there is no such job).
    """
    changes = QueueChanges(cluster.engine, queue, JOB_CHANGE_S)
    if not queue_exists:
        # Schedules and delayed jobs stay when the group of a queue is deleted, so they can still be cancelled.
        if change == "cancel" and await changes.cancel_unique(job, changes.topics):
            return "done"
        return "no queue"
    if not job:
        return "unknown"
    if change == "cancel":
        return await changes.cancel(job)
    return await changes.run_now(job)


async def _end_backoffs(cluster: OverRedis, queue: str, records: list[str]) -> int:
    """Let the jobs with these records run now, and return how many of them waited."""
    if len(records) > RETRIES_AT_ONCE:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can name {RETRIES_AT_ONCE:,} jobs.")
    async with cluster.caller.audit_block("retry jobs", queue=queue) as audit_fields:
        due_count = await QueueChanges(cluster.engine, queue, JOB_CHANGE_S).end_backoffs(records)
        audit_fields["jobs"] = str(due_count)
        if not due_count:
            audit_fields.clear()  # nothing has changed, so write no audit line
    return due_count


async def _set_paused(cluster: OverRedis, queue: str, *, paused: bool) -> str:
    """Set or remove the config that pauses a queue. Return `done`, or `unchanged` if it was in this state."""
    configs = cluster.engine.topics.configs
    if configs.is_paused(queue) == paused:
        return "unchanged"
    put = {PAUSED: "true"} if paused else {}
    await configs.change_group(queue, put, unset=[PAUSED], audit=False)  # `change_queue` writes the audit line
    return "done"


async def _empty_queue(cluster: OverRedis, queue: str) -> int:
    """Remove the delayed and the waiting jobs from all topics of a queue, and return their number."""
    names = []
    for name in list_queue_topics(cluster.get_topics(), queue):
        owning_queue = await find_queue_of_topic(cluster.engine, name)  # `mails.high` can be a queue of its own
        if owning_queue == queue:
            names.append(name)
    topics = [cluster.get_topics()[name] for name in names if name in cluster.get_topics()]
    partitions = [(topic, partition) for topic in topics for partition in range(topic.partitions)]
    async with cluster.caller.audit_block("empty queue", queue=queue) as audit_fields:
        topic_partitions = [TopicPartition(topic.name, partition) for topic, partition in partitions]
        removed_count = await cluster.remove_delayed(topic_partitions)
        for topic, partition in partitions:
            removed_count += await skip_waiting(cluster.engine, topic, partition, queue)
            audit_fields["jobs"] = str(removed_count)
    return removed_count


async def remove_delayed(cluster: OverRedis, queue: str, topic: Topic, partitions: Iterable[int]) -> int:
    """Cancel the delayed jobs in these partitions, and return their number. If there are any, log the change."""
    changes = QueueChanges(cluster.engine, queue)
    removed_count = 0
    async with cluster.caller.audit_block("remove delayed jobs", topic=topic.name) as audit_fields:
        for partition in partitions:
            # Senders may keep adding jobs, so stop after as many as the partition has now.
            target_count = removed_count + await cluster.engine.delayed.count(topic, partition)
            while removed_count < target_count:
                removed_now = await changes.remove_delayed(topic, partition)
                if not removed_now:
                    break
                removed_count += removed_now
                audit_fields["jobs"] = str(removed_count)
        # Without fields, no audit line is written.
        if not removed_count:
            audit_fields.clear()
    return removed_count
