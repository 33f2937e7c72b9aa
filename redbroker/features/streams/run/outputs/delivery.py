"""Sends the outputs of a task from its outbox to their partitions, in order and exactly once.

A partition recognises the last five batches of a producer. An outbox can have more, and a new owner of the task may
find batches that were sent already. So after an error, the newest batch of the partition decides what is sent again:

    outbox      10-14  15-19  20-24  25-29
    partition   …      15-19 is the newest      send 15-19, so that all copies confirm it, then 20-24 and 25-29
"""

import asyncio
import contextlib
import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.background import await_shielded, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.troubles import SKIPPED_S, Line, Owner, TroubleKey, Troubles
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Append
from redbroker.features.streams.storage.stored_task import StateError, make_lost_commits_error
from redbroker.wire.records import BatchHeader, build_batch, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.appends import Appended
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

SEQUENCE_MODULUS = 1 << 31
"""Sequences have 31 bits, and 0 follows the greatest."""
SENT = "sent"
"""The event under which the stored records of a topic are counted."""
ADDRESS_BYTES_MAX = 300
"""The topic and partition at the beginning of an entry are shorter."""
RETRY_S = 0.1
SEQUENCE_ERRORS = frozenset({ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.UNKNOWN_PRODUCER_ID})


class TopicMissing(StateError):
    """A topic that a stream task writes to was deleted. The app then creates it as declared, and restarts the task."""

    def __init__(self, topic: str) -> None:
        super().__init__(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic {topic} was deleted.")


class Receipt(NamedTuple):
    """The newest batch that a partition has acknowledged. `delivered` is `Delivery.delivered` when it was sent."""

    topic: Topic
    header: BatchHeader
    appended: Appended
    delivered: int


class Delivery:
    """Sends the entries of a task's outbox to their partitions, in order.

    The outbox is a Redis list to which each commit adds the task's outputs. An entry is `<topic> <partition> <batch>`.
    `has_lost_commits` returns whether Redis has lost commits of the task. `counts` gets the stored records, under
    (topic, `SENT`).
    """

    def __init__(
        self,
        engine: Engine,
        has_lost_commits: Callable[[], Awaitable[bool]] | None = None,
        counts: Counter[tuple[str, str]] | None = None,
        troubles: Troubles | None = None,
        owner: Owner | None = None,
    ) -> None:
        self._troubles = troubles or Troubles()
        self._owner = owner or Owner()
        self._counts = Counter() if counts is None else counts
        self._engine = engine
        self._has_lost_commits = has_lost_commits
        self._waiting: list[bytes] = []
        self._compared: set[TopicPartition] = set()  # see `compare_sequences`
        self._task: asyncio.Task[None] | None = None
        self._receipts: dict[TopicPartition, Receipt] = {}
        self._delivered_before_commit = 0
        self.delivered = 0
        """How many entries at the beginning of the outbox have reached their partitions."""
        self.checked = 0
        """How many of them were still there after a later commit: see `run/tasks/commits.py`."""
        self.has_failed_check = False
        """Whether Redis has not responded to the last such check."""
        self.trimmed = 0
        """How many of them a commit has deleted from the outbox."""
        self.error: KafkaError | None = None
        """The error because of which entries are being retried; None if there is none."""

    async def begin(self, outbox: list[bytes]) -> None:
        """Begin to deliver what the task's previous owner has left in the outbox, after creating its missing topics.

        Each entry is `<topic> <partition> <batch>`. The app has already created the topics that it declares. But a
        topic that a function has chosen, as in `to(lambda …)`, may still be missing.
        """
        for topic in {entry.split(b" ", 1)[0].decode() for entry in outbox}:
            await self._engine.topics.ensure(topic)
        self.send(outbox)

    async def compare_sequences(self, entries: list[bytes]) -> dict[TopicPartition, int]:
        """Return how many outputs each partition has ahead of these new entries. Each partition is asked only once.

        Call it before their commit: after it, a new owner of the task can deliver them. If the commit succeeds, there
        was no such owner, so pass the result to `report_lost_commits`.
        """
        first_batches = {}
        for entry in entries:
            topic_name, partition_number, _ = entry[:ADDRESS_BYTES_MAX].split(b" ", 2)
            partition = TopicPartition(topic_name.decode(), int(partition_number))
            if partition not in self._compared:
                self._compared.add(partition)
                first_batches[partition] = entry.split(b" ", 2)[2]
        counts = await asyncio.gather(*map(self._count_ahead, first_batches, first_batches.values()))
        return {partition: count for partition, count in zip(first_batches, counts, strict=True) if count}

    def report_lost_commits(self, ahead_counts: Mapping[TopicPartition, int]) -> None:
        """Log and count that partitions have outputs whose commits are lost. The next ones count as duplicates."""
        for partition, ahead_count in ahead_counts.items():
            self._engine.lost_writes.counts[partition.topic] += 1
            log.error(
                "%s has %d outputs of a stream task whose commits Redis has lost. The next %d outputs count as their"
                " repetitions, and are not stored. If input records were lost, too, results of new ones are missing.",
                partition,
                ahead_count,
                ahead_count,
            )

    def send(self, entries: list[bytes], delivered_before: int = 0) -> None:
        """Deliver entries in the background, after the earlier ones. Call it when Redis has them in the outbox.

        `delivered_before` is what `delivered` was when their commit began.
        """
        self._delivered_before_commit = delivered_before
        self._waiting += entries
        if self._waiting and (self._task is None or self._task.done()):
            self._task = start_own_task(self._deliver(self._task))

    async def catch_up(self) -> None:
        """Wait until everything is delivered, but only if entries are queued behind those that are being sent.

        So a task can go on while the outputs of one commit are being sent, but cannot build up a larger backlog.
        """
        if self._waiting:
            await self.finish()

    async def finish(self) -> None:
        """Wait until everything is delivered. If the delivery fails with an error that cannot be retried, raise it."""
        if self._task is not None:
            await await_shielded(self._task)

    def cancel(self) -> None:
        """Stop delivering. The remaining entries stay in the outbox, where the next owner of the task finds them."""
        if self._task is not None:
            self._task.cancel()

    async def check_delivered(self, skipped: Container[TopicPartition] = ()) -> None:
        """Raise OUT_OF_ORDER_SEQUENCE_NUMBER if a partition has lost records that the outbox still has.

        The task must then be taken again, which sends them. Raises other KafkaErrors if Redis does not respond.
        """
        partitions = [
            partition
            for partition, receipt in self._receipts.items()
            if receipt.delivered >= self.trimmed and partition not in skipped
        ]
        are_lost = await asyncio.gather(*map(self._has_lost_newest_batch, partitions))
        if any(are_lost):
            partition = partitions[are_lost.index(True)]
            raise KafkaError(
                ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, f"{partition} has lost outputs, which the task sends again."
            )

    async def _has_lost_newest_batch(self, partition: TopicPartition) -> bool:
        """Return whether a restart or failover has removed the newest batch that a partition has acknowledged."""
        topic, header, appended, _ = self._receipts[partition]
        if self._engine.topics.by_id(topic.id) is None:  # it was deleted on purpose
            return False
        newest_range = await self._engine.log.load_last_sequences(topic, partition.partition, header.producer_id)
        if newest_range is not None:
            _, last_stored = newest_range
            _, last_sent = get_sequence_range(header)
            return measure_distance(last_stored, last_sent) > 0
        # A partition also forgets producers whose records it still has. These would be stored twice.
        [epoch_end] = await self._engine.log.epoch_end([(topic, partition.partition, appended.leader_epoch)])
        if isinstance(epoch_end, KafkaError):
            raise epoch_end
        return epoch_end.end_offset < appended.base_offset + header.count

    async def _deliver(self, previous_task: asyncio.Task[None] | None) -> None:
        """Append the waiting entries to their partitions until none is left, with retries where that fails.

        Raises errors that cannot be retried. `previous_task` is the finished asyncio task that ran this method before.
        If that has failed, its error is raised again, so that later outputs cannot overtake those that it has not sent.
        """
        if previous_task is not None:
            await previous_task
        while self._waiting:
            entries = self._waiting
            self._waiting = []
            checked_count = self._delivered_before_commit
            batches: defaultdict[TopicPartition, list[bytes]] = defaultdict(list)
            for entry in entries:
                topic_name, partition_number, batch = entry.split(b" ", 2)
                batches[TopicPartition(topic_name.decode(), int(partition_number))].append(batch)
            errors_by_partition, _ = await asyncio.gather(self._append(batches), self._check_others(batches))
            if errors_by_partition:
                await asyncio.gather(*(self._retry(partition, batches[partition]) for partition in errors_by_partition))
            self.delivered += len(entries)
            if not self.has_failed_check:
                self.checked = checked_count
            self.error = None

    async def _check_others(self, written: Container[TopicPartition]) -> None:
        """Check the partitions that get no batch now. One that accepts a batch has all sequence numbers before it."""
        try:
            await self.check_delivered(skipped=written)
        except KafkaError as error:
            if not error.retriable:
                raise
            self.has_failed_check = True
        else:
            self.has_failed_check = False

    async def _count_ahead(self, partition: TopicPartition, batch: bytes) -> int:
        """Return how many sequence numbers a partition has from the first one of a batch on."""
        topic = self._engine.topics.get(partition.topic)
        header = read_header(batch)
        newest_range = None
        if topic is not None and partition.partition < topic.partitions:
            with contextlib.suppress(KafkaError):  # the append meets the same error, and handles it
                newest_range = await self._engine.log.load_last_sequences(
                    topic, partition.partition, header.producer_id
                )
        if newest_range is None:
            return 0
        _, last_appended = newest_range
        return max(0, measure_distance(header.base_sequence, last_appended + 1))

    async def _append(self, batches: dict[TopicPartition, list[bytes]]) -> dict[TopicPartition, KafkaError]:
        """Try once to append the batches. Return the first error of each partition that needs a retry.

        Raises an error that a retry cannot solve. Errors about sequence numbers can be solved, by sending other
        batches.
        """
        appends = []
        partitions = []
        errors = dict[TopicPartition, KafkaError]()
        for partition, partition_batches in batches.items():
            topic = self._engine.topics.get(partition.topic)
            if topic is None or partition.partition >= topic.partitions:
                errors[partition] = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
                continue
            # Results have the times of their events, which can be older than the retention of the topic.
            appends += [Append.of(topic, partition.partition, batch, ages_from_now=True) for batch in partition_batches]
            partitions += [partition] * len(partition_batches)
        timeout_ms = self._engine.settings.storage_timeout_ms
        results = await self._engine.log.append(appends, acks=-1, timeout_ms=timeout_ms)  # -1: all in-sync copies
        for partition, append, result in zip(partitions, appends, results, strict=True):
            if isinstance(result, KafkaError):
                if not result.retriable and result.code not in SEQUENCE_ERRORS:
                    raise result
                errors.setdefault(partition, result)
            else:
                self._receipts[partition] = Receipt(append.topic, append.header, result, self.delivered)
                self._counts[partition.topic, SENT] += append.header.count
                self._engine.lost_writes.watch(append.topic, append.partition).note_output(result, append.header)
        return errors

    async def _retry(self, partition: TopicPartition, batches: list[bytes]) -> None:
        """Keep sending those of the `batches` that a partition does not have yet, until it has all of them.

        The batches are dropped if the topic has no such partition any more. Raises TopicMissing if the topic was
        deleted, and errors that cannot be retried.
        """
        backoff = Backoff(RETRY_S)
        while batches:
            try:
                topic = await self._find_topic(partition, batches)
                if topic is None:
                    return
                batches = await self._select_missing(topic, partition, batches)
                error = (await self._append({partition: batches})).get(partition)
            except KafkaError as failure:
                if not failure.retriable or isinstance(failure, TopicMissing):
                    raise
                error = failure
            if error is None:
                return
            self.error = error  # the runner reports it if it lasts
            await backoff.sleep()

    async def _find_topic(self, partition: TopicPartition, batches: list[bytes]) -> Topic | None:
        """Return the topic of a partition. Raises TopicMissing if it was deleted.

        Notes the `batches` as dropped and returns None if it was created again without this partition.
        """
        topic = await self._engine.topics.find(partition.topic)
        if topic is None:
            raise TopicMissing(partition.topic)
        if partition.partition < topic.partitions:
            return topic
        reason = (
            f"{partition} does not exist any more, so records that a stream task has sent to it are dropped: the topic"
            " was created again with fewer partitions"
        )
        self._troubles.note(
            TroubleKey(self._owner, "missing partition", partition),
            "skipped",
            Line(log, logging.ERROR, "%s.", reason),
            reason=reason,
            remedy="If these results are needed, reset the app, so that it computes them again.",
            count=sum(read_header(batch).count for batch in batches),
            ends_in_s=SKIPPED_S,
        )
        return None

    async def _select_missing(self, topic: Topic, partition: TopicPartition, batches: list[bytes]) -> list[bytes]:
        """Return those of the `batches` that must be sent again, judging by the partition's sequence numbers.

        These are the batches after the newest one that the partition has from this producer. That newest batch is sent
        again, too, because it may not have reached enough replicas. If the partition has lost earlier records in a
        failover, this logs an error, and makes the partition accept the gap in the sequence numbers.
        """
        headers = list(map(read_header, batches))
        producer_id = headers[0].producer_id
        newest_range = await self._engine.log.load_last_sequences(topic, partition.partition, producer_id)
        if newest_range is None:  # the partition knows no batch of this producer
            first = headers[0].base_sequence
            if first > 0:  # it has lost the earlier ones, or has only forgotten the producer
                await self._refuse_repairable_gap()
                await self._engine.log.expect_sequence(
                    topic, partition.partition, producer_id, first, only_if_unknown=True
                )
            return batches
        _, last_appended = newest_range
        for index, header in enumerate(headers):
            first, last = get_sequence_range(header)
            if (first, last) == newest_range:
                return batches[index:]
            # 0: this batch is the next one. Positive: records before it are lost. Negative: it begins with duplicates.
            gap = measure_distance(last_appended + 1, first)
            if gap > 0:
                await self._refuse_repairable_gap()
                log.error(
                    "%s has lost up to %d records of a stream task in a restart or failover. Fix: see durability in"
                    " the documentation, min.insync.replicas is too low.",
                    partition,
                    gap,
                )
                await self._engine.log.expect_sequence(topic, partition.partition, producer_id, first)
            if gap >= 0:
                return batches[index:]
            if measure_distance(last_appended, last) > 0:
                # The partition has a part of this batch: a task that lost commits has made the same records again.
                return [drop_first_records(batches[index], count=-gap), *batches[index + 1 :]]
        return []

    async def _refuse_repairable_gap(self) -> None:
        """Raise OUT_OF_ORDER_SEQUENCE_NUMBER if the task can make or send lost records again once it is taken again.

        After a later batch, they would count as duplicates.
        """
        if self._has_lost_commits is not None and await self._has_lost_commits():
            raise make_lost_commits_error()
        await self.check_delivered()


def get_sequence_range(header: BatchHeader) -> tuple[int, int]:
    """Return the first and the last sequence number of a batch."""
    return header.base_sequence, (header.base_sequence + header.last_offset_delta) % SEQUENCE_MODULUS


def measure_distance(start: int, end: int) -> int:
    """Return how far the sequence number `end` is after `start`; negative if it is before. The numbers wrap around."""
    return (end - start + SEQUENCE_MODULUS // 2) % SEQUENCE_MODULUS - SEQUENCE_MODULUS // 2


def drop_first_records(batch: bytes, count: int) -> bytes:
    """Build a batch of the same producer without the first `count` records. The others keep their sequence numbers."""
    header = read_header(batch)
    return build_batch(
        [record._replace(offset=record.offset - count) for record in iter_records(batch) if record.offset >= count],
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        base_sequence=(header.base_sequence + count) % SEQUENCE_MODULUS,
    )
