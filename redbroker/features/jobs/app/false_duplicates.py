"""Warns when a job is dropped for its `unique` key, although the job that has the key does something else."""

import asyncio
import logging
import math
from collections import deque
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import Reminders
from redbroker.features.jobs.rules.unique_purpose import Purpose, read_purpose

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.shares.delayed import RecordLocation
    from redbroker.features.jobs.storage.store import QueueStore

SHARED_PREFIX = "shared:"
"""A key that begins with this is meant for jobs of several functions."""
CHECK_TIMEOUT_S = 2.0
PAUSE_S = 30.0
"""For so long after a check has failed, there is none."""
REMEMBERED_MAX = 100
OTHER_FUNCTION = (
    "Queue %s: a job of %s was not stored, because a job of %s had its unique key. All functions of a queue share the"
    ' keys. Fix: begin the key with the function, as in unique="%s:…". If only one of the two jobs should run, begin'
    f' their key with "{SHARED_PREFIX}".'
)
NO_TEMPLATE = (
    "Queue %s: a job of %s was not stored, because a job with other arguments had its unique key. Unlike key=, unique="
    " is no template. Fix: fill in the arguments when you send, as in options(unique=f%r)."
)


class FalseDuplicates:
    """Checks the dropped jobs of one queue."""

    def __init__(self, queue: str) -> None:
        self._queue = queue
        self._checked = deque[tuple[str, Purpose]](maxlen=REMEMBERED_MAX)  # a burst of duplicates costs one call
        self._paused_until_s = -math.inf

    def check(self, sender: Sender, store: QueueStore, value: bytes | None, owner: RecordLocation) -> None:
        """Warn soon if the dropped job with this value is no duplicate of `owner`, which has its key."""
        purpose = read_purpose(value, owner.unique)
        is_paused = asyncio.get_running_loop().time() < self._paused_until_s
        if purpose is None or (owner.id, purpose) in self._checked or is_paused or sender.instance is None:
            return
        self._checked.append((owner.id, purpose))
        sender.instance.connection._bookkeeping.add(partial(self._compare, store, sender.reminders, purpose, owner))

    async def _compare(self, store: QueueStore, reminders: Reminders, purpose: Purpose, owner: RecordLocation) -> None:
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                comparison = await store.compare_unique(owner.topic, owner.id, owner.unique, purpose.digest)
        except KafkaError, TimeoutError:
            self._checked.clear()
            self._paused_until_s = asyncio.get_running_loop().time() + PAUSE_S
            return
        if comparison is None:
            return
        function = purpose.function
        owner_function, has_same_arguments = comparison
        if owner_function != function and not owner.unique.startswith(SHARED_PREFIX):
            reminders.warn(OTHER_FUNCTION, self._queue, function, owner_function, function)
        elif not has_same_arguments:
            problem = NO_TEMPLATE, self._queue, function  # without the key, of which a part may vary
            reminders.add(problem, logging.WARNING, NO_TEMPLATE, self._queue, function, owner.unique)
