"""What the engine needs of features. The layer that opens an engine passes it in: see `app/wiring/engine.py`.

There is no default. Each process may become the one that runs retention, so it must know the rules of all features.
"""

from collections.abc import AsyncIterator, Coroutine
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.engine.redis.extensions import StorageExtensions

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.erasure.selection import Selection
    from redbroker.engine.janitor.janitor import QueueCleaner
    from redbroker.engine.janitor.retention import BucketRetention
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import ClosableTier
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.shares.dead_letters import Cancellations
    from redbroker.settings.config import Settings


class BucketEraser(Protocol):
    """Finds and erases records in the bucket of tiered topics. For a partition without objects, it does nothing.

    Each method raises KafkaError if this process cannot reach the bucket, or this cluster may not write to it.
    """

    async def check(self, partition: Partition) -> bool:
        """Return whether a partition can have records in the bucket. Its topic need not be tiered any more."""

    def find(self, partition: Partition, selection: Selection) -> AsyncIterator[int]:
        """Yield the offsets of the selected records that are only in the bucket, in ascending order."""

    async def erase(self, partition: Partition, selection: Selection, end_offset: int) -> int:
        """Erase the selected records before `end_offset` from all objects. Return how many were only in the bucket.

        Erase them in Redis first, or a worker copies them again. Call this also if `find` yields nothing: objects that
        the log does not use can have them. After an error, it can be repeated.
        """


class Extensions(StorageExtensions, Protocol):
    """Creates the parts of features that the engine calls. The engine asks for each only when it needs it."""

    def follow_copies(
        self, storage: RedisStorage, settings: Settings, durability: Durability
    ) -> Coroutine[Any, Any, None]:
        """With voters: give `durability` their numbers of copies now, and return the work that keeps them current."""

    def create_tier_reader(self, engine: Engine) -> ClosableTier:
        """Return what reads the records in the bucket through a worker. Creating it sends nothing."""

    def create_bucket_retention(self, engine: Engine) -> BucketRetention:
        """Return the steps of retention for partitions that have records in the bucket."""

    def create_bucket_eraser(self, engine: Engine) -> BucketEraser:
        """Return what erases records in the bucket. Creating it sends nothing."""

    def get_queue_cleaner(self, engine: Engine) -> QueueCleaner:
        """Return what deletes the finished jobs of queues. It is the same object in each call."""

    def create_cancellations(self, engine: Engine) -> Cancellations:
        """Return what keeps cancelled jobs out of dead letters."""
