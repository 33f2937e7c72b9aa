"""The leader epochs that this worker returns to clients: read in batches, cached for a second, and never lowered.

A client ignores metadata with a lower leader epoch than it knows (KIP-320), and takes epoch 0 for a real one. If an
epoch cannot be read, clients therefore receive the last known one, or -1 (unknown).

All workers read the epochs from Redis, so they return the same ones. If a Redis master is unreachable, a worker may
return an older epoch than another worker. Clients then keep the leader that they know and ask again. This must not
affect the partitions of other masters: each master is read separately, and its epochs are cached at once.

Without the cache, reading 10,000 partitions would cost far more than the rest of a Metadata request. Requests at the
same time share one read.
"""

import asyncio
from collections.abc import Container, Sequence
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.background import start_own_task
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
PARTITIONS_PER_CALL = 1_000
"""The number of partitions in one call to the log, so that a large cluster does not fill the connection to Redis."""
PARTITIONS_PER_TURN = 10_000
"""The reads of so many partitions begin before other tasks may run. Heartbeats must not wait for all."""


def check_leader_epoch(client_epoch: int, current_epoch: int) -> ErrorCode:
    """Return Kafka's error for the `current_leader_epoch` of a client. -1 means unknown, which is no error."""
    if client_epoch < 0 or current_epoch < 0 or client_epoch == current_epoch:
        return ErrorCode.NONE
    return ErrorCode.FENCED_LEADER_EPOCH if client_epoch < current_epoch else ErrorCode.UNKNOWN_LEADER_EPOCH


class CachedEpochs:
    """The epochs of one topic by partition. `read_at` is the time of the last read (monotonic clock)."""

    __slots__ = ("_snapshot", "epochs", "read_at")

    def __init__(self) -> None:
        self.epochs: list[int] = []
        self.read_at = float("-inf")
        self._snapshot: tuple[int, ...] = ()

    def raise_to(self, partition: int, epoch: int) -> None:
        """Store the epoch if it is larger than the cached one."""
        epochs = self.epochs
        if partition >= len(epochs):
            epochs += [UNKNOWN] * (partition + 1 - len(epochs))
        if epoch > epochs[partition]:
            epochs[partition] = epoch
            self._snapshot = ()  # so that `get_snapshot` builds a new one

    def get_snapshot(self, partition_count: int) -> tuple[int, ...]:
        """Return the epochs of so many partitions, padded with `UNKNOWN`. It is the same object until one changes."""
        if len(self._snapshot) != partition_count:
            padding = [UNKNOWN] * (partition_count - len(self.epochs))
            self._snapshot = tuple(self.epochs[:partition_count] + padding)
        return self._snapshot


class LeaderEpochs:
    """The cached leader epochs of one worker."""

    __slots__ = ("_cache", "_engine", "_read_tasks")

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._cache: dict[UUID, CachedEpochs] = {}
        self._read_tasks: dict[UUID, asyncio.Task[None]] = {}

    async def load(self, topics: Sequence[Topic]) -> list[tuple[int, ...]]:
        """Return the epochs of each topic by partition. Unknown ones are `UNKNOWN`.

        Outdated epochs are read from Redis first. After `READ_TIMEOUT_S`, the cached ones are returned instead.
        """
        reads = self._start_reads(topics)
        if reads:
            done, _ = await asyncio.wait(reads, timeout=READ_TIMEOUT_S)
            for read in done:
                read.result()  # raises an unexpected error of the read
        return [self.get_cached(topic) for topic in topics]

    def get_cached(self, topic: Topic) -> tuple[int, ...]:
        """Return the epochs of a topic without reading them: the same tuple until one of them changes."""
        cached = self._cache.get(topic.id)
        return cached.get_snapshot(topic.partitions) if cached else (UNKNOWN,) * topic.partitions

    def update(self, topic: Topic, partition: int, epoch: int) -> None:
        """Store a leader epoch that the log has returned, if it is newer than the cached one.

        The cached epochs of the topic then count as outdated, and the next `load` reads them again. This cannot wait
        until the cache expires: a client that was fenced asks for metadata at once, and with the old epoch, it would be
        fenced again.
        """
        cached = self._cache.get(topic.id)
        if cached is not None and partition < len(cached.epochs) and cached.epochs[partition] < epoch:
            cached.raise_to(partition, epoch)
            cached.read_at = float("-inf")

    def keep_only(self, topic_ids: Container[UUID]) -> None:
        """Drop the cached epochs of all other topics."""
        self._cache = {topic_id: cached for topic_id, cached in self._cache.items() if topic_id in topic_ids}

    def _start_reads(self, topics: Sequence[Topic]) -> set[asyncio.Task[None]]:
        """Start a read for the topics whose epochs are outdated, unless one runs. Return all reads of these topics."""
        max_age_s = MAX_AGE_S
        if not self._engine.storage.mixes_slots:
            # One call to Redis cannot read keys of different hash slots here, so each partition costs a call. Therefore
            # a request for more than 2,000 partitions accepts older epochs.
            partition_count = sum(topic.partitions for topic in topics)
            max_age_s *= max(1, partition_count / 2_000)
        oldest_fresh_s = monotonic() - max_age_s
        outdated_topics = [
            topic for topic in topics if topic.id not in self._read_tasks and not self._is_fresh(topic, oldest_fresh_s)
        ]
        if outdated_topics:
            # A separate task, because other requests may wait for it after the first one has ended.
            task = start_own_task(self._read(outdated_topics))
            for topic in outdated_topics:
                self._read_tasks[topic.id] = task
        return {self._read_tasks[topic.id] for topic in topics if topic.id in self._read_tasks}

    def _is_fresh(self, topic: Topic, oldest_fresh_s: float) -> bool:
        """Return True if the cache has all partitions of the topic, and they were read after `oldest_fresh_s`."""
        cached = self._cache.get(topic.id)
        return cached is not None and cached.read_at > oldest_fresh_s and len(cached.epochs) >= topic.partitions

    async def _read(self, topics: Sequence[Topic]) -> None:
        """Read the epochs of all partitions of these topics into the cache, from each Redis master in its own task."""
        partitions: list[tuple[Topic, int]] = []
        for topic in topics:
            partitions += [(topic, partition) for partition in range(topic.partitions)]
        master_tasks: list[asyncio.Task[None]] = []
        try:
            for chunk in split_into_chunks(partitions, PARTITIONS_PER_TURN):
                if master_tasks:
                    await asyncio.sleep(0)  # let other tasks run
                for master_partitions in self._engine.log.group_by_master(chunk):
                    task = start_own_task(self._read_from_master(master_partitions))
                    master_tasks.append(task)
            await asyncio.gather(*master_tasks)
            now_s = monotonic()
            for topic in topics:
                self._cache.setdefault(topic.id, CachedEpochs()).read_at = now_s  # also if a master did not answer
        finally:
            for task in master_tasks:
                task.cancel()
            for topic in topics:
                del self._read_tasks[topic.id]

    async def _read_from_master(self, partitions: Sequence[tuple[Topic, int]]) -> None:
        """Read the epochs of partitions of one master into the cache. After an error, the cached epoch stays."""
        for chunk in split_into_chunks(partitions, PARTITIONS_PER_CALL):
            epochs = await self._engine.log.load_leader_epochs(chunk)
            for (topic, partition), epoch in zip(chunk, epochs, strict=True):
                cached = self._cache.get(topic.id) or self._cache.setdefault(topic.id, CachedEpochs())
                cached.raise_to(partition, UNKNOWN if isinstance(epoch, KafkaError) else epoch)
