"""Deletes finished jobs from the log some time after they were sent. Jobs that are not finished stay.

Each worker process does this for all partitions of the queue.
"""

from __future__ import annotations

import logging
import random
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.app.jobs.membership import ShareMembership
    from redbroker.client.clock import Clock
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(logger_name(__name__))

CHECK_S_MIN = 60.0


class FinishedJobs:
    """Deletes the finished jobs of one queue, `keep_ms` after they were sent."""

    def __init__(self, engine: Engine, clock: Clock, membership: ShareMembership, keep_ms: int) -> None:
        self._engine, self._clock, self._membership, self._keep_ms = engine, clock, membership, keep_ms
        self.busy = False

    async def run(self) -> None:
        """Run until cancelled. A tenth of `keep_ms` is between two checks, so that each one deletes few jobs."""
        pause_s = random.uniform(0, CHECK_S_MIN)
        while True:
            await self._clock.sleep_at_least(pause_s)
            self.busy = True
            for topic, number in self._membership.partitions:
                try:
                    await self.delete(topic, number)
                except KafkaError as error:
                    log.info("%s:%d: finished jobs will be deleted later: %s", topic.name, number, error)
            self.busy, pause_s = False, max(CHECK_S_MIN, self._keep_ms / 10_000)

    async def delete(self, topic: Topic, number: int) -> None:
        """Delete the finished jobs of a partition that are old enough."""
        [recent] = await self._engine.log.find_time([(topic, number, self._clock.now_ms() - self._keep_ms + 1)])
        if isinstance(recent, KafkaError):
            raise recent
        end = await self._engine.shares.of(topic, number, self._membership.group).first_unfinished()
        [trimmed] = await self._engine.log.trim([(topic, number, end if recent is None else min(end, recent[0]))])
        if isinstance(trimmed, KafkaError):
            raise trimmed
