"""Puts the core and the features together for the worker and the commands.

Each function imports its part of a feature when it is called, so a process loads only the features that it uses.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.broker.api import APIS, Api, load_core_apis
from redbroker.broker.extensions import BrokerExtensions, FeatureApi, VoterMetrics
from redbroker.engine.keys import MetaKeys
from redbroker.metrics import Text

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.tier.tier import WorkerTier


def _load_change_queue() -> None:
    import redbroker.features.jobs.requests.change_queue  # noqa: F401


def _load_call_queues() -> None:
    import redbroker.features.jobs.requests.call_queues  # noqa: F401


def _load_lock_jobs() -> None:
    import redbroker.features.jobs.requests.lock_jobs  # noqa: F401


def _load_wait_for_result() -> None:
    import redbroker.features.jobs.requests.wait_for_result  # noqa: F401


def _load_wait_for_requests() -> None:
    import redbroker.features.jobs.requests.wait_for_requests  # noqa: F401


JOB_APIS = {
    21_061: FeatureApi(low=0, high=0, load=_load_change_queue),
    21_062: FeatureApi(low=0, high=0, load=_load_call_queues),
    21_063: FeatureApi(low=0, high=0, load=_load_lock_jobs),
    21_066: FeatureApi(low=0, high=0, load=_load_wait_for_result),
    21_078: FeatureApi(low=0, high=0, load=_load_wait_for_requests),
}
"""The APIs of `features/jobs/apis.py`, by their keys. A worker advertises them without importing any part of jobs."""


def load_apis() -> dict[int, Api]:
    """Import every API, also those of features, and return them by their keys."""
    load_core_apis()
    for api in JOB_APIS.values():
        api.load()
    return APIS


def preload_jobs() -> None:
    """Import what a worker needs to answer the requests about queues, and to clean queues up."""
    from redbroker.features.jobs.storage import cancelled_jobs, finished  # noqa: F401

    for api in JOB_APIS.values():
        api.load()


class OpenedTier:
    """A part of a worker's engine. Its `tier` is None, and that feature is not imported, unless there is a bucket."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.tier: WorkerTier | None = None

    async def open(self, tier_url: str | None) -> None:
        """Set `tier` if this cluster has a bucket, or `tier_url` names one. Raises StorageError."""
        key = MetaKeys(self._engine.settings.key_prefix).tier
        if not tier_url and not await self._engine.storage.call(key, "HGET", key, "url"):
            return
        import redbroker.features.tier.retention  # noqa: F401 - now, because timeouts run once the worker serves
        from redbroker.features.tier.tier import WorkerTier

        tier = self._engine.part(WorkerTier)
        await tier.open()
        self.tier = tier


class PortFeatures:
    """Implements `BrokerExtensions`, which describes each method, with jobs, tiered storage and voters."""

    admin = ADMIN_EXTENSIONS
    apis = JOB_APIS

    async def open_tier(self, engine: Engine, tier_url: str | None) -> None:
        await engine.part(OpenedTier).open(tier_url)

    async def run_tier(self, engine: Engine) -> None:
        if tier := engine.part(OpenedTier).tier:
            await tier.run()

    def preload_metrics(self, engine: Engine) -> None:
        if engine.storage.quorum is not None:
            from redbroker.features.quorum import metrics, problems  # noqa: F401
        if engine.part(OpenedTier).tier is not None:
            import redbroker.features.tier.metrics  # noqa: F401

    async def write_queue_metrics(self, text: Text, engine: Engine, groups: Mapping[str, GroupLag]) -> None:
        from redbroker.features.jobs.admin.metrics import write_queues

        await write_queues(text, engine, groups)

    async def find_tier_offsets(
        self, engine: Engine, lookups: Sequence[tuple[Topic, int, int]]
    ) -> Sequence[tuple[int, int, int] | KafkaError]:
        from redbroker.features.tier.list_offsets import find_offsets

        return await find_offsets(engine, lookups)

    def write_tier_metrics(self, text: Text, engine: Engine, *, kafka_names: bool) -> None:
        if tier := engine.part(OpenedTier).tier:
            from redbroker.features.tier.metrics import write_tier

            write_tier(text, tier, kafka_names=kafka_names)

    async def write_tiered_partition_metrics(
        self, text: Text, engine: Engine, partitions: Sequence[tuple[Topic, int]]
    ) -> None:
        from redbroker.features.tier.metrics import load_and_write_partitions

        await load_and_write_partitions(text, engine, partitions)

    async def describe_voters(self, request: Any, engine: Engine, timeout_s: float) -> Any | None:
        if engine.storage.quorum is None:
            return None
        from redbroker.features.quorum.describe_quorum import build_response
        from redbroker.features.quorum.redis.discovery import read_storage_report

        report = await read_storage_report(engine.storage, timeout_s)
        return build_response(request, report)

    async def load_voter_metrics(self, engine: Engine, timeout_s: float, *, kafka_names: bool) -> VoterMetrics | None:
        if engine.storage.quorum is None:
            return None
        from redbroker.features.quorum.metrics import write_quorum
        from redbroker.features.quorum.redis.discovery import read_storage_report

        report = await read_storage_report(engine.storage, timeout_s)
        text = Text()
        write_quorum(text, report, kafka_names=kafka_names)
        in_sync_by_master = {shard.master: shard.in_sync for shard in report.state.shards}
        return VoterMetrics(text.encode(), in_sync_by_master)


BROKER_EXTENSIONS: BrokerExtensions = PortFeatures()
