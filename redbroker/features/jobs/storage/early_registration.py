"""Stores the first state of a job with `result=` in the same round trip as the job.

That state names the offset of the job, which its sender learns only from the reply to the append. So a script follows
the append on its connection, and looks the offset up in Redis:

    append.lua ─► register_appended.lua ─► WAIT, with replicas

This is only an attempt. Unless it has succeeded when the append has, the sender registers the job afterwards.
"""

from functools import lru_cache
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import KafkaError
from redbroker.wire.compression import decompress
from redbroker.wire.records import COUNT_AT, HEADER_BYTES, NO_PRODUCER, PRODUCER_AT, read_header

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.shares.delayed import RecordLocation
    from redbroker.engine.storage import PendingReply
    from redbroker.features.jobs.storage.origin import Origin
    from redbroker.features.jobs.storage.results import Results
    from redbroker.wire.records import Buffer

BYTES_MAX = 64 << 10
"""To search a larger job for its id would take about as long as the round trip that is saved."""


class EarlyRegistration:
    """The attempt to register one job. It needs the job to be alone in the next batch of its topic."""

    __slots__ = ("_job_id", "_origin", "_partition", "_queue", "_replicas", "_reply", "_results")

    def __init__(self, results: Results, queue: str, job_id: str, origin: Origin) -> None:
        self._results = results
        self._queue = queue
        self._job_id = job_id
        self._origin = origin
        self._reply: PendingReply | None = None

    def follow(self, partition: Partition, batch: Buffer, replicas: int | None) -> None:
        """Send the state behind a batch, if that is the job. This is a `Follower` of the log."""
        if not has_only_job(batch, self._job_id):
            return
        origin = self._origin
        pack = pack_origin if origin.call else pack_origin_cached
        sent = pack(origin, partition.name, partition.topic.hex)
        identity = batch[PRODUCER_AT:COUNT_AT]
        self._partition = partition
        self._replicas = replicas
        self._reply = self._results.register_appended(
            self._job_id, self._queue, sent, partition=partition, identity=identity, replicas=replicas
        )

    def finish(self, location: RecordLocation) -> bool:
        """End the attempt after the append. Return whether the state is stored as safely as the job, with `location`.

        A reply that is missing now is not awaited, which would need a time limit. To register twice does no harm.
        """
        reply = self._reply
        if reply is None:
            return False
        if not reply.done() or reply.cancelled() or reply.exception() is not None:
            reply.add_done_callback(self._results.note_rejection)
            return False
        offset: int
        if self._replicas is None:
            offset = reply.result()
        else:
            offset, acked = reply.result()
            if acked < self._replicas:
                return False
        # The producer may have sent the job again since, for example after a failover, or to a new topic.
        return offset == location.offset and self._partition.topic.hex == location.topic.hex


def has_only_job(batch: Buffer, job_id: str) -> bool:
    """Return whether a batch of an idempotent producer has one record, which is this new job.

    No other record can have its id, because only its sender knows that so far.
    """
    header = read_header(batch)
    if header.count != 1 or header.producer_id == NO_PRODUCER:
        return False
    try:
        return job_id.encode() in decompress(header.codec, batch[HEADER_BYTES:], BYTES_MAX)
    except KafkaError:
        return False


def pack_origin(origin: Origin, name: TopicPartition, topic_hex: bytes) -> bytes:
    """Return the JSON that is stored for a job in this partition, with -1 as its offset."""
    topic_id = str(UUID(topic_hex.decode()))
    return origin._replace(topic=name.topic, topic_id=topic_id, partition=name.partition).pack()


pack_origin_cached = lru_cache(maxsize=1024)(pack_origin)
"""For origins without the value of their job, which are the same for all jobs of a function."""
