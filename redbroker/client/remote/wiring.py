"""The only file of the client that imports a feature: queues with kafka://, when they are used."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.late_module import IMPORT_LOCK, import_late
from redbroker.client.remote.channel import load_api
from redbroker.engine.wiring import uses_jobs

if TYPE_CHECKING:
    from redbroker.base.background import TaskSet
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.log import RemoteLog
    from redbroker.client.remote.topics import RemoteTopics
    from redbroker.features.jobs.remote.store import RemoteStore

type CreateStore = Callable[[str, float], RemoteStore]

QUEUE_APIS = (
    "call_queues",
    "lock_jobs",
    "wait_for_result",
    "share_group_heartbeat",
    "share_fetch",
    "share_acknowledge",
    "describe_share_group_offsets",
)


def preload_queues() -> None:
    """Import what queues need with kafka://, if this process uses jobs. Call it before any timeout runs."""
    if uses_jobs():
        _import_queues()


def build_queue_stores(
    brokers: Brokers, topics: RemoteTopics, log: RemoteLog, tasks: TaskSet, *, has_only_kafka_apis: bool
) -> CreateStore:
    """Return a function that creates the store of a queue. All its stores share their connections."""
    _import_queues()
    with IMPORT_LOCK:
        from redbroker.features.jobs.remote.calls import QueueCalls
        from redbroker.features.jobs.remote.result_waits import ResultWaits
        from redbroker.features.jobs.remote.store import RemoteStore

    calls = QueueCalls(brokers, topics, tasks, has_only_kafka_apis=has_only_kafka_apis)
    return partial(RemoteStore, calls, ResultWaits(calls), log)


def _import_queues() -> None:
    import_late("redbroker.features.jobs.remote.calls")
    import_late("redbroker.features.jobs.remote.result_waits")
    import_late("redbroker.features.jobs.remote.store")
    for name in QUEUE_APIS:
        load_api(name)
