"""Lets each process that runs jobs delete the finished ones, so that a queue needs no `redbroker worker`."""

import logging
import random
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.features.jobs.app.membership import ShareMembership
    from redbroker.features.jobs.storage.store import QueueStore


log = logging.getLogger(__name__)

INTERVAL_S_MIN = 60.0


class FinishedJobs:
    """Deletes the finished jobs of one queue, `keep_ms` after they were sent."""

    def __init__(self, store: QueueStore, clock: Clock, membership: ShareMembership, keep_ms: int) -> None:
        self._store = store
        self._clock = clock
        self._membership = membership
        self._keep_ms = keep_ms
        self.is_deleting = False

    async def run(self) -> None:
        """Delete old finished jobs in all partitions regularly, until cancelled.

        The interval is a tenth of `keep_ms`, so that each round deletes few jobs, but at least `INTERVAL_S_MIN`. The
        first delay is random, so that processes that start together do not all delete at once.
        """
        interval_s = random.uniform(0, INTERVAL_S_MIN)

        async def wait() -> None:
            nonlocal interval_s
            await self._clock.sleep_at_least(interval_s)
            interval_s = max(INTERVAL_S_MIN, self._keep_ms / 10_000)  # a tenth, in seconds

        await repeat_after(f"Queue {self._membership.group}: the deletion of finished jobs", self._delete, wait)

    async def _delete(self) -> None:
        self.is_deleting = True
        now_ms = self._clock.now_ms()
        try:
            for topic, partition in self._membership.partitions:
                try:
                    await self._store.delete_finished(topic, partition, self._keep_ms, now_ms)
                except KafkaError as error:
                    log.info("%s:%d: finished jobs will be deleted later: %s", topic.name, partition, error)
        finally:
            self.is_deleting = False
