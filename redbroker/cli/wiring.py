"""Puts the core and the features together for the worker and the commands.

Each function imports its part of a feature when it is called, so a process loads only the features that it uses.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.broker.api import APIS, Api, load_core_apis
from redbroker.broker.extensions import BrokerExtensions, FeatureApi, VoterMetrics
from redbroker.metrics import Text

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.metadata.topic import Topic


def _load_change_queue() -> None:
    import redbroker.features.jobs.requests.change_queue  # noqa: F401


def _load_call_queues() -> None:
    import redbroker.features.jobs.requests.call_queues  # noqa: F401


def _load_lock_jobs() -> None:
    import redbroker.features.jobs.requests.lock_jobs  # noqa: F401


def _load_wait_for_result() -> None:
    import redbroker.features.jobs.requests.wait_for_result  # noqa: F401


JOB_APIS = {
    21_061: FeatureApi(low=0, high=0, load=_load_change_queue),
    21_062: FeatureApi(low=0, high=0, load=_load_call_queues),
    21_063: FeatureApi(low=0, high=0, load=_load_lock_jobs),
    21_066: FeatureApi(low=0, high=0, load=_load_wait_for_result),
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


class PortFeatures:
    """Implements `BrokerExtensions`, which describes each method, with jobs, tiered storage and voters."""

    apis = JOB_APIS

    def preload_metrics(self, engine: Engine) -> None:
        if engine.storage.quorum is not None:
            from redbroker.features.quorum import metrics, problems  # noqa: F401
        if engine.maintaining.opened_tier is not None:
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
        if tier := engine.maintaining.opened_tier:
            from redbroker.features.tier.metrics import write_tier

            write_tier(text, tier, kafka_names=kafka_names)

    async def write_tiered_partition_metrics(
        self, text: Text, engine: Engine, partitions: Sequence[tuple[Topic, int]]
    ) -> None:
        from redbroker.features.tier.metrics import load_and_write_partitions

        await load_and_write_partitions(text, engine, partitions)

    async def describe_voters(self, request: Any, engine: Engine, timeout_s: float) -> Any | None:
        report = await engine.storage.ask_voters(timeout_s)
        if report is None:
            return None
        from redbroker.features.quorum.describe_quorum import build_response

        return build_response(request, report)

    async def load_voter_metrics(self, engine: Engine, timeout_s: float, *, kafka_names: bool) -> VoterMetrics | None:
        report = await engine.storage.ask_voters(timeout_s)
        if report is None:
            return None
        from redbroker.features.quorum.metrics import write_quorum

        text = Text()
        write_quorum(text, report, kafka_names=kafka_names)
        in_sync_by_master = {shard.master: shard.in_sync for shard in report.state.shards}
        return VoterMetrics(text.encode(), in_sync_by_master)


BROKER_EXTENSIONS: BrokerExtensions = PortFeatures()
