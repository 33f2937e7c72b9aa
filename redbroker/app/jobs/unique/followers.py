"""Lets a job wait for the result of its follower: the next job with its `unique` key.

A follower starts when the job before it has ended (`engine/lua/lib/delayed.lua`). If that job waits for the follower,
neither could continue. So the follower then starts at once.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.calls.result_waits import ON_RESULT_WAIT, WaitEvent
from redbroker.base.errors import KafkaError
from redbroker.jobs.records import read_unique_key
from redbroker.jobs.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.jobs.locked_partition import LockedJob
    from redbroker.jobs.store import QueueStore


def release_follower_when_awaited(store: QueueStore, queue: str, job: LockedJob) -> None:
    """Listen to the waits of the job in the current task. Only Redis knows which awaited job is its follower."""
    report_wait = ON_RESULT_WAIT.get()
    loop = asyncio.get_running_loop()
    poll_counts: dict[str, int] = {}

    def on_wait(event: WaitEvent, awaited_queue: str, awaited_id: str) -> None:
        if report_wait is not None:
            report_wait(event, awaited_queue, awaited_id)
        if awaited_queue != queue:
            return
        is_waiting = event == "began"
        if event == "polled":  # one look at a status is no wait
            poll_counts[awaited_id] = poll_counts.get(awaited_id, 0) + 1
            is_waiting = poll_counts[awaited_id] == 2
        if is_waiting:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(_start_release, store, job, awaited_id)

    ON_RESULT_WAIT.set(on_wait)


def _start_release(store: QueueStore, job: LockedJob, awaited_id: str) -> None:
    """Release the awaited job in a task that ends with that of `job` at the latest."""
    if job.task is not None:
        release_task = asyncio.create_task(_release(store, job, awaited_id))
        job.task.add_done_callback(lambda _: release_task.cancel())


async def _release(store: QueueStore, job: LockedJob, awaited_id: str) -> None:
    topic, _ = job.partition.share.topic_partition
    release = partial(store.release_awaited, topic, job.record.offset, read_unique_key(job.record), awaited_id)
    with contextlib.suppress(KafkaError):  # a worker of 0.10.0 lacks the call, but holds no follower either
        await call_with_retries(release)
