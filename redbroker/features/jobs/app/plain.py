"""Prepares a queue on Apache Kafka, which has only share groups, or refuses it."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.storage.limits import NO_LIMIT

if TYPE_CHECKING:
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.worker import Target, Worker
    from redbroker.features.jobs.storage.store import QueueStore

LIMIT_OPTIONS = "rate= or max_running="
KEY_LIMIT_OPTION = "max_running_per_key="
DELIVERY_LIMIT = "share.delivery.count.limit"
DELIVERY_LIMIT_MIN = 10
"""After so many deliveries, Kafka skips a job. By default, it allows no more."""


def build_unsupported_error(queue: str, options: str) -> ValueError:
    """Return the error to raise for `options` that need the APIs of RedBroker, which the brokers do not have."""
    return ValueError(
        f"Queue {queue!r} cannot have {options} here: the brokers are Apache Kafka. Fix: remove the option, or use"
        " workers of RedBroker."
    )


async def prepare_kafka_group(
    store: QueueStore, queue: QueueOptions, workers: Sequence[Worker], *, has_schedules: bool
) -> None:
    """Set the configs of the share group on brokers that have only Kafka's APIs.

    Call this before a member joins the group: with Kafka's defaults, the group would skip all jobs that were sent
    earlier. Raises ValueError if the queue has schedules, results or limits, or if the brokers reject a config.
    """
    targets: list[Target] = []
    for worker in workers:
        targets += worker.targets.values()
    if has_schedules:
        raise build_unsupported_error(queue.name, "schedules (every=)")
    if any(target.options.result for target in targets):
        raise build_unsupported_error(queue.name, "functions with result=")
    if queue.limit.per_key_max or any(target.limit.per_key_max for target in targets):
        raise build_unsupported_error(queue.name, KEY_LIMIT_OPTION)
    if queue.limit != NO_LIMIT or any(target.limit != NO_LIMIT for target in targets):
        raise build_unsupported_error(queue.name, LIMIT_OPTIONS)
    stored_configs = await store.load_configs()
    needed_configs = {"share.auto.offset.reset": "earliest", "share.isolation.level": "read_committed"}
    if targets:
        attempts = max(queue.retry.attempts, *(target.retry.attempts for target in targets))
        # If the process of the last attempt dies, one more delivery stores the dead letter.
        needed_limit = max(DELIVERY_LIMIT_MIN, attempts + 1)
        stored_limit = int(stored_configs.get(DELIVERY_LIMIT, 0))
        needed_configs[DELIVERY_LIMIT] = str(max(needed_limit, stored_limit))
        needed_configs["share.record.lock.duration.ms"] = str(queue.lock_ms)
    try:
        if changed_configs := dict(needed_configs.items() - stored_configs.items()):
            await store.set_configs(changed_configs)
    except KafkaError as error:
        if error.code is not ErrorCode.INVALID_CONFIG:
            raise
        raise ValueError(
            f"The brokers reject a config of queue {queue.name!r}: {error.message.rstrip('.')}. Fix: change lock= or"
            " retry=, or the limit of the brokers. Kafka 4.4 allows locks of 15 to 60 s and 9 attempts by default."
        ) from None
