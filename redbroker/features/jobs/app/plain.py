"""Prepares a queue on brokers that have only share groups, or refuses it: Apache Kafka, and older workers."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.retries import USUAL_ATTEMPTS_MAX
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.shares.shares import ShareRules
from redbroker.features.jobs.storage.changes import STORE_TIMEOUT_S
from redbroker.features.jobs.storage.limits import NO_LIMIT
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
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
        f"Queue {queue!r} cannot have {options} here: the brokers are Apache Kafka, or older workers of RedBroker. Fix:"
        " remove the option, or use workers with the version of this SDK."
    )


async def check_limits_supported(store: QueueStore, queue: QueueOptions, workers: Sequence[Worker]) -> None:
    """Raise ValueError if this process runs jobs under limits, and the workers of RedBroker are too old for them."""
    for worker in workers:
        limits = worker.collect_limits(queue.limit)
        if not limits:
            continue
        has_keys = any(limit.per_key_max for limit in limits.values())
        take_permits: Callable[..., Awaitable[object]] = store.take_permits
        if has_keys:
            take_permits = partial(store.take_key_permits, held_keys=[], wanted_keys=[])
        held_limits = [(name, *limit.totals, 0) for name, limit in limits.items()]
        declare_limits = partial(
            take_permits, "start", sequence=0, lease_ms=queue.lock_ms, held_limits=held_limits, wanted=[]
        )
        try:
            await call_with_retries(declare_limits, STORE_TIMEOUT_S)
        except KafkaError as error:
            if error.code is not ErrorCode.UNSUPPORTED_VERSION:
                raise
            raise build_unsupported_error(queue.name, KEY_LIMIT_OPTION if has_keys else LIMIT_OPTIONS) from None


async def check_attempts_supported(store: QueueStore, queue: QueueOptions, worker: Worker, topic: Topic) -> None:
    """Raise ValueError if the workers of RedBroker are too old for the number of attempts that this process allows."""
    limits = queue.build_share_limits(*worker.attempt_limits)
    if limits.attempts_max <= USUAL_ATTEMPTS_MAX:
        return
    rules = ShareRules(limits, committed=True)
    reader = store.create_reader("start", lambda: rules, on_dead=lambda share, ranges: None, now_s=lambda: 0.0)
    try:
        [result] = await reader.read([(topic, 0)], max_records=0, max_bytes=0)  # it locks no job
    finally:
        await reader.close()
    if isinstance(result, KafkaError) and result.code is ErrorCode.INVALID_REQUEST:
        raise build_unsupported_error(queue.name, f"more than {USUAL_ATTEMPTS_MAX} attempts")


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
