"""Locks jobs with LockJobs, which runs the `ShareReader` of the member in a worker."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.client.remote.brokers import parse_error
from redbroker.client.remote.fetches import split_batches
from redbroker.engine.log.log import StoredBatch
from redbroker.engine.shares.reader import Delivery
from redbroker.engine.shares.shares import (
    ACKNOWLEDGEMENTS_PER_CALL_MAX,
    Acknowledgement,
    AcquiredRange,
    ShareLimits,
    ShareRules,
)
from redbroker.engine.shares.spans import NEXT_OFFSET
from redbroker.features.jobs.apis import LOCK_JOBS
from redbroker.features.jobs.storage.store import IN_FLIGHT_MAX, OnDead, Partitions
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.remote.calls import QueueCalls

WAIT_S_MAX = 5.0
ERROR_BACKOFF_S = 0.1


class WorkerShare(NamedTuple):
    """A partition in which the member acknowledges jobs through a worker: a `Share`."""

    calls: QueueCalls
    queue: str
    topic_partition: tuple[Topic, int]

    async def acknowledge(
        self, member_id: str, limits: ShareLimits, acknowledgements: Sequence[Acknowledgement], leader_epoch: int = -1
    ) -> list[int]:
        """Send acknowledgements in chunks, and return the indexes of those whose jobs the member has not locked."""
        topic, partition = self.topic_partition
        lost_indexes = list[int]()
        for chunk_start in range(0, len(acknowledgements), ACKNOWLEDGEMENTS_PER_CALL_MAX):
            arguments = {
                "topic": topic,
                "number": partition,
                "member": member_id,
                "limits": (limits.lock_ms, limits.in_flight_max),
                "endings": acknowledgements[chunk_start : chunk_start + ACKNOWLEDGEMENTS_PER_CALL_MAX],
            }
            lost_in_chunk = await self.calls.call(self.queue, "acknowledge", arguments)
            lost_indexes += [chunk_start + index for index in lost_in_chunk]
        return lost_indexes


class WorkerReader:
    """A `Reader` that lets a worker lock the jobs. It has a connection of its own."""

    def __init__(
        self, calls: QueueCalls, queue: str, member_id: str, rules: Callable[[], ShareRules], on_dead: OnDead
    ) -> None:
        self._calls = calls
        self._queue = queue
        self._member_id = member_id
        self._rules = rules
        self._on_dead = on_dead
        self._last_batches: dict[tuple[UUID, int], StoredBatch] = {}  # by partition; a worker does not send it again
        self._backlogs: dict[UUID, tuple[int, int]] = {}  # `unread` and `oldest_ms` of each topic
        self._was_throttled = False
        self.new_first = False
        self._backoff = Backoff(ERROR_BACKOFF_S)

    @property
    def unread(self) -> int:
        """The number of jobs that no member has locked, by the last responses."""
        return sum(count for count, _ in self._backlogs.values())

    @property
    def oldest_ms(self) -> int | None:
        """The timestamp of the oldest job that no member has locked, or None."""
        return min((time_ms for _, time_ms in self._backlogs.values() if time_ms >= 0), default=None)

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        """Forget the cached batches and counts, because the partitions have changed."""
        self._last_batches = {}
        self._backlogs = {}

    def share(self, topic: Topic, partition: int) -> WorkerShare:
        """Return the object with which the member acknowledges the jobs of a partition."""
        return WorkerShare(self._calls, self._queue, (topic, partition))

    async def read(self, partitions: Partitions, *, max_records: int, max_bytes: int) -> list[Delivery | KafkaError]:
        """Lock jobs in partitions of one topic, and return a delivery or an error for each partition.

        Jobs that must become dead letters go to `on_dead` instead.
        """
        if not partitions:
            return []
        last_batches = self._last_batches  # the response refers to these, even if `use` replaces them meanwhile
        try:
            response = await self._send_lock_jobs(partitions, max_records=max_records, max_bytes=max_bytes)
        except KafkaError as error:
            return [error] * len(partitions)
        except asyncio.CancelledError:
            await self.close()  # otherwise a request that a quota holds back would still lock jobs later
            raise
        if response.unread < 0:  # a quota has prevented the read
            self._was_throttled = True
        else:
            topic, _ = partitions[0]
            self._backlogs[topic.id] = response.unread, response.oldest_ms
        deliveries = list[Delivery | KafkaError]()
        for (topic, partition), result in zip(partitions, response.partitions, strict=True):
            ranges = [
                AcquiredRange(
                    locked.first_offset, locked.last_offset, locked.attempts, locked.expired, bytes(locked.dead)
                )
                for locked in result.ranges
            ]
            dead_ranges = [locked for locked in ranges if locked.dead]
            job_ranges = [locked for locked in ranges if not locked.dead]
            if dead_ranges:
                self._on_dead(self.share(topic, partition), dead_ranges)
            batches = parse_job_batches(result.records)
            if result.uses_known:  # the worker has left out the batch that this reader has from an earlier read
                batches.append(last_batches[topic.id, partition])
            if batches:
                batches.sort(key=NEXT_OFFSET)
                last_batches[topic.id, partition] = batches[-1]
            deliveries.append(parse_error(result) or Delivery(batches, job_ranges))
        return deliveries

    async def wait(self, partitions: Partitions, timeout_s: float) -> None:
        """Let the worker wait until a `read` may return jobs, for `timeout_s` but at most `WAIT_S_MAX`."""
        wait_s = min(timeout_s, WAIT_S_MAX)
        if not partitions:
            return await asyncio.sleep(wait_s)
        if self._was_throttled:
            # A quota has prevented the last read. Return at once, so that the first request after the throttle is a
            # read. Otherwise other requests would use up the quota again before it.
            self._was_throttled = False
            return None
        try:
            await self._send_lock_jobs(partitions, max_wait_ms=int(wait_s * 1000), wait_s=wait_s)
        except KafkaError:
            await self._backoff.sleep()  # if the error lasts, the next `read` returns it
        except asyncio.CancelledError:
            await self.close()  # the next request would wait behind this one
            raise

    async def refresh_backlog(self, partitions: Partitions) -> None:
        """Update `unread` and `oldest_ms`, with a read for each topic that locks no job."""
        for topic in {topic for topic, _ in partitions}:
            topic_partitions = [(other, partition) for other, partition in partitions if other == topic]
            await self.read(topic_partitions, max_records=0, max_bytes=0)

    async def close(self) -> None:
        """Close the member's connection. The next request opens a new one."""
        self._calls.brokers.close_named_connections(self._member_id)

    async def _send_lock_jobs(self, partitions: Partitions, **fields: Any) -> Any:
        """Send a LockJobs request with these additional fields, and return the response.

        For each partition, the request names the last batch that this reader has received, so that the worker need not
        send it again. Its offset and epoch are -1 if there is none.
        """
        limits = self._rules().limits
        requested = []
        for topic, partition in partitions:
            last_batch = self._last_batches.get((topic.id, partition))
            offset = -1 if last_batch is None else last_batch.base_offset
            epoch = -1 if last_batch is None else last_batch.leader_epoch
            requested.append(
                {"topic_id": topic.id, "partition": partition, "known_offset": offset, "known_epoch": epoch}
            )
        return await self._calls.send_request(
            LOCK_JOBS,
            connection_name=self._member_id,
            queue=self._queue,
            member_id=self._member_id,
            lock_ms=limits.lock_ms,
            attempts_max=limits.attempts_max,
            in_flight_max=min(limits.in_flight_max, IN_FLIGHT_MAX),
            alone_from=limits.alone_from,
            firm_from=limits.firm_from,
            new_first=self.new_first,
            partitions=requested,
            **fields,
        )


def parse_job_batches(records: Any) -> list[StoredBatch]:
    """Return the batches in the `records` field of a response, without the markers of transactions."""
    return [stored for stored in split_batches(records or b"") if not read_header(stored.batch).control]
