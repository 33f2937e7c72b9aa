"""Reads the record at an offset, or the next one if a transaction marker is there."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Read, ReadResult
from redbroker.operations.records.payload import Payload
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

MARKERS_SKIPPED_MAX = 8
"""How many transaction markers may be next to each other."""


async def nearest_record(
    cluster: Cluster, topic: Topic, partition: int, offset: int, step: Literal[1, -1]
) -> Record | None:
    """The record at an offset, or the next one in the direction of `step`. None if it cannot be read.

    One batch that cannot be decoded must not hide the records of other topics, so its error is not raised.
    """
    for _ in range(MARKERS_SKIPPED_MAX):
        [result] = await cluster.read([Read(topic, partition, offset, 1)], max_bytes=1)
        if not isinstance(result, ReadResult) or not result.batches:
            return None
        stored = result.batches[0]
        try:
            header = read_header(stored.batch)
            if not header.control:
                whole = Payload.of(stored, cluster.settings.frame_bytes_max)
                return next(whole.since(offset), None) or (whole.record(-1) if step < 0 and header.count else None)
        except (KafkaError, MemoryError):
            return None
        offset += step
    return None
