"""Reads records from Kafka, and appends them to their partitions.

    source ─► read ─► one `PartitionCopy.store` per partition, all at once ─► an error: the partition is suspended
                                                                               │
    source ◄─ read from the log end on ◄─ `PartitionCopy.claim` ◄─ RESUME_S ◄──┘

A suspended partition is not read, and does not delay the others. Its records that were read and not stored are dropped:
it continues at its log end.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import FoldedLog
from redbroker.base.types import TopicPartition, split_into_chunks

if TYPE_CHECKING:
    from redbroker.operations.mirror.partition_copy import PartitionCopy
    from redbroker.operations.mirror.source import Source
    from redbroker.wire.record_set import Record


RESUME_S = 3.0
AT_ONCE = 500
"""How many partitions are claimed at the same time."""
EXPECTED = (ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.UNKNOWN_PRODUCER_ID)
"""After these errors, a partition only has to continue at its log end."""

TAKEN = "another mirror copies it now"
CREATED_AGAIN = (
    "it is a mirror of another cluster, or was created again in Kafka. fix: if the topic here is not needed, delete it"
    " and start again"
)

log = logging.getLogger(__name__)


class Copies:
    """The copies of all partitions. `reject` is called with a topic that cannot be copied, and the reason."""

    def __init__(
        self, source: Source, reject: Callable[[str, str], object], on_copied: Callable[[int], object]
    ) -> None:
        """`on_copied` is called with the number of records that were just copied."""
        self._source = source
        self._reject = reject
        self._on_copied = on_copied
        self._copies: dict[TopicPartition, PartitionCopy] = {}
        self._of_topic: dict[str, set[TopicPartition]] = {}
        self.suspended: set[TopicPartition] = set()
        """Partitions that wait, after an error or at the beginning."""
        self._reassign = False  # whether the source must read other partitions, or from other positions on
        self._resume_s = 0.0
        self._log = FoldedLog(log)

    @property
    def positions(self) -> dict[TopicPartition, int]:
        """The next offset of each partition."""
        return {at: copy.position for at, copy in self._copies.items()}

    @property
    def topics(self) -> list[str]:
        """The topics of all copies."""
        return sorted(self._of_topic)

    def __contains__(self, at: TopicPartition) -> bool:
        return at in self._copies

    def add(self, copy: PartitionCopy) -> None:
        """Begin to copy a partition."""
        self._copies[copy.at] = copy
        self._of_topic.setdefault(copy.at.topic, set()).add(copy.at)
        self.suspend(copy.at)
        self._resume_s = 0.0

    def forget(self, topic: str) -> None:
        """Stop to copy a topic."""
        for at in self._of_topic.pop(topic, ()):
            del self._copies[at]
            self.suspended.discard(at)
            self._reassign = True

    def suspend(self, at: TopicPartition) -> None:
        """Let a partition continue at its log end soon."""
        self.suspended.add(at)
        self._reassign = True

    async def advance(self) -> None:
        """Wait for records for a moment, and copy them."""
        if self.suspended and time.monotonic() >= self._resume_s:
            try:
                await self._resume()
            finally:
                self._resume_s = time.monotonic() + RESUME_S
        if self._reassign:
            self._reassign = False  # it can become True again meanwhile
            try:
                await self._source.read_from({at: to for at, to in self.positions.items() if at not in self.suspended})
            except KafkaError:
                self._reassign = True
                raise
        records, ends, failed = await self._source.read()
        for at, error in failed.items():
            self._note(at, error)
        await self._check_ids({at.topic for at in records})
        found = [at for at in {*records, *ends} if at in self._copies and at not in self.suspended]
        await asyncio.gather(*(self._store(self._copies[at], records.get(at, ()), ends.get(at, 0)) for at in found))

    async def _check_ids(self, topics: set[str]) -> None:
        """Reject topics that were created again in Kafka, after their records were read and before they are stored."""
        ids = await self._source.load_topic_ids(topics)
        for copy in [self._copies[at] for name in ids for at in self._of_topic.get(name, ())]:
            at = copy.at
            topic_id = ids[copy.at.topic]
            if isinstance(topic_id, KafkaError):
                self._note(at, topic_id)
            elif topic_id != copy.mirrored_id:
                self._reject(at.topic, CREATED_AGAIN)

    async def _resume(self) -> None:
        """Continue suspended partitions at their log ends."""
        for some in split_into_chunks(sorted(self.suspended), AT_ONCE):
            claimed = await asyncio.gather(*map(self._claim, some))
            ready = [copy for copy in claimed if copy is not None]
            # Before the claims, another mirror could still append records that are newer than these offsets.
            starts = await self._source.load_start_offsets(copy.at for copy in ready)
            ends = await self._source.load_end_offsets(copy.at for copy in ready)
            await asyncio.gather(*(self._continue(copy, starts.get(copy.at), ends.get(copy.at)) for copy in ready))

    async def _claim(self, at: TopicPartition) -> PartitionCopy | None:
        copy = self._copies.get(at)  # missing if its topic was just forgotten
        try:
            if copy is not None:
                await copy.claim()
            return copy
        except KafkaError as error:
            self._note(at, error)
            return None

    async def _continue(self, copy: PartitionCopy, start: int | None, end: int | None) -> None:
        """Adapt to the log in Kafka, if it begins later or ends earlier."""
        at = copy.at
        if start is None or end is None:
            self._log.add(at.topic, logging.WARNING, "%s waits: it has no leader in Kafka.", at)
        elif copy.position > end:
            self._reject(
                at.topic,
                f"{at} ends at offset {end} in Kafka and at {copy.position} here, so Kafka has lost records. fix:"
                " delete the topic here, and start again",
            )
        else:
            if 0 < copy.position < start:
                log.warning("%s: Kafka deleted records before offset %d that were not copied.", at, start)
            try:
                await copy.store((), start)
                self.suspended.discard(at)
                self._reassign = True
            except KafkaError as error:
                self._note(at, error)

    async def _store(self, copy: PartitionCopy, records: Sequence[Record], end: int) -> None:
        try:
            await copy.store(records, end)
            self._on_copied(len(records))
        except KafkaError as error:
            self._note(copy.at, error)

    def _note(self, at: TopicPartition, error: KafkaError) -> None:
        """Suspend a partition after an error, or reject its topic."""
        if at not in self._copies:
            return
        self.suspend(at)
        if error.code is ErrorCode.INVALID_PRODUCER_EPOCH:
            self._reject(at.topic, TAKEN)
        elif error.code not in EXPECTED and not error.retriable:
            self._reject(at.topic, error.message.rstrip("."))
        elif error.code not in EXPECTED:
            self._log.add(error.code, logging.WARNING, "%s waits: %s", at, error.message)
