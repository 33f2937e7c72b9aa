"""Pauses and resumes the partitions of a subscription."""

import asyncio
import contextlib

from redbroker.app.calls.supervisor import Supervisor
from redbroker.app.handlers.order.executor import Executor
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.consumer.consumer import Consumer


class Pauses:
    """A partition is paused while the executor has too many of its records, or while its next retry is not due.

    supervisor  runs the tasks that wait for a due time
    """

    def __init__(
        self,
        consumer: Consumer,
        executor: Executor,
        clock: Clock,
        supervisor: Supervisor,
    ) -> None:
        self._consumer = consumer
        self._executor = executor
        self._clock = clock
        self._supervisor = supervisor
        self._timers: dict[TopicPartition, asyncio.Task[None]] = {}
        self.postponed = self._timers.keys()
        """The partitions of retry topics whose next record is not due. Each has a task that resumes it."""

    def follow_executor(self, partition: TopicPartition) -> None:
        """Pause a partition that has become full in the executor, or resume one that has room again."""
        if partition not in self._executor.full_partitions:
            self._resume(partition)
        elif partition in self._consumer.assignment():
            self._consumer.pause(partition, keep=True)  # keeps the records that are fetched already

    async def postpone(self, partition: TopicPartition, offset: int, due_ms: int) -> None:
        """Pause the partition of a retry topic until `due_ms`. It is then read again from `offset` on."""
        left_s = (due_ms - self._clock.now_ms()) / 1000
        self._consumer.pause(partition)
        await seek_fetched(self._consumer, partition, offset)
        self._timers[partition] = self._supervisor.start(self._resume_when_due(partition, due_ms, left_s))

    def forget(self, partition: TopicPartition) -> None:
        """Stop waiting for the due time of a partition that leaves this member."""
        if timer := self._timers.pop(partition, None):
            timer.cancel()

    async def _resume_when_due(self, partition: TopicPartition, due_ms: int, left_s: float) -> None:
        """Sleep until `due_ms`, which is `left_s` from now, and resume a postponed partition."""
        # The timeout ends the sleep if the wall clock is set back. The record is then polled and checked again.
        with contextlib.suppress(TimeoutError):
            async with self._clock.timeout(left_s + 1):
                await self._clock.sleep_until(due_ms)
        self._timers.pop(partition, None)
        self._resume(partition)

    def _resume(self, partition: TopicPartition) -> None:
        """Resume a partition, unless its next record is not due or it has too many records in flight."""
        if (
            partition in self._consumer.assignment()
            and partition not in self.postponed
            and partition not in self._executor.full_partitions
        ):
            self._consumer.resume(partition)


async def seek_fetched(consumer: Consumer, partition: TopicPartition, offset: int) -> None:
    """Continue at an offset that was fetched, and keep the leader epoch with which a truncation is detected."""
    leader_epoch = consumer.commits.get_leader_epoch(partition)
    await consumer.seek(partition, offset, leader_epoch=leader_epoch)
