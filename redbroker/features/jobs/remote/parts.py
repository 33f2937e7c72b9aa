"""What an engine with `kafka://` has for queues: `engine.part(RemoteJobParts)`."""

from redbroker.client.remote.channel import load_api
from redbroker.client.remote.engine import RemoteEngine
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.remote.calls import QueueCalls
from redbroker.features.jobs.remote.result_waits import ResultWaits
from redbroker.features.jobs.remote.store import RemoteStore

SHARE_GROUP_APIS = ("share_group_heartbeat", "share_fetch", "share_acknowledge", "describe_share_group_offsets")
"""The APIs of Kafka that only queues use."""


class RemoteJobParts:
    """The connections that the stores of all queues share. Building them sends no request, and starts no task."""

    def __init__(self, engine: RemoteEngine) -> None:
        preload_share_group_apis()
        has_only_kafka_apis = not engine.brokers.has_api(CALL_QUEUES)
        self._calls = QueueCalls(engine.brokers, engine.topics, engine.tasks, has_only_kafka_apis=has_only_kafka_apis)
        self._result_waits = ResultWaits(self._calls)
        self._log = engine.log

    def create_store(self, queue: str, timeout_s: float) -> RemoteStore:
        """Return the store of a queue. It repeats a change that fails for `timeout_s`."""
        return RemoteStore(self._calls, self._result_waits, self._log, queue, timeout_s)


def preload_share_group_apis() -> None:
    """Import the APIs of share groups now. At their first request, a slow disk could use up its timeout."""
    for name in SHARE_GROUP_APIS:
        load_api(name)
