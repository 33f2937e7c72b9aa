"""Locks jobs with LockJobs, which runs the `ShareReader` of the member in a worker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import StoredBatch
from redbroker.engine.shares.reader import NEXT_OFFSET, Delivery, ShareRules
from redbroker.engine.shares.shares import TOGETHER_MAX, Acknowledgement, AcquiredRange, ShareLimits
from redbroker.jobs.store import IN_FLIGHT_MAX, OnDead, Partitions
from redbroker.remote.brokers import error_of
from redbroker.remote.fetches import batches_in
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.remote.queues.calls import QueueCalls

WAIT_S_MAX = 5.0
ERROR_PAUSE_S = 0.1


class WorkerShare(NamedTuple):
    """See `Share`."""

    calls: QueueCalls
    queue: str
    topic_partition: tuple[Topic, int]

    async def acknowledge(self, member: str, limits: ShareLimits, ends: Sequence[Acknowledgement]) -> list[int]:
        topic, number = self.topic_partition
        lost = list[int]()
        own = limits.lock_ms, limits.in_flight_max
        for first in range(0, len(ends), TOGETHER_MAX):
            some = ends[first : first + TOGETHER_MAX]
            arguments = {"topic": topic, "number": number, "member": member, "limits": own, "endings": some}
            lost += [first + index for index in await self.calls.call(self.queue, "acknowledge", arguments)]
        return lost


class WorkerReader:
    """See `Reader`. It has a connection of its own."""

    def __init__(
        self, calls: QueueCalls, queue: str, member: str, rules: Callable[[], ShareRules], on_dead: OnDead
    ) -> None:
        self._calls = calls
        self._queue = queue
        self._member = member
        self._rules = rules
        self._on_dead = on_dead
        self._known: dict[tuple[UUID, int], StoredBatch] = {}  # the last batch of each partition
        self._counts: dict[UUID, tuple[int, int]] = {}  # `unread` and `oldest_ms` of each topic
        self._was_throttled = False
        self.new_first = False

    @property
    def unread(self) -> int:
        return sum(count for count, _ in self._counts.values())

    @property
    def oldest_ms(self) -> int | None:
        return min((time_ms for _, time_ms in self._counts.values() if time_ms >= 0), default=None)

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        self._known = {}
        self._counts = {}

    def share(self, topic: Topic, number: int) -> WorkerShare:
        return WorkerShare(self._calls, self._queue, (topic, number))

    async def read(self, partitions: Partitions, *, max_records: int, max_bytes: int) -> list[Delivery | KafkaError]:
        """The partitions are those of one topic."""
        if not partitions:
            return []
        known = self._known
        found = list[Delivery | KafkaError]()
        try:
            response = await self._ask(partitions, max_records=max_records, max_bytes=max_bytes)
        except KafkaError as error:
            return [error] * len(partitions)
        except asyncio.CancelledError:
            await self.close()  # after a pause for a quota, the worker would still lock jobs
            raise
        if response.unread < 0:
            self._was_throttled = True
        else:
            self._counts[partitions[0][0].id] = response.unread, response.oldest_ms
        for (topic, number), result in zip(partitions, response.partitions, strict=True):
            ranges = [
                AcquiredRange(each.first_offset, each.last_offset, each.attempts, each.expired, bytes(each.dead))
                for each in result.ranges
            ]
            if dead := [each for each in ranges if each.dead]:
                self._on_dead(self.share(topic, number), dead)
            if batches := job_batches(result.records) + ([known[topic.id, number]] if result.uses_known else []):
                batches.sort(key=NEXT_OFFSET)
                known[topic.id, number] = batches[-1]
            found.append(error_of(result) or Delivery(batches, [each for each in ranges if not each.dead]))
        return found

    async def wait(self, partitions: Partitions, timeout_s: float) -> None:
        wait_s = min(timeout_s, WAIT_S_MAX)
        if not partitions:
            return await asyncio.sleep(wait_s)
        if self._was_throttled:  # the first request after the pause must be a read, or others use up the quota again
            self._was_throttled = False
            return None
        try:
            await self._ask(partitions, max_wait_ms=int(wait_s * 1000), wait_s=wait_s)
        except KafkaError:
            await asyncio.sleep(ERROR_PAUSE_S)  # if it lasts, `read` returns it
        except asyncio.CancelledError:
            await self.close()  # the next request would wait behind this one
            raise

    async def look(self, partitions: Partitions) -> None:
        for topic in {topic for topic, _ in partitions}:
            await self.read([each for each in partitions if each[0] == topic], max_records=0, max_bytes=0)

    async def close(self) -> None:
        self._calls.brokers.close_lane(self._member)

    async def _ask(self, partitions: Partitions, **fields: Any) -> Any:
        limits = self._rules().limits
        asked = []
        for topic, number in partitions:
            _, offset, _, epoch = self._known.get((topic.id, number), (b"", -1, -1, -1))
            asked.append({"topic_id": topic.id, "partition": number, "known_offset": offset, "known_epoch": epoch})
        return await self._calls.ask(
            "lock_jobs",
            lane=self._member,
            queue=self._queue,
            member_id=self._member,
            lock_ms=limits.lock_ms,
            attempts_max=limits.attempts_max,
            in_flight_max=min(limits.in_flight_max, IN_FLIGHT_MAX),
            alone_from=limits.alone_from,
            new_first=self.new_first,
            partitions=asked,
            **fields,
        )


def job_batches(records: Any) -> list[StoredBatch]:
    """The batches of a response, without the markers of transactions."""
    return [each for each in batches_in(records or b"") if not read_header(each.batch).control]
