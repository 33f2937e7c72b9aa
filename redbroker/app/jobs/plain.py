"""Prepares a queue on brokers that have only share groups, or refuses it: Apache Kafka, and older workers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.worker import Worker
    from redbroker.jobs.store import QueueStore

DELIVERIES = "share.delivery.count.limit"
DELIVERIES_MIN = 10
"""After so many, Kafka skips a job. By default, it allows no more."""


def refusal(queue: str, what: str) -> ValueError:
    """The error for options that need the APIs of RedBroker."""
    return ValueError(
        f"Queue {queue!r} cannot have {what} here: the brokers are Apache Kafka, or older workers of RedBroker. Fix:"
        " remove the option, or use workers with the version of this SDK."
    )


async def prepare_plain(
    store: QueueStore, queue: QueueOptions, workers: Sequence[Worker], *, has_schedules: bool
) -> None:
    """Set the configs of the share group before a member joins: by default, it would skip all earlier jobs."""
    targets = [target for each in workers for target in each.targets.values()]
    if has_schedules or any(each.has_result for each in targets):
        raise refusal(queue.name, "schedules (every=)" if has_schedules else "functions with result=")
    stored = await store.configs()
    wanted = {"share.auto.offset.reset": "earliest", "share.isolation.level": "read_committed"}
    if targets:
        attempts = max(each.attempts for each in (queue.retry, *(target.retry for target in targets)))
        # If the process of the last attempt dies, one more delivery stores the dead letter.
        wanted[DELIVERIES] = str(max(DELIVERIES_MIN, attempts + 1, int(stored.get(DELIVERIES, 0))))
        wanted["share.record.lock.duration.ms"] = str(queue.lock_ms)
    try:
        if changed := dict(wanted.items() - stored.items()):
            await store.configure(changed)
    except KafkaError as error:
        if error.code is not ErrorCode.INVALID_CONFIG:
            raise
        raise ValueError(
            f"The brokers reject a config of queue {queue.name!r}: {error.message.rstrip('.')}. Fix: change lock= or"
            " retry=, or the limit of the brokers. Kafka 4.4 allows locks of 15 to 60 s and 9 attempts by default."
        ) from None
