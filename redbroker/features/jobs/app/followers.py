"""Lets a job wait for the result of its follower: the next job, or the next job set, with its `unique` key.

A follower starts when the job before it has ended (`engine/lua/lib/delayed.lua`, `lua/close_set.lua`). If that
job waits for the follower, neither could continue. So the follower then starts at once.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.features.jobs.app.result_waits import ON_RESULT_WAIT, OnResultWait, WaitEvent
from redbroker.features.jobs.rules.records import read_unique_key
from redbroker.features.jobs.rules.set_ids import FINAL, read_set_header
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.storage.store import QueueStore

Release = Callable[[str], Awaitable[None]]
"""Lets the job or set with this id start if it is the follower. Only Redis knows whether it is."""


def release_follower_when_awaited(store: QueueStore, queue: str, job: LockedJob) -> None:
    """Listen to the waits of a job with a `unique` key, which runs in the current task."""
    topic, _ = job.partition.share.topic_partition
    release = partial(store.release_awaited, topic, job.record.offset, read_unique_key(job.record))
    _add_listener(_build_listener(queue, job, release, counts_polls=True))


def release_next_set_when_awaited(store: QueueStore, queue: str, job: LockedJob) -> None:
    """Listen to the waits of the job in the current task, if it is a final job.

    A set that the final job opens starts at once anyway. But it may wait for one that other code has opened.
    """
    membership = read_set_header(job.record)
    if membership is None:
        return
    set_id, token = membership
    if token != FINAL:
        return
    topic, _ = job.partition.share.topic_partition
    release = partial(store.release_awaited, topic, job.record.offset, "", final_id=set_id.id)
    _add_listener(_build_listener(queue, job, release, counts_polls=False))


def _add_listener(on_wait: OnResultWait) -> None:
    """Call `on_wait` for each wait of the current task, after the listeners that it has already."""
    earlier_listener = ON_RESULT_WAIT.get()

    def call_both(event: WaitEvent, awaited_queue: str, awaited_id: str) -> None:
        if earlier_listener is not None:
            earlier_listener(event, awaited_queue, awaited_id)
        on_wait(event, awaited_queue, awaited_id)

    ON_RESULT_WAIT.set(call_both)


def _build_listener(queue: str, job: LockedJob, release: Release, *, counts_polls: bool) -> OnResultWait:
    """Return a listener that releases what the job waits for with `result()`.

    With `counts_polls`, the second look at a status is a wait, too. That is a guess: the job may go on without it.
    """
    loop = asyncio.get_running_loop()
    poll_counts: dict[str, int] = {}

    def on_wait(event: WaitEvent, awaited_queue: str, awaited_id: str) -> None:
        if awaited_queue != queue:
            return
        is_waiting = event == "began"
        if event == "polled" and counts_polls:
            poll_counts[awaited_id] = poll_counts.get(awaited_id, 0) + 1
            is_waiting = poll_counts[awaited_id] == 2
        if is_waiting:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(_start_release, job, partial(release, awaited_id))

    return on_wait


def _start_release(job: LockedJob, release: Callable[[], Awaitable[None]]) -> None:
    """Release the awaited job in a task that ends with that of `job` at the latest."""
    if job.task is not None:
        release_task = start_own_task(_release(release))
        job.task.add_done_callback(lambda _: release_task.cancel())


async def _release(release: Callable[[], Awaitable[None]]) -> None:
    with contextlib.suppress(KafkaError):  # nothing awaits this task
        await call_with_retries(release)
