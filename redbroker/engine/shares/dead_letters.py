"""Copies records that a share group could not handle to its dead-letter topic (KIP-1191).

`acquire` returns these records to the next caller. They are finished when their copies are stored. If that fails, or
this process dies, their lock ends and another caller copies them: a letter can arrive twice, but never gets lost.

A letter goes to the partition with the number of its record, and says in its headers where that is. Key and value are
copied if the group wants it, with the record's headers.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.background import Tasks
from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.configs import dlq_of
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
ENABLE = "errors.deadletterqueue.group.enable"
TIMEOUT_MS = 30_000
READ_BYTES = 1 << 20
RECORD_OVERHEAD = 64
"""The most bytes of a record besides its key, value and headers."""
MESSAGES = {True: "Offset delivery count exceeded the threshold.", False: "Offset rejected by client."}


class DeadLetters:
    """Copies dead letters in the background."""

    def __init__(self, logs: Log, topics: Topics) -> None:
        self._log = logs
        self._topics = topics
        self._tasks = Tasks()

    def copy(self, share: SharePartition, ranges: Sequence[AcquiredRange]) -> None:
        """Begin to copy records that `acquire` has returned for this."""
        self._tasks.start(self._copy(share, ranges))

    async def close(self) -> None:
        """Stop copying. Other processes continue."""
        await self._tasks.stop()

    async def _copy(self, share: SharePartition, ranges: Sequence[AcquiredRange]) -> None:
        settings = self._topics.configs.group_settings(share.group)
        where = share.partition.name
        try:
            target = await self._target(share.group, settings)
            if isinstance(target, str):
                log.warning(
                    "Group %r: records of %s have no dead letters: %s", share.group, share.partition.name, target
                )
            else:
                for each in ranges:
                    await self._write(share, each, target, with_records=settings.group_share_dlq_copy_records)
            await share.copied(ranges)
        except KafkaError as error:
            log.warning("Group %r: dead letters of %s will be copied later: %s", share.group, where, error)
        except Exception:
            log.exception("Group %r: copying dead letters of %s failed", share.group, where)

    async def _target(self, group: str, settings: Settings) -> Topic | str:
        """The group's dead-letter topic, or why it cannot be used."""
        name = settings.group_share_dlq_topic
        prefix = settings.group_share_dlq_prefix
        if name == dlq_of(group) and (own := await self._topics.find(name)):
            return own
        if not name.startswith(prefix):
            return f"the name of the topic {name} must begin with {prefix} (errors.deadletterqueue.topic.name.prefix)."
        topic = await self._topics.find(name)
        if topic is None and settings.group_share_dlq_create:
            return await self._topics.ensure(name, configs={ENABLE: "true"})
        if topic is None:
            return f"the topic {name} does not exist. Create it with {ENABLE}=true."
        if topic.configs.get(ENABLE) != "true":
            return f"the topic {name} does not have {ENABLE}=true."
        return topic

    async def _write(self, share: SharePartition, dead: AcquiredRange, target: Topic, *, with_records: bool) -> None:
        """Copy one range, in batches that the topic accepts."""
        offset = dead.first_offset
        while offset <= dead.last_offset:
            records, end = (
                await self._records(share, offset, dead.last_offset) if with_records else ({}, dead.last_offset)
            )
            batch = list[Record]()
            size = HEADER_BYTES
            for letter in letters(share, dead, range(offset, end + 1), records):
                nbytes = RECORD_OVERHEAD + len(letter.key or b"") + len(letter.value or b"")
                nbytes += sum(len(name) + len(value or b"") + 10 for name, value in letter.headers)
                if batch and size + nbytes > target.max_message_bytes:
                    break
                batch.append(letter._replace(offset=len(batch)))
                size += nbytes
            number = share.partition.name.partition % target.partitions
            entry = Append.of(target, number, build_batch(batch))
            [result] = await self._log.append([entry], acks=-1, timeout_ms=TIMEOUT_MS)
            raised(result)
            offset += len(batch)

    async def _records(self, share: SharePartition, first: int, last: int) -> tuple[dict[int, Record], int]:
        """The records from one offset to another, as far as one read returns them, and the last offset read."""
        topic, number = share.topic_partition
        [result] = await self._log.read([Read(topic, number, first, READ_BYTES)], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError):
            if result.code is ErrorCode.OFFSET_OUT_OF_RANGE:
                return {}, last  # retention has deleted them
            raise result
        found = {
            stored.base_offset - read_header(stored.batch).base_offset + record.offset: record
            for stored in result.batches
            for record in iter_records(stored.batch)
        }
        return found, min(last, max(first, result.batches[-1].next_offset - 1)) if result.batches else last


def letters(
    share: SharePartition, dead: AcquiredRange, offsets: Sequence[int], records: Mapping[int, Record]
) -> Iterator[Record]:
    """The letters for these offsets, with Kafka's headers."""
    topic, number = share.topic_partition
    now_ms = int(time.time() * 1000)
    for offset in offsets:
        words = {
            "topic": topic.name,
            "partition": number,
            "offset": offset,
            "group": share.group,
            "delivery.count": dead.attempts,
            "message": MESSAGES[dead.owner == EXHAUSTED],
        }
        headers: list[tuple[str, bytes | None]] = [(PREFIX + name, str(word).encode()) for name, word in words.items()]
        record = records.get(offset)
        own = record.headers if record else ()
        yield Record(0, now_ms, record and record.key, record and record.value, [*own, *headers])
