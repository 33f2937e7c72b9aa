"""All that the engine calls if voters select its masters. It gets this from `engine/wiring.py`."""

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from redbroker.features.quorum.redis.checks import QUORUM_CONFIGS, check_copy
from redbroker.features.quorum.redis.discovery import discover_by_voters, read_report
from redbroker.features.quorum.redis.in_sync_copies import InSyncCopies
from redbroker.features.quorum.redis.in_sync_pipeline import InSyncPipeline
from redbroker.features.quorum.redis.inspection import inspect_voters

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.settings.config import Settings


class Voters:
    """Finds the masters, waits for the in-sync copies, and checks the servers."""

    discover = staticmethod(discover_by_voters)
    read_report = staticmethod(read_report)
    create_pipeline = InSyncPipeline
    config_names = QUORUM_CONFIGS
    """The settings of Redis that `check_copy` needs."""
    check_copy = staticmethod(check_copy)
    inspect = staticmethod(inspect_voters)

    @staticmethod
    def follow_copies(storage: RedisStorage, settings: Settings, durability: Durability) -> Coroutine[Any, Any, None]:
        """Return the work that keeps `durability` up to date with the voters' state, until it is cancelled."""
        return InSyncCopies(storage, settings, durability).run()
