"""The leader epochs that this worker returns to clients: read in batches, cached for a second, and never lowered.

A client ignores metadata with a lower leader epoch than it knows (KIP-320), and takes epoch 0 for a real one. If an
epoch cannot be read, clients therefore receive the last known one, or -1 (unknown).

All workers read the epochs from Redis, so they return the same ones. If a Redis master is unreachable, a worker may
return an older epoch than another worker. Clients then keep the leader that they know and ask again. This must not
affect the partitions of other masters: each master is read separately, and its epochs are cached at once.

Without the cache, reading 10,000 partitions would cost far more than the rest of a Metadata request. Requests at the
same time share one read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


UNKNOWN = -1
MAX_AGE_S = 1.0
"""Older epochs are read again. Without `mixes_slots`, 2,000 take 50 ms: a request for more accepts older ones."""
READ_TIMEOUT_S = 0.4
"""After this time, clients receive the cached epochs, so that Metadata works without Redis."""
CHUNK = 1_000
"""The number of partitions in one call to the log, so that a large cluster does not fill the connection to Redis."""
TURN = 10_000
"""The reads of so many partitions begin before other tasks may run. Heartbeats must not wait for all."""


def check_leader_epoch(wanted: int, current: int) -> ErrorCode:
    """Return Kafka's error for the `current_leader_epoch` of a client. -1 means unknown, which is no error."""
    if wanted < 0 or current < 0 or wanted == current:
        return ErrorCode.NONE
    return ErrorCode.FENCED_LEADER_EPOCH if wanted < current else ErrorCode.UNKNOWN_LEADER_EPOCH


class CachedEpochs:
    """The epochs of one topic by partition. `read_at` is the time of the last read (monotonic clock)."""

    __slots__ = ("_returned", "epochs", "read_at")

    def __init__(self) -> None:
        self.epochs: list[int] = []
        self.read_at = float("-inf")
        self._returned: tuple[int, ...] = ()

    def raise_to(self, partition: int, epoch: int) -> None:
        """Store the epoch if it is larger than the cached one."""
        epochs = self.epochs
        if partition >= len(epochs):
            epochs += [UNKNOWN] * (partition + 1 - len(epochs))
        if epoch > epochs[partition]:
            epochs[partition] = epoch
            self._returned = ()

    def returned(self, partitions: int) -> tuple[int, ...]:
        """The epochs of this number of partitions. It is the same object until one of them changes."""
        if len(self._returned) != partitions:
            self._returned = (*self.epochs[:partitions], *[UNKNOWN] * (partitions - len(self.epochs)))
        return self._returned


class LeaderEpochs:
    """The cached leader epochs of one worker."""

    __slots__ = ("_cache", "_engine", "_reads")

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._cache: dict[UUID, CachedEpochs] = {}
        self._reads: dict[UUID, asyncio.Task[None]] = {}

    async def of(self, topics: Sequence[Topic]) -> list[tuple[int, ...]]:
        """Return the epochs of each topic by partition, within `READ_TIMEOUT_S`. Unknown ones are `UNKNOWN`."""
        reads = self._read_old(topics)
        if reads:
            done, _ = await asyncio.wait(reads, timeout=READ_TIMEOUT_S)
            for read in done:
                read.result()
        return [self.cached(topic) for topic in topics]

    def cached(self, topic: Topic) -> tuple[int, ...]:
        """Return the epochs of a topic without reading them: the same tuple until one of them changes."""
        cached = self._cache.get(topic.id)
        return cached.returned(topic.partitions) if cached else (UNKNOWN,) * topic.partitions

    def update(self, topic: Topic, partition: int, epoch: int) -> None:
        """Store an epoch that the log has returned. If it is new, the other epochs of the topic are read again.

        A client that was fenced asks for metadata at once. With the old epoch, it would be fenced again.
        """
        cached = self._cache.get(topic.id)
        if cached is not None and partition < len(cached.epochs) and cached.epochs[partition] < epoch:
            cached.raise_to(partition, epoch)
            cached.read_at = float("-inf")

    def _read_old(self, topics: Sequence[Topic]) -> set[asyncio.Task[None]]:
        """Return the running reads of these topics. Begin a read for old epochs that no other read includes."""
        calls = 0 if self._engine.storage.mixes_slots else sum(topic.partitions for topic in topics)
        since = monotonic() - MAX_AGE_S * max(1, calls / 2_000)
        old = [topic for topic in topics if topic.id not in self._reads and not self._is_fresh(topic, since)]
        if old:
            # A separate task, because other requests may wait for it after the first one has ended.
            read = asyncio.create_task(self._read(old))
            self._reads.update((topic.id, read) for topic in old)
        return {self._reads[topic.id] for topic in topics if topic.id in self._reads}

    def _is_fresh(self, topic: Topic, since: float) -> bool:
        cached = self._cache.get(topic.id)
        return cached is not None and cached.read_at > since and len(cached.epochs) >= topic.partitions

    async def _read(self, topics: Sequence[Topic]) -> None:
        partitions = [(topic, partition) for topic in topics for partition in range(topic.partitions)]
        reads: list[asyncio.Task[None]] = []
        try:
            for some in split_into_chunks(partitions, TURN):
                if reads:
                    await asyncio.sleep(0)
                masters = self._engine.log.by_master(some)
                reads += [asyncio.create_task(self._read_from_master(each)) for each in masters]
            await asyncio.gather(*reads)
            now = monotonic()
            for topic in topics:
                self._cache.setdefault(topic.id, CachedEpochs()).read_at = now  # also if a master did not answer
        finally:
            for read in reads:
                read.cancel()
            for topic in topics:
                del self._reads[topic.id]
        self._drop_deleted()

    async def _read_from_master(self, partitions: Sequence[tuple[Topic, int]]) -> None:
        for chunk in split_into_chunks(partitions, CHUNK):
            epochs = await self._engine.log.leader_epochs(chunk)
            for (topic, partition), epoch in zip(chunk, epochs, strict=True):
                cached = self._cache.get(topic.id) or self._cache.setdefault(topic.id, CachedEpochs())
                cached.raise_to(partition, UNKNOWN if isinstance(epoch, KafkaError) else epoch)

    def _drop_deleted(self) -> None:
        """Drop the epochs of deleted topics if there are many."""
        topics = self._engine.topics.all()
        if len(self._cache) > 2 * len(topics) + 100:
            existing = {topic.id for topic in topics.values()}
            self._cache = {topic_id: cached for topic_id, cached in self._cache.items() if topic_id in existing}
