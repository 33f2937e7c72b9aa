"""The only file of the engine that imports features. It imports each one when it is first needed.

    jobs     when a queue is used, or when the maintainer finds one
    tier     when a tiered topic exists, or when a worker has a bucket
    quorum   when `storage_url` names voters

Other files of the engine take the few types of features that their annotations need from here.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.late_module import IMPORT_LOCK

if TYPE_CHECKING:
    from redbroker.features.jobs.storage.cancelled_jobs import CancelledJobs
    from redbroker.features.jobs.storage.finished import FinishedJobs as FinishedJobs
    from redbroker.features.jobs.storage.parts import JobParts as JobParts
    from redbroker.features.jobs.storage.schedules import Schedules as Schedules
    from redbroker.features.quorum.redis.voters import Voters
    from redbroker.features.quorum.rules.report import QuorumReport as QuorumReport
    from redbroker.features.quorum.rules.state import QuorumState as QuorumState
    from redbroker.features.quorum.rules.state import Shard as Shard
    from redbroker.features.tier.relay import RelayedTier as RelayedTier
    from redbroker.features.tier.retention import TieredRetention as TieredRetention
    from redbroker.features.tier.tier import WorkerTier as WorkerTier

_FEATURES = Path(__file__).parents[1] / "features"
FEATURE_LUA_FOLDERS = (
    _FEATURES / "jobs" / "lua",
    _FEATURES / "streams" / "lua",
    _FEATURES / "tier" / "lua",
    _FEATURES / "quorum" / "lua",
)
"""The scripts of features. The engine must know all: a hosted Redis gets one library of functions for all processes."""


def import_job_parts() -> type[JobParts]:
    """Return the class of what an engine has for queues."""
    with IMPORT_LOCK:
        from redbroker.features.jobs.storage.parts import JobParts

    return JobParts


def import_cancelled_jobs() -> type[CancelledJobs]:
    """Return the class that keeps cancelled jobs out of dead letters."""
    with IMPORT_LOCK:
        from redbroker.features.jobs.storage.cancelled_jobs import CancelledJobs

    return CancelledJobs


def import_finished_jobs() -> type[FinishedJobs]:
    """Return the class with which the janitor deletes finished jobs."""
    with IMPORT_LOCK:
        from redbroker.features.jobs.storage.finished import FinishedJobs

    return FinishedJobs


def import_relayed_tier() -> type[RelayedTier]:
    """Return the class that asks workers for records in the bucket."""
    with IMPORT_LOCK:
        from redbroker.features.tier.relay import RelayedTier

    return RelayedTier


def import_tiered_retention() -> type[TieredRetention]:
    """Return the class with which the janitor trims partitions that have records in the bucket."""
    with IMPORT_LOCK:
        from redbroker.features.tier.retention import TieredRetention

    return TieredRetention


def import_worker_tier() -> type[WorkerTier]:
    """Return the class with which a worker uses the bucket."""
    with IMPORT_LOCK:
        from redbroker.features.tier.tier import WorkerTier

    return WorkerTier


def import_voters() -> type[Voters]:
    """Return what the storage does differently if voters select its masters."""
    with IMPORT_LOCK:
        from redbroker.features.quorum.redis.voters import Voters

    return Voters
