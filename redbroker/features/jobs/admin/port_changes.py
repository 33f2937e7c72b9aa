"""Asks a worker to change a queue, for a process with a Kafka login. The worker then uses `queue_changes.py`."""

from typing import TYPE_CHECKING

from redbroker.client.remote.brokers import raise_if_error
from redbroker.features.jobs.apis import CHANGE_QUEUE

if TYPE_CHECKING:
    from redbroker.admin.extensions import QueueChange, WorkerConnection


async def request_change(worker: WorkerConnection, queue: str, change: QueueChange, job: str) -> str:
    """Send the request once, and return the outcome: see `Cluster.change_queue`. Raises `KafkaError`."""
    response = await worker.ask_once(CHANGE_QUEUE, queue=queue, change=change, job=job)
    return str(raise_if_error(response).outcome)
