"""Reads the record at an offset, or the next one if a transaction marker is there."""

from typing import TYPE_CHECKING, Literal

from redbroker.admin.records.payload import Payload
from redbroker.base.errors import KafkaError
from redbroker.engine.groups.dead_letter_topics import FILLERS_MAX
from redbroker.engine.log.log import Read, ReadResult
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

MARKERS_SKIPPED_MAX = 8
"""How many transaction markers may be next to each other."""


async def read_nearest_record(
    cluster: Cluster, topic: Topic, partition: int, offset: int, step: Literal[1, -1]
) -> Record | None:
    """Return the record at an offset. If a transaction marker is there, go on forward (`step` 1) or backward (-1).

    Return None if there is no record, or if it cannot be read or decoded. No error is raised, because callers look into
    many topics, and one damaged batch must not stop them.
    """
    for _ in range(FILLERS_MAX if topic.erased_ms else MARKERS_SKIPPED_MAX):
        read = Read(topic, partition, offset, max_bytes=1)  # a read returns at least one batch
        [result] = await cluster.read([read], max_bytes=1)
        if not isinstance(result, ReadResult) or not result.batches:
            return None
        stored = result.batches[0]
        try:
            header = read_header(stored.batch)
            if not header.control:
                payload = Payload.decompress(stored, cluster.settings.frame_bytes_max)
                record = next(payload.decode_from(offset), None)
                if record is None and step < 0 and header.count:  # the last record of this batch is before the offset
                    record = payload.decode_at(-1)
                return record
        except KafkaError, MemoryError:
            return None
        offset += step
    return None
