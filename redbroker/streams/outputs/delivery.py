"""Sends the outputs of a task from its outbox to their partitions, in order and exactly once.

A partition recognises the last five batches of a producer. An outbox can have more, and a new owner of the task may
find batches that were sent already. So after an error, the newest batch of the partition decides what is sent again:

    outbox      10-14  15-19  20-24  25-29
    partition   …      15-19 is the newest      send 15-19, so that all copies confirm it, then 20-24 and 25-29
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from typing import TYPE_CHECKING

from redbroker.base.background import shielded
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Append
from redbroker.engine.streams.stored_task import StateError
from redbroker.wire.records import BatchHeader, build_batch, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(logger_name(__name__))

SEQUENCES = 1 << 31
"""Sequences have 31 bits, and 0 follows the greatest."""
RETRY_S = 0.1
EXPLAIN_AFTER = 50
"""From so many attempts on, the log explains why outputs wait."""
REPEATABLE = frozenset({ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.UNKNOWN_PRODUCER_ID})


class TopicMissing(StateError):
    """A topic that streams write to was deleted. The app creates it as declared, and takes the task again."""

    def __init__(self, topic: str) -> None:
        super().__init__(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic {topic} was deleted.")


class Delivery:
    """Sends the entries of an outbox to their partitions, in order."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._waiting: list[bytes] = []
        self._task: asyncio.Task[None] | None = None
        self.delivered = 0
        """Entries at the beginning of the outbox that are in their partitions."""
        self.error: KafkaError | None = None
        """Why the next ones are sent again now."""

    async def begin(self, outbox: list[bytes]) -> None:
        """Deliver what the owner before has left.

        The app has created its topics again if they were deleted. So those that are still missing were chosen by a
        function.
        """
        for topic in {entry.split(b" ", 1)[0].decode() for entry in outbox}:
            await self._engine.topics.ensure(topic)
        self.send(outbox)

    def send(self, entries: list[bytes]) -> None:
        """Deliver entries after the ones before. Call it when the outbox has them."""
        self._waiting += entries
        if self._waiting and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._deliver(self._task))

    async def catch_up(self) -> None:
        """Wait if the outputs of two commits are not delivered yet."""
        if self._waiting:
            await self.finish()

    async def finish(self) -> None:
        """Wait until everything is delivered. Raises what prevents it."""
        if self._task is not None:
            await shielded(self._task)

    def cancel(self) -> None:
        """Stop. The next owner of the task continues."""
        if self._task is not None:
            self._task.cancel()

    async def _deliver(self, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await before  # if it has failed, later outputs must not pass those that it has left
        while self._waiting:
            entries = self._waiting
            self._waiting = []
            batches: defaultdict[TopicPartition, list[bytes]] = defaultdict(list)
            for entry in entries:
                name, number, batch = entry.split(b" ", 2)
                batches[TopicPartition(name.decode(), int(number))].append(batch)
            failed = await self._append(batches)
            if failed:
                await asyncio.gather(*(self._repeat(partition, batches[partition]) for partition in failed))
            self.delivered = self.delivered + len(entries)
            self.error = None

    async def _append(self, batches: dict[TopicPartition, list[bytes]]) -> dict[TopicPartition, KafkaError]:
        """Append batches. Returns the first error of each partition. Raises errors that only a person can solve."""
        appends = []
        partitions = []
        failed = dict[TopicPartition, KafkaError]()
        for partition, some in batches.items():
            topic = self._engine.topics.get(partition.topic)
            if topic is None or partition.partition >= topic.partitions:
                failed[partition] = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
                continue
            appends += [Append.of(topic, partition.partition, each) for each in some]
            partitions += [partition] * len(some)
        timeout_ms = self._engine.settings.storage_timeout_ms
        results = await self._engine.log.append(appends, acks=-1, timeout_ms=timeout_ms)
        for partition, result in zip(partitions, results, strict=True):
            if isinstance(result, KafkaError):
                if not result.retriable and result.code not in REPEATABLE:
                    raise result
                failed.setdefault(partition, result)
        return failed

    async def _repeat(self, partition: TopicPartition, batches: list[bytes]) -> None:
        """Send the batches that a partition does not have, until it has all."""
        attempts = 0
        while batches:
            try:
                topic = await self._topic(partition)
                if topic is None:
                    return
                batches = await self._missing(topic, partition, batches)
                error = (await self._append({partition: batches})).get(partition)
            except KafkaError as failure:
                if not failure.retriable or isinstance(failure, TopicMissing):
                    raise
                error = failure
            if error is None:
                return
            attempts = attempts + 1
            self.error = error
            if attempts % EXPLAIN_AFTER == 0:
                log.warning("The outputs of a stream task to %s wait: %s", partition, error)
            await asyncio.sleep(RETRY_S)

    async def _topic(self, partition: TopicPartition) -> Topic | None:
        """The topic of a partition. None if it does not have this partition. Raises TopicMissing."""
        topic = await self._engine.topics.find(partition.topic)
        if topic is None:
            raise TopicMissing(partition.topic)
        if partition.partition < topic.partitions:
            return topic
        log.error(
            "%s does not exist any more, so records that a stream task has sent to it are dropped: the topic was"
            " created again with fewer partitions.",
            partition,
        )
        return None

    async def _missing(self, topic: Topic, partition: TopicPartition, batches: list[bytes]) -> list[bytes]:
        """The batches that a partition does not have, after the newest one that it has.

        The newest one is sent again, because too few copies may have it.
        """
        headers = list(map(read_header, batches))
        producer_id = headers[0].producer_id
        newest = await self._engine.log.last_sequences(topic, partition.partition, producer_id)
        if newest is None:
            return batches
        for place, header in enumerate(headers):
            first, last = sequences_of(header)
            if (first, last) == newest:
                return batches[place:]
            ahead = distance(newest[1] + 1, first)
            if ahead > 0:
                log.error(
                    "%s has lost up to %d records of a stream task in a failover. Fix: see durability in the"
                    " documentation, min.insync.replicas is too low.",
                    partition,
                    ahead,
                )
                await self._engine.log.expect_sequence(topic, partition.partition, producer_id, first)
            if ahead >= 0:
                return batches[place:]
            if distance(newest[1], last) > 0:  # a task that lost commits has made the same records again
                return [without(batches[place], -ahead), *batches[place + 1 :]]
        return []


def sequences_of(header: BatchHeader) -> tuple[int, int]:
    """The first and last sequence of a batch."""
    return header.base_sequence, (header.base_sequence + header.last_offset_delta) % SEQUENCES


def distance(start: int, end: int) -> int:
    """How far `end` is after `start`; negative if it is before."""
    return (end - start + SEQUENCES // 2) % SEQUENCES - SEQUENCES // 2


def without(batch: bytes, count: int) -> bytes:
    """A batch of the same producer without its first records."""
    header = read_header(batch)
    return build_batch(
        [each._replace(offset=each.offset - count) for each in iter_records(batch) if each.offset >= count],
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=(header.base_sequence + count) % SEQUENCES,
    )
