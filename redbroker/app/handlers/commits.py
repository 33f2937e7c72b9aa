"""Commits of one subscription: the offsets that are done, and how often unfinished records were delivered.

A record may kill the process that handles it, or block it until its partition is lost. Then the next member handles the
same record, and so on. To stop that, the metadata of commits counts deliveries. Without failures this needs no extra
write:

    a member owns the partition      "open", in each of its commits
    the partition is revoked         ""
    it starts and finds "open"       The previous member died. For the next 1,000 offsets, each delivery is committed
                                     before the handler runs: "open 3:1 7:2" means that the records 3 and 7 after the
                                     committed offset were delivered once and twice.

Records up to the last one that was delivered before are handled one at a time. Only the faulty record is delivered
again and again, because the commit of its delivery covers the finished records around it.

A batch is not counted, because any of its records may be the faulty one. "open 499:0" marks its last record before the
handler runs. The next member handles the records up to that one alone, and counts them.

Each commit has a leader epoch. With it, the next member finds out whether a failover has truncated the log since.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import OffsetAndMetadata

if TYPE_CHECKING:
    from redbroker.app.sending.result_buffer import ResultBuffer
    from redbroker.client.consumer.consumer import Consumer


log = logging.getLogger(logger_name(__name__))

OPEN = "open"
UNCERTAIN = (-1, "")
"""What is committed if the last commit failed: it may be stored."""
COUNTED_OFFSETS = 1_000
"""Offsets after the committed one whose deliveries are counted after a member died."""
COUNTED_BATCHES = 100
"""The same in batches, if these are more offsets. Many batches can be done between two regular commits."""
DELIVERIES_MAX = 250
"""Deliveries in one commit: metadata may have 4,096 characters."""
DELIVERY_COMMIT_MS = 5_000
"""Timeout of a commit that counts a delivery. If it fails, the delivery is not counted."""


class OwnedPartition:
    """What was committed for one partition since this member owns it."""

    __slots__ = ("batch_to", "committed", "counted_to", "deliveries", "offset")

    def __init__(self, offset: int, deliveries: dict[int, int], counted_to: int) -> None:
        self.offset = offset
        self.deliveries = {at: times for at, times in deliveries.items() if times}  # of records that are not done
        self.batch_to = max(deliveries.keys() - self.deliveries.keys(), default=-1)  # last offset of a marked batch
        self.counted_to = counted_to  # deliveries of records below this offset are committed
        self.committed: tuple[int, str] | None = None


class SubscriptionCommits:
    """Commits for one subscription.

    done         returns the offset to commit per partition: every record below it is done
    exclusive    held while a record is handled that was delivered before: one at a time in the process
    counting     whether deliveries are counted; they are useless without a dead-letter topic
    buffer       commits offsets together with the results of handlers, if they are handled exactly once
    batch        the most records in one call of the handler
    starts       is updated with the position of each partition, for the case that the group has no committed offset
    """

    def __init__(
        self,
        consumer: Consumer,
        done: Callable[[], Mapping[TopicPartition, int]],
        exclusive: asyncio.Lock,
        *,
        counting: bool,
        buffer: ResultBuffer | None = None,
        batch: int = 1,
        starts: dict[TopicPartition, OffsetAndMetadata] | None = None,
    ) -> None:
        self._consumer = consumer
        self._done = done
        self._exclusive = exclusive
        self._counting = counting
        self._buffer = buffer
        self._counted_offsets = max(COUNTED_OFFSETS, COUNTED_BATCHES * batch)
        self._starts = {} if starts is None else starts
        self.partitions: dict[TopicPartition, OwnedPartition] = {}
        self._committing = asyncio.Lock()
        self.starting: TopicPartition | None = None
        """The partition whose first record waits for `start`."""

    async def start(self, partition: TopicPartition, offset: int) -> None:
        """Read the deliveries that earlier members counted. Call it before the first record, at `offset`."""
        self.starting = partition
        try:
            await self._start(partition, offset)
        finally:
            self.starting = None

    async def _start(self, partition: TopicPartition, offset: int) -> None:
        died = False
        deliveries: dict[int, int] = {}
        if self._counting:
            with contextlib.suppress(KafkaError):  # revoked, or Redis is unreachable: count nothing
                died, deliveries = await self._load_deliveries(partition)
        if self.starting != partition:  # it was lost meanwhile, and may begin at another offset now
            return
        if died:
            counted_to = offset + self._counted_offsets
            log.info(
                "%s: its previous member died or lost its connection. Deliveries of the next %d records are counted.",
                partition,
                self._counted_offsets,
            )
        else:
            counted_to = max(deliveries, default=-1) + 1
        self.partitions[partition] = OwnedPartition(offset, deliveries, counted_to)
        if self._counting:
            await self._commit_deliveries(partition)

    async def _load_deliveries(self, partition: TopicPartition) -> tuple[bool, dict[int, int]]:
        """Return whether the previous member died, and how often it delivered the records that are still in the log."""
        committed = (await self._consumer.committed(partition))[partition]
        if committed is None:
            return False, {}
        died, deliveries = deliveries_of(committed)
        if deliveries:
            end_offset = await self._consumer.commits.truncated_to(partition, committed.leader_epoch)
            if end_offset is not None:
                deliveries = {offset: times for offset, times in deliveries.items() if offset < end_offset}
        return died, deliveries

    def starts(self, unread: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """The offsets to commit if no record is done. `unread`: for partitions without `start`, -1 if unknown."""
        for partition, offset in unread.items():
            if offset >= 0:
                self.partitions.setdefault(partition, OwnedPartition(offset, {}, 0))
        return {partition: owned.offset for partition, owned in self.partitions.items()}

    def delivered_to(self, partition: TopicPartition) -> int:
        """The last offset that an earlier member has started and not finished; -1 if there is none."""
        owned = self.partitions.get(partition)
        return -1 if owned is None else max([owned.batch_to, *owned.deliveries])

    def counts_delivery(self, partition: TopicPartition, offset: int) -> bool:
        """Whether deliveries of this record are counted: call `delivery` around its handler."""
        owned = self.partitions.get(partition)
        return owned is not None and offset < owned.counted_to

    @contextlib.asynccontextmanager
    async def delivery(self, partition: TopicPartition, offset: int, limit: int) -> AsyncIterator[bool]:
        """Count a delivery while the block handles the record.

        Yields False if the record was delivered `limit` times before and never finished.
        """
        owned = self.partitions[partition]
        before = owned.deliveries.get(offset, 0)
        async with self._exclusive if before else contextlib.nullcontext():
            if before < limit:
                owned.deliveries[offset] = before + 1
                await self._commit_deliveries(partition)
            try:
                yield before < limit
            except BaseException:  # a regular revocation or stop: this delivery does not count
                owned.deliveries[offset] = before
                raise
            del owned.deliveries[offset]
            if before:  # otherwise it would count again if the next record kills this process
                await self._commit_deliveries(partition)

    @contextlib.asynccontextmanager
    async def batch_delivery(self, partition: TopicPartition, first: int, last: int) -> AsyncIterator[None]:
        """If deliveries are counted, mark the records from `first` to `last` while the block handles them together."""
        if not self.counts_delivery(partition, first):
            yield
            return
        owned = self.partitions[partition]
        owned.batch_to = last
        try:
            await self._commit_deliveries(partition)
            yield
        finally:  # they are done, or this is a regular revocation or stop
            owned.batch_to = -1

    async def commit(
        self,
        offsets: Mapping[TopicPartition, int],
        timeout_ms: float | None = None,
        *,
        closing: Collection[TopicPartition] = (),
    ) -> None:
        """Commit the offsets that have changed. `closing` partitions are given back to the group.

        Partitions that this member no longer owns are left out, because the group would reject their commit.
        Where a new group begins is committed, too: with `latest`, the next member would skip the records since then.
        """
        owned_before = dict(self.partitions)
        async with self._committing:
            offsets = {  # without those of partitions that were lost during the wait for the lock
                partition: offset
                for partition, offset in offsets.items()
                if self.partitions.get(partition) is owned_before.get(partition)
            }
            assigned = self._consumer.assignment()
            positions = self._consumer.commits.first_positions()
            first = {each: positions[each] for each in positions.keys() & assigned}
            due = {each: (first[each], "") for each in first.keys() - self.partitions.keys()}
            offsets = {**first, **offsets}
            for partition in {*offsets, *closing} & self.partitions.keys() & assigned:
                owned = self.partitions[partition]
                owned.offset = max(owned.offset, offsets.get(partition, 0))
                text = ""
                if self._counting:
                    text = metadata_of(owned.offset, owned.deliveries, owned.batch_to, closing=partition in closing)
                if owned.committed != (owned.offset, text) and (owned.committed or partition in offsets):
                    due[partition] = owned.offset, text
            if due:
                await self._store(due, timeout_ms)

    async def _store(self, due: Mapping[TopicPartition, tuple[int, str]], timeout_ms: float | None) -> None:
        """Commit an offset and its metadata for each partition, with the leader epoch of its position."""
        commits: dict[TopicPartition, OffsetAndMetadata] = {}
        for partition, (offset, metadata) in due.items():
            leader_epoch = self._consumer.commits.leader_epoch_of(partition)
            commits[partition] = OffsetAndMetadata(offset, metadata, leader_epoch)
        # A partition that is lost and assigned again during the commit has a new entry, which must stay as it is.
        owned_before = {partition: self.partitions[partition] for partition in due.keys() & self.partitions.keys()}
        for owned in owned_before.values():
            owned.committed = UNCERTAIN
        await (self._buffer or self._consumer).commit(commits, timeout_ms=timeout_ms)
        self._starts.update(commits)
        for partition in due:
            self._consumer.commits.forget_first_position(partition)
        for partition, owned in owned_before.items():
            owned.committed = due[partition]

    def forget(self, partitions: Iterable[TopicPartition]) -> None:
        """Another member owns these partitions now."""
        for partition in partitions:
            self.partitions.pop(partition, None)
            if self.starting == partition:
                self.starting = None
            self._consumer.commits.forget_first_position(partition)
            if self._buffer is not None:
                self._buffer.forget(partition)

    async def _commit_deliveries(self, partition: TopicPartition) -> None:
        """Commit offsets and deliveries now, because the next handler may kill this process."""
        offset = self.partitions[partition].offset
        await asyncio.sleep(0)  # lets a record that has just finished count as done
        try:
            await self.commit({partition: offset, **self._done()}, DELIVERY_COMMIT_MS)
        except KafkaError as error:
            log.debug("%s: a delivery is not counted: %s", partition, error)


def metadata_of(offset: int, deliveries: Mapping[int, int], batch_to: int = -1, *, closing: bool = False) -> str:
    """The metadata of a commit at `offset`, with the first `DELIVERIES_MAX` deliveries."""
    counted = [f"{at - offset}:{times}" for at, times in sorted(deliveries.items()) if at >= offset and times]
    batch = [f"{batch_to - offset}:0"] if batch_to >= offset and not deliveries.get(batch_to) else []
    return " ".join([*([] if closing else [OPEN]), *counted[:DELIVERIES_MAX], *batch])


def deliveries_of(committed: OffsetAndMetadata) -> tuple[bool, dict[int, int]]:
    """Return whether the previous member died, and the deliveries by offset. Ignores metadata of other clients."""
    words = committed.metadata.split(" ")
    died = words[0] == OPEN
    deliveries: dict[int, int] = {}
    for word in words[died:]:
        distance, _, times = word.partition(":")
        if not (distance.isascii() and distance.isdigit() and times.isascii() and times.isdigit()):
            return False, {}
        deliveries[committed.offset + int(distance)] = int(times)
    return died, deliveries
