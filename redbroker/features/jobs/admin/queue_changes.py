"""Changes queues and their jobs in Redis, and writes the audit lines. `queues.py` checks the permissions.

This module implements `QueueChanger` of `admin/extensions.py`.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from redbroker.admin.reports.work import find_queue_of_topic
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.configs import PAUSED, list_queue_topics
from redbroker.features.jobs.admin.queue_reports import is_queue
from redbroker.features.jobs.admin.queues import RETRIES_AT_ONCE
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.emptying import skip_waiting
from redbroker.features.jobs.storage.removed import end_results, load_unfinished_ids

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.extensions import QueueChange
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


JOB_CHANGE_S = 10.0
"""For so long, a call to Redis that changes a job is repeated. A command waits twice as long for a worker."""


async def change_queue(engine: Engine, caller: Caller, queue: str, change: QueueChange, job: str) -> str:
    """Change a queue or one of its jobs, write the audit line, and return the outcome: see `Cluster.change_queue`."""
    exists = await is_queue(engine, queue)
    if change == "empty":
        return str(await _empty_queue(engine, caller, queue)) if exists else "no queue"
    if change == "retry":
        return str(await _end_backoffs(engine, caller, queue, job.split())) if exists else "no queue"
    is_job_change = change in ("cancel", "run")
    if is_job_change:
        audit = caller.audit_block(f"{change} job", queue=queue, job=job)
    else:
        audit = caller.audit_block(f"{change} queue", queue=queue)
    async with audit as audit_fields:
        if is_job_change:
            outcome = await _change_job(engine, queue, change, job, queue_exists=exists)
        elif exists:
            outcome = await _set_paused(engine, queue, paused=change == "pause")
        else:
            outcome = "no queue"
        if outcome != "done":
            audit_fields.clear()  # nothing has changed, so write no audit line
    return outcome


async def _change_job(engine: Engine, queue: str, change: QueueChange, job: str, *, queue_exists: bool) -> str:
    """Cancel a job, or run it now, and return the outcome.

    The outcome is `done`, `no queue`, `running` (the job has begun), or `unknown` (there is no such job).
    """
    changes = QueueChanges(engine, queue, JOB_CHANGE_S)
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


async def _end_backoffs(engine: Engine, caller: Caller, queue: str, records: list[str]) -> int:
    """Let the jobs with these records run now, and return how many of them waited."""
    if len(records) > RETRIES_AT_ONCE:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can name {RETRIES_AT_ONCE:,} jobs.")
    async with caller.audit_block("retry jobs", queue=queue) as audit_fields:
        due_count = await QueueChanges(engine, queue, JOB_CHANGE_S).end_backoffs(records)
        audit_fields["jobs"] = str(due_count)
        if not due_count:
            audit_fields.clear()  # nothing has changed, so write no audit line
    return due_count


async def _set_paused(engine: Engine, queue: str, *, paused: bool) -> str:
    """Set or remove the config that pauses a queue. Return `done`, or `unchanged` if it was in this state."""
    configs = engine.topics.configs
    if configs.is_paused(queue) == paused:
        return "unchanged"
    put = {PAUSED: "true"} if paused else {}
    await configs.change_group(queue, put, unset=[PAUSED], audit=False)  # `change_queue` writes the audit line
    return "done"


async def _empty_queue(engine: Engine, caller: Caller, queue: str) -> int:
    """Remove the delayed and the waiting jobs from all topics of a queue, and return their number."""
    topics = []
    for name in list_queue_topics(engine.topics.all(), queue):
        owning_queue = await find_queue_of_topic(engine, name)  # `mails.high` can be a queue of its own
        topic = engine.topics.get(name)
        if topic and owning_queue == queue:
            topics.append(topic)
    removed_count = 0
    async with caller.audit_block("empty queue", queue=queue) as audit_fields:
        for topic in sorted(topics, key=lambda topic: topic.name):
            removed_count += await remove_delayed(engine, caller, queue, topic, range(topic.partitions))
        for topic in topics:
            for partition in range(topic.partitions):
                removed_count += await skip_waiting(engine, topic, partition, queue)
                audit_fields["jobs"] = str(removed_count)
    return removed_count


async def remove_delayed(engine: Engine, caller: Caller, queue: str, topic: Topic, partitions: Iterable[int]) -> int:
    """Cancel the delayed jobs in these partitions, and return their number. If there are any, log the change."""
    changes = QueueChanges(engine, queue)
    removed_count = 0
    async with caller.audit_block("remove delayed jobs", topic=topic.name) as audit_fields:
        for partition in partitions:
            # Senders may keep adding jobs, so stop after as many as the partition has now.
            target_count = removed_count + await engine.delayed.count(topic, partition)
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


@asynccontextmanager
async def end_jobs_with_topic(engine: Engine, queue: str, topic: Topic) -> AsyncIterator[None]:
    """Give the unfinished jobs of a topic the result `lost`, after the block has deleted that topic.

    The jobs are listed before the block, while they can still be read. If Redis fails at either step, the topic is
    deleted anyway, and their stored results expire later.
    """
    job_ids: list[str] = []
    with suppress(KafkaError):
        job_ids = await load_unfinished_ids(engine, topic, queue)
    yield
    with suppress(KafkaError):
        await end_results(engine, queue, job_ids, "lost")
