"""The jobs of one partition that this process has locked: renews their locks, and acknowledges those that are finished.

    lock ─► LockedJob ─► finish ─► acknowledgement, together with those of other jobs
                 └── renew, at a third of the lock

One call for acknowledgements is in flight at a time. Jobs that are finished meanwhile go with the next one. If it fails
because Redis is unreachable, it is repeated. That helps until another process has locked the jobs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.background import stop
from redbroker.base.backoff import Backoff
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, record_name
from redbroker.engine.shares.shares import Acknowledgement

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.shares.shares import ShareLimits
    from redbroker.jobs.store import Share


log = logging.getLogger(logger_name(__name__))

GAP_S = 0.005
"""Time between the beginnings of two calls, so that under load each one is for many jobs."""
RETRY_S = 0.1
RETRY_S_MAX = 2.0
DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})

Ending = Literal["accept", "release", "return"]
Kind = Ending | Literal["renew"]
Lost = Callable[[str, "asyncio.Task[None] | None", float], None]


class Ended(NamedTuple):
    """How a job ended."""

    type: Kind
    delay_ms: int = 0


ACCEPTED = Ended("accept")
RENEWED = Ended("renew")


class LockedJob:
    """A job that this process has locked. `task` runs the worker's function; before that, the job waits.

    `since_s`: when it began to wait, or to run.
    """

    __slots__ = ("attempt", "partition", "record", "since_s", "task")

    def __init__(self, partition: LockedPartition, record: ConsumerRecord, attempt: int, since_s: float) -> None:
        self.partition = partition
        self.record = record
        self.attempt = attempt
        self.since_s = since_s
        self.task: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        """The name of the record."""
        return record_name(self.record.topic, self.record.partition, self.record.offset)

    @property
    def is_locked(self) -> bool:
        """Whether it is neither finished nor lost."""
        return self.partition.jobs.get(self.record.offset) is self

    def finish(self, ending: Ending = "accept", delay_ms: int = 0) -> None:
        """Acknowledge the job, unless its lock was lost. `delay_ms`: when a released one can be locked again."""
        if self.is_locked:
            self.partition.finish(self.record.offset, ending, delay_ms)

    def abandon(self) -> None:
        """Let the lock end by itself. Then a process locks the job again."""
        if self.is_locked:
            del self.partition.jobs[self.record.offset]


class LockedPartition:
    """One partition of a queue.

    `lost` is called if the lock of a job has ended, so that other processes can have it. It gets the name of the job,
    its task if it still runs, and the time when the lock was last renewed.
    """

    def __init__(self, share: Share, member: str, limits: ShareLimits, clock: Clock, lost: Lost) -> None:
        self.share = share
        self.jobs = dict[int, LockedJob]()
        self._name = TopicPartition(share.topic_partition[0].name, share.topic_partition[1])
        self._member = member
        self._limits = limits
        self._clock = clock
        self._lost = lost
        self._finished: dict[int, Ended] = {}  # by offset, until the end is acknowledged
        self._settled: dict[int, Ended] = {}  # those whose acknowledgements were sent since `begin_read`
        self._reads = 0
        self._sending: asyncio.Task[None] | None = None
        self._next_s = 0.0  # when the next call for acknowledgements may begin
        self._renewed_s = 0.0  # all locks began then, or later

    @property
    def idle(self) -> bool:
        """Whether there is no locked job, and no acknowledgement left."""
        return not self.jobs and self._sending is None

    def begin_read(self) -> None:
        """Call it before jobs are locked, and `lock` with the result."""
        self._reads += 1
        self._settled.clear()

    def lock(self, record: ConsumerRecord, attempt: int, since_s: float, *, expired: bool) -> LockedJob | None:
        """Add a job that this process has just locked. None if it runs already, or is finished.

        `expired`: then its last lock had ended, for example because Redis was unreachable, but no other process had the
        job. Otherwise it was released or returned, although the reply may be missing. So this is a new lock, and the
        old end must not be sent again.
        """
        offset = record.offset
        if offset in self.jobs:
            self.jobs[offset].attempt = attempt
            return None
        if ending := self._finished.get(offset) or self._settled.get(offset):
            if expired or ending is ACCEPTED:
                return None
            self._finished.pop(offset, None)
        if not self.jobs:
            self._renewed_s = self._clock.now_s()
        job = self.jobs[offset] = LockedJob(self, record, attempt, since_s)
        return job

    def finish(self, offset: int, ending: Ending, delay_ms: int = 0) -> None:
        """Acknowledge a job."""
        del self.jobs[offset]
        self._finished[offset] = ACCEPTED if ending == "accept" else Ended(ending, delay_ms)
        if self._sending is None:
            self._sending = asyncio.get_running_loop().create_task(self._send())

    async def flush(self) -> None:
        """Wait until all finished jobs are acknowledged."""
        if self._sending is not None:
            await asyncio.wait({self._sending})

    async def close(self) -> None:
        """Stop repeating acknowledgements. Locks that remain end by themselves."""
        self.jobs.clear()
        await stop(self._sending)

    async def renew(self) -> None:
        """Begin the locks of all jobs again."""
        began_s = self._clock.now_s()
        renewals = joined(dict.fromkeys(self.jobs, RENEWED))
        lost = await self.share.acknowledge(self._member, self._limits, renewals)
        parts = [
            Acknowledgement("renew", offset, offset)
            for index in lost
            for offset in range(renewals[index].first_offset, renewals[index].last_offset + 1)
            if offset in self.jobs
        ]
        for index in await self.share.acknowledge(self._member, self._limits, parts) if parts else ():
            if (job := self.jobs.pop(parts[index].first_offset, None)) is not None:
                self._lost(job.name, job.task, self._renewed_s)
        self._renewed_s = began_s

    async def _send(self) -> None:
        now_s = asyncio.get_running_loop().time
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        try:
            while self._finished:
                if (pause_s := self._next_s - now_s()) > 0:
                    await asyncio.sleep(pause_s)
                    continue  # a job may be locked again now
                self._next_s = now_s() + GAP_S
                finished = self._finished.copy()
                reads = self._reads
                try:
                    await self._acknowledge(joined(finished), repeated=backoff.failures > 0)
                    backoff.failures = 0
                except KafkaError as error:
                    if error.code in DELETED:
                        self._finished.clear()
                        return
                    if not backoff.failures:
                        log.warning(
                            "%s: %d finished jobs are not acknowledged yet. That is repeated: %s",
                            self._name,
                            len(finished),
                            error,
                        )
                    self._next_s = now_s() + backoff.next_s()
                    continue
                if reads == self._reads:  # otherwise, Redis has run this call before the read
                    self._settled |= finished
                for offset, ending in finished.items():
                    if self._finished.get(offset) is ending:
                        del self._finished[offset]
        finally:
            self._sending = None

    async def _acknowledge(self, finished: list[Acknowledgement], *, repeated: bool) -> None:
        lost = await self.share.acknowledge(self._member, self._limits, finished)
        # If the call was sent twice, the second one finds nothing to acknowledge.
        if lost and not repeated and self._clock.now_s() - self._renewed_s > self._limits.lock_ms / 1000:
            name = record_name(*self._name, finished[lost[0]].first_offset)
            self._lost(name, None, self._renewed_s)


def joined(endings: Mapping[int, Ended]) -> list[Acknowledgement]:
    """Acknowledgements in order, from ends by offset. Neighbouring jobs with the same one share an acknowledgement."""
    found: list[Acknowledgement] = []
    first = -1
    last = -1
    before: tuple[Kind, int] | None = None
    for offset in sorted(endings):
        ending = endings[offset][:2]
        if offset == last + 1 and ending == before:
            last = offset
            continue
        if before is not None:
            found.append(Acknowledgement(before[0], first, last, before[1]))
        first = offset
        last = offset
        before = ending
    if before is not None:
        found.append(Acknowledgement(before[0], first, last, before[1]))
    return found
