"""Gives the engine what it needs of jobs, tiered storage and voters."""

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from redbroker.base.late_module import IMPORT_LOCK
from redbroker.engine import Engine

if TYPE_CHECKING:
    from redbroker.engine.extensions import BucketEraser, Extensions
    from redbroker.engine.janitor.janitor import QueueCleaner
    from redbroker.engine.janitor.retention import BucketRetention
    from redbroker.engine.log.partitions import ClosableTier
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.extensions import Voters
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.shares.dead_letters import Cancellations
    from redbroker.settings.config import Settings


class AllFeatures:
    """Implements the engine's `Extensions`, which describes each method."""

    def list_lua_folders(self) -> tuple[Path, ...]:
        with IMPORT_LOCK:
            from redbroker.features import jobs, quorum, streams, tier

        return jobs.LUA, streams.LUA, tier.LUA, quorum.LUA

    def load_voters(self) -> Voters:
        with IMPORT_LOCK:
            from redbroker.features.quorum.redis import in_sync_copies  # noqa: F401 - now, before any timeout runs
            from redbroker.features.quorum.redis.voters import QuorumVoters

        return QuorumVoters()

    def follow_copies(
        self, storage: RedisStorage, settings: Settings, durability: Durability
    ) -> Coroutine[Any, Any, None]:
        with IMPORT_LOCK:
            from redbroker.features.quorum.redis.in_sync_copies import InSyncCopies

        return InSyncCopies(storage, settings, durability).run()

    def create_tier_reader(self, engine: Engine) -> ClosableTier:
        with IMPORT_LOCK:
            from redbroker.features.tier.relay import RelayedTier

        return RelayedTier(engine.storage, engine.settings, engine.workers, engine.notifications)

    def create_bucket_retention(self, engine: Engine) -> BucketRetention:
        with IMPORT_LOCK:
            from redbroker.features.tier.retention import TieredRetention

        return TieredRetention(engine.storage, engine.log.partitions, engine.pressure)

    def create_bucket_eraser(self, engine: Engine) -> BucketEraser:
        with IMPORT_LOCK:
            from redbroker.features.tier.erasing import BucketErasure

        return BucketErasure(engine)

    def get_queue_cleaner(self, engine: Engine) -> QueueCleaner:
        with IMPORT_LOCK:
            from redbroker.features.jobs.storage.finished import FinishedJobs

        return engine.part(FinishedJobs)

    def create_cancellations(self, engine: Engine) -> Cancellations:
        with IMPORT_LOCK:
            from redbroker.features.jobs.storage.cancelled_jobs import CancelledJobs
            from redbroker.features.jobs.storage.parts import JobParts

        return CancelledJobs(engine.part(JobParts).results, engine.delayed)


EXTENSIONS: Extensions = AllFeatures()


def open_engine(settings: Settings, *, reads: bool = True) -> AbstractAsyncContextManager[Engine]:
    """Return `Engine.open` with all features."""
    return Engine.open(settings, EXTENSIONS, reads=reads)


def open_in_memory(settings: Settings, now_ms: Callable[[], int]) -> AbstractAsyncContextManager[Engine]:
    """Return `Engine.in_memory` with all features."""
    return Engine.in_memory(settings, EXTENSIONS, now_ms)


def open_storage(settings: Settings) -> AbstractAsyncContextManager[RedisStorage]:
    """Return `Engine.connect` with all features."""
    return Engine.connect(settings, EXTENSIONS)
