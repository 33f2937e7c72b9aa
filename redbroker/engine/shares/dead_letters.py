"""Copies records that a share group could not handle to its dead-letter topic (KIP-1191).

`acquire` returns these records to the next caller. They are finished when their copies are stored. If that fails, or
this process dies, their lock ends and another caller copies them: a dead letter can arrive twice, but is never lost.

A dead letter goes to the partition with the number of its record, and says in its headers where that is. Key and value
are copied if the group wants it, with the record's headers. A cancelled job of a queue gets no dead letter.

A job queue can name any topic in `queue.dlq`. Unless Kafka's rules admit that topic, the caller needs the permission to
write to it, and the name must be trusted. Otherwise the jobs stay for another caller.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.configs import DLQ, DLQ_TRUSTED, default_dlq_name
from redbroker.engine.shares.shares import EXHAUSTED
from redbroker.wire.records import HEADER_BYTES, Record, build_batch, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.shares.shares import AcquiredRange, SharePartition
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

PREFIX = "__dlq.errors."
"""The beginning of the names of the headers that a dead letter gets."""
ENABLE_CONFIG = "errors.deadletterqueue.group.enable"
"""The topic config that allows share groups to write dead letters to a topic."""
TIMEOUT_MS = 30_000
READ_BYTES = 1 << 20
RECORD_OVERHEAD = 64
"""The most bytes of a record besides its key, value and headers."""
HEADER_OVERHEAD = 10
"""The most bytes of a record's header besides its name and value."""
MESSAGES = {True: "Offset delivery count exceeded the threshold.", False: "Offset rejected by client."}
"""Kafka's reason for a dead letter, by whether the record has had all its attempts."""

MayWrite = Callable[[str], bool]
"""Returns whether the client for which records are copied may write to the topic with this name."""


class Cancellations(Protocol):
    """Knows which records of a queue are cancelled."""

    async def leave_out(
        self, share: SharePartition, dead_range: AcquiredRange, offsets: Sequence[int], records: Mapping[int, Record]
    ) -> list[int]:
        """Return the offsets that are not cancelled. These cannot be cancelled any more. Raises KafkaError."""


class DeadLetters:
    """Copies dead letters in the background. It calls `get_cancellations` only for the records of a queue."""

    def __init__(self, logs: Log, topics: Topics, get_cancellations: Callable[[], Cancellations]) -> None:
        self._get_cancellations = get_cancellations
        self._log = logs
        self._topics = topics
        self._tasks = TaskSet()

    def copy(
        self, share: SharePartition, ranges: Sequence[AcquiredRange], may_write: MayWrite = lambda name: False
    ) -> None:
        """Start a task that copies these ranges to the group's dead-letter topic, and then finishes them."""
        self._tasks.start(self._copy(share, ranges, may_write))

    async def close(self) -> None:
        """Stop copying. Another process copies the remaining records when their locks end."""
        await self._tasks.stop()

    async def _copy(self, share: SharePartition, ranges: Sequence[AcquiredRange], may_write: MayWrite) -> None:
        """Copy ranges to the dead-letter topic, and finish them. Log errors instead of raising them.

        If a group without `queue.dlq` cannot use its topic, the records are finished without a copy, with a warning.
        """
        settings = self._topics.configs.group_settings(share.group)
        partition_name = share.partition.name
        try:
            target = await self._find_target(share.group, settings, may_write)
            if isinstance(target, str):
                log.warning("Group %r: records of %s have no dead letters: %s", share.group, partition_name, target)
            else:
                for dead_range in ranges:
                    await self._copy_range(
                        share, dead_range, target, with_records=settings.group_share_dlq_copy_records
                    )
            await share.finish_copied(ranges)
        except KafkaError as error:
            log.warning("Group %r: dead letters of %s will be copied later: %s", share.group, partition_name, error)
        except Exception:
            log.exception("Group %r: copying dead letters of %s failed", share.group, partition_name)

    async def _find_target(self, group: str, settings: Settings, may_write: MayWrite) -> Topic | str:
        """Return the topic for the group's dead letters, or why it has none. Raises KafkaError if they must wait.

        Two configs can name it: Kafka's `errors.deadletterqueue.topic.name`, and a job queue's `queue.dlq`. The second
        counts only if the client may write to it, and it is trusted: not named by a client without a permission on it.
        If both can be used, the queue's wins, unless an operator has chosen Kafka's.
        """
        configs = self._topics.configs.get_group_configs(group)
        name = configs.get(DLQ)
        kafka_target = await self._find_kafka_target(group, settings)
        if not name:
            return kafka_target
        is_trusted = configs.get(DLQ_TRUSTED) != "false"
        queue_target = await self._topics.find(name) if is_trusted and may_write(name) else None
        if not isinstance(kafka_target, str):
            # The default name is left over from before the queue had `dlq=`. Another one is an operator's choice.
            is_chosen = configs.get("errors.deadletterqueue.topic.name") not in (None, default_dlq_name(group))
            return kafka_target if is_chosen or queue_target is None else queue_target
        if not is_trusted:
            raise KafkaError(
                ErrorCode.TOPIC_AUTHORIZATION_FAILED,
                f"A client without a permission on the topic {name!r:.260} has named it in {DLQ}. Fix: if the name is"
                f" right, set the group config {DLQ_TRUSTED} to true, as a user with Write on that topic.",
            )
        if queue_target is None:
            raise KafkaError(
                ErrorCode.TOPIC_AUTHORIZATION_FAILED,
                f"The topic {name!r:.260} does not exist, or the client may not write to it. Fix: create it, and"
                " give the Kafka clients of this queue the permission Write on it.",
            )
        return queue_target

    async def _find_kafka_target(self, group: str, settings: Settings) -> Topic | str:
        """Return the group's dead-letter topic by Kafka's rules, or a sentence that says why it cannot be used.

        A missing topic is created if the settings allow it.
        """
        name = settings.group_share_dlq_topic
        prefix = settings.group_share_dlq_prefix
        if name == default_dlq_name(group):  # a job queue's own topic needs neither the prefix nor `ENABLE_CONFIG`
            queue_topic = await self._topics.find(name)
            if queue_topic:
                return queue_topic
        if not name.startswith(prefix):
            return f"the name of the topic {name} must begin with {prefix} (errors.deadletterqueue.topic.name.prefix)."
        topic = await self._topics.find(name)
        if topic is None and settings.group_share_dlq_create:
            return await self._topics.ensure(name, configs={ENABLE_CONFIG: "true"})
        if topic is None:
            return f"the topic {name} does not exist. Create it with {ENABLE_CONFIG}=true."
        if topic.configs.get(ENABLE_CONFIG) != "true":
            return f"the topic {name} does not have {ENABLE_CONFIG}=true."
        return topic

    async def _copy_range(
        self, share: SharePartition, dead_range: AcquiredRange, target: Topic, *, with_records: bool
    ) -> None:
        """Append a dead letter for each offset of a range to `target`, in batches that are small enough for it.

        With `with_records`, they contain the key, value and headers of the original records. Otherwise they only say
        where those are.

        In a job queue, cancelled jobs get no dead letter. Its records are always read, because they are needed to
        recognise these.
        """
        is_queue = self._topics.configs.is_queue(share.group)
        offset = dead_range.first_offset
        while offset <= dead_range.last_offset:
            records: dict[int, Record] = {}
            last_offset = dead_range.last_offset
            if with_records or is_queue:
                records, last_offset = await self._read_records(share, offset, last_offset)
            offsets: Sequence[int] = range(offset, last_offset + 1)
            if is_queue:
                offsets = await self._get_cancellations().leave_out(share, dead_range, offsets, records)
            await self._append(share, dead_range, target, offsets, records if with_records else {})
            offset = last_offset + 1

    async def _append(
        self,
        share: SharePartition,
        dead_range: AcquiredRange,
        target: Topic,
        offsets: Sequence[int],
        records: Mapping[int, Record],
    ) -> None:
        """Append a dead letter for each of `offsets` to `target`, in as many batches as its size limit needs."""
        while offsets:
            dead_letters = build_dead_letters(share, dead_range, offsets, records)
            batch = take_batch(dead_letters, target.max_message_bytes)
            partition = share.partition.name.partition % target.partitions
            append = Append.of(target, partition, build_batch(batch))
            [result] = await self._log.append([append], acks=-1, timeout_ms=TIMEOUT_MS)
            value_or_raise(result)
            offsets = offsets[len(batch) :]

    async def _read_records(self, share: SharePartition, first: int, last: int) -> tuple[dict[int, Record], int]:
        """Read records from offset `first` on, with one read. Return them by offset, and the last offset covered.

        That offset is at most `last`. If the record at `first` no longer exists, the result has no records, and covers
        the offsets that are gone.
        """
        topic, partition = share.topic_partition
        [result] = await self._log.read([Read(topic, partition, first, READ_BYTES)], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError):
            if result.code is not ErrorCode.OFFSET_OUT_OF_RANGE:
                raise result
            [bounds] = await self._log.bounds([(topic, partition)])
            log_start_offset = value_or_raise(bounds).log_start_offset
            if first < log_start_offset:  # retention has deleted some, but later records of the range can exist
                return {}, min(last, log_start_offset - 1)
            return {}, last  # a failover has lost the end of the log
        if not result.batches:
            return {}, last
        records = {}
        for stored in result.batches:
            # The header of a stored batch can have another base offset than the batch has in the log.
            offset_shift = stored.base_offset - read_header(stored.batch).base_offset
            for record in iter_records(stored.batch):
                records[record.offset + offset_shift] = record
        last_read = max(first, result.batches[-1].next_offset - 1)
        return records, min(last, last_read)


def take_batch(records: Iterable[Record], max_bytes: int) -> list[Record]:
    """Return the first records that fit into a batch of `max_bytes`, but at least one. Their offsets count from 0."""
    batch: list[Record] = []
    batch_bytes = HEADER_BYTES
    for record in records:
        record_bytes = RECORD_OVERHEAD + len(record.key or b"") + len(record.value or b"")
        record_bytes += sum(len(name) + len(value or b"") + HEADER_OVERHEAD for name, value in record.headers)
        if batch and batch_bytes + record_bytes > max_bytes:
            break
        batch.append(record._replace(offset=len(batch)))
        batch_bytes += record_bytes
    return batch


def build_dead_letters(
    share: SharePartition, dead_range: AcquiredRange, offsets: Sequence[int], records: Mapping[int, Record]
) -> Iterator[Record]:
    """Yield a dead letter for each offset, with Kafka's headers. If `records` has the original, copy its content."""
    topic, partition = share.topic_partition
    now_ms = int(time.time() * 1000)
    for offset in offsets:
        details = {
            "topic": topic.name,
            "partition": partition,
            "offset": offset,
            "group": share.group,
            "delivery.count": dead_range.attempts,
            "message": MESSAGES[dead_range.owner == EXHAUSTED],
        }
        headers: list[tuple[str, bytes | None]] = [
            (PREFIX + name, str(value).encode()) for name, value in details.items()
        ]
        record = records.get(offset)
        if record is None:
            yield Record(offset=0, timestamp=now_ms, key=None, value=None, headers=headers)
        else:
            yield Record(
                offset=0, timestamp=now_ms, key=record.key, value=record.value, headers=[*record.headers, *headers]
            )
