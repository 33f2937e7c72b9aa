"""Transactions at one partition of a log, without a coordinator; and what consumers with read_committed return."""

import itertools
from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Append, Appended, Log, Read, ReadResult
from redbroker.engine.log.recent import Slice
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.wire.markers import build_marker_batch
from redbroker.wire.records import Record, build_batch, iter_records, read_header

numbers = itertools.count(1)


class LogWriter:
    """Writes transactions to partition 0 of a topic."""

    def __init__(self, log: Log, topic: Topic, id: int) -> None:
        self.log = log
        self.topic = topic
        self.id = id
        self.number = 0
        self.sequence = 0

    async def write(self, *records: tuple[bytes | None, bytes | None], size: int = 0) -> int:
        """Append one batch of (key, value), in the open transaction or a new one. Returns its first offset."""
        self.number = self.number or next(numbers)
        batch = build_batch(
            [Record(i, 1000, key, value, [("fill", bytes(size))]) for i, (key, value) in enumerate(records)],
            producer_id=self.id,
            producer_epoch=0,
            base_sequence=self.sequence,
            transactional=True,
        )
        self.sequence += len(records)
        return await self.append(batch, b"write")

    async def end(self, *, commit: bool) -> int:
        """Write the marker of the open transaction. Returns its offset."""
        marker = build_marker_batch(*ProducerEpoch(self.id, 0), commits=commit, now_ms=2000)
        offset = await self.append(marker, b"commit" if commit else b"abort")
        self.number = 0
        return offset

    async def append(self, batch: bytes, step: bytes) -> int:
        """Append a batch in the open transaction, or the marker that ends it."""
        words = b"%s %d id-%d" % (step, self.number, self.id)
        append = Append(self.topic, 0, batch, read_header(batch), words)
        [result] = await self.log.append([append], acks=-1, timeout_ms=1000)
        assert isinstance(result, Appended), result
        return result.base_offset


def batches_of(slices: Sequence[Slice]) -> list[bytes]:
    """The batches that a worker sends from its memory."""
    found = []
    for part in slices:
        data = bytes(part.batches)
        while data:
            end = read_header(data).nbytes
            found.append(data[:end])
            data = data[end:]
    return found


def committed(result: ReadResult, offset: int = 0) -> list[tuple[int, Any]]:
    """(offset, value) of the records that a consumer returns. It skips aborted ones as the Java client does."""
    listed = list(result.aborted)
    aborted = set()
    assert listed == sorted(listed, key=lambda each: each.first_offset)
    found = []
    for batch, base_offset, next_offset, _ in result.batches:
        while listed and listed[0].first_offset < next_offset:
            aborted.add(listed.pop(0).producer_id)
        header = read_header(batch)
        if header.control:
            [marker] = iter_records(batch)
            assert marker.key is not None
            if marker.key[3] == 0:
                aborted.discard(header.producer_id)
        elif not (header.transactional and header.producer_id in aborted):
            found += [(base_offset - header.base_offset + each.offset, each.value) for each in iter_records(batch)]
    return [each for each in found if each[0] >= offset]


async def read_committed(log: Log, topic: Topic, offset: int = 0, max_bytes: int = 1 << 20) -> list[tuple[int, Any]]:
    """All records up to the last stable offset, in as many requests as a consumer needs."""
    found: list[tuple[int, Any]] = []
    while True:
        [result] = await log.read([Read(topic, 0, offset, max_bytes, committed=True)], max_bytes=max_bytes)
        assert not isinstance(result, KafkaError), result
        found += committed(result, offset)
        if not result.batches:
            assert offset >= result.last_stable_offset, "a consumer would never reach the last stable offset"
            return found
        offset = result.batches[-1].next_offset
